"""The library that registry and gateway share, such as settings, logging and retries. It doesn't import the
registry.
"""
