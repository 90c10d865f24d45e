"""The errors that end the work on one server."""


class ServerError(RuntimeError):
    """The work on one server can't continue. The message becomes the reason in the server's line of the report."""


class Refused(ServerError):
    """A request to a service has failed. `status` is the HTTP status, or None without a usable response."""

    def __init__(self, message: str, status: int | None) -> None:
        super().__init__(message)
        self.status = status

    @property
    def is_definite(self) -> bool:
        """Whether the request has surely had no effect."""
        return self.status is not None and self.status < 500


class Interference(ServerError):
    """A tenant or another run has interfered with the backup of a server's volumes. A new attempt may succeed."""
