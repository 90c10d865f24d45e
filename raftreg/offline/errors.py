"""The error of this package. It has its own module because every command handles it, and few need the others."""


class InitError(Exception):
    """A command that sets up, changes or recovers a cluster can't proceed; the message says why and what to do."""
