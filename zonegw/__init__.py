"""The zone gateway, which serves one zone's Images API, even while the registry is unreachable.

docs/architecture.md describes its packages, and how requests pass through them.
"""
