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

    @property
    def may_be_transient(self) -> bool:
        """Whether the service was unavailable, or another client may have changed the object at the same time."""
        return not self.is_definite or self.status in (404, 409)


class Interference(ServerError):
    """Something has interfered with the backup of a server's volumes, and a new attempt may succeed.

    `volume_id` is set if only that volume is affected.
    """

    def __init__(self, message: str, volume_id: str | None = None) -> None:
        super().__init__(message)
        self.volume_id = volume_id


LOCAL_ROOT = "local root"
"""The key of a local root disk in `DisksFailed.reasons`."""


class DisksFailed(ServerError):
    """Some disks of a server can't be saved, but the others may be. `reasons` has a message for each, by volume ID."""

    def __init__(self, reasons: dict[str, str]) -> None:
        super().__init__("; ".join(reasons.values()))
        self.reasons = reasons
