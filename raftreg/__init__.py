"""The image registry. docs/architecture.md describes its packages."""
