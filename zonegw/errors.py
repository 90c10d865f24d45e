"""Errors of a zone gateway. `zonegw.api.refusals` turns each GatewayError into an HTTP response.

GatewayError
 +- BadRequest (with DataDiscarded) 400 · Unauthenticated 401 · Forbidden 403 · NotFound 404 · Conflict 409
 +- BodyTooLarge, QuotaExceeded 413 · UnsupportedMediaType 415 · RangeUnsatisfiable 416
 +- Unavailable 503 (Retry-After) +- Degraded: needs the registry, which can't be reached
 |                                +- NotLeader, NoQuorum: the group of gateways has another leader, or none
 |                                +- LeaseLost: the group has given up an upload of this gateway
 |                                +- DiskDamaged: other gateways of the group have a row that is corrupt here
 |                                +- ZoneRetired: this zone is retired
 |                                +- DataUnavailable: a store or another zone can't be reached
 |                                    +- StoreAway: a store of this zone is missing or unresponsive
 |                                    +- GatewaysAway: other gateways of the group can't be reached
 |                                    +- ZoneDown: no gateway of the zone can be reached
 |                                        +- ZoneAway: the zone does not respond
 +- StorageFull 507
 +- OutcomeUnknown 504 (indefinite)
ConfigError: the configuration, or a command's arguments, are invalid.
RegistryAway (with RegistryFull and AnswerUnreadable), RegistryRefused, FeedGone: failures of requests to the registry.
They are not GatewayErrors, so callers must handle or convert them.
"""

from raftreg.service.causes import cause_of
from raftreg.service.settings import ConfigError as ConfigError


def _describe_cause(cause: BaseException) -> str:
    """Describe an exception for operators, prefixed with the unreachable host and port if the exception has them."""
    host = getattr(cause, "host", None)
    port = getattr(cause, "port", None)
    return f"{host}:{port}: {cause_of(cause)}" if host and port else cause_of(cause)


class GatewayError(Exception):
    """The base class of the errors with which a gateway fails a request. `definite` means that the failed operation
    surely had no effect; earlier operations of the same request may have.

    Clients see `message`. `cause` is for operators, and may contain addresses, files and other services' responses.
    `str(error)` includes both.
    """

    code = "error"
    http_status = 500
    definite = True

    def __init__(
        self, message: str, *, cause: BaseException | str | None = None, retry_after_s: int | None = None
    ) -> None:
        self.cause = _describe_cause(cause) if isinstance(cause, BaseException) else cause or ""
        super().__init__(f"{message}: {self.cause}" if self.cause else message)
        self.message = message
        self.retry_after_s = retry_after_s


class BadRequest(GatewayError):
    """The request is malformed."""

    code = "bad_request"
    http_status = 400


class DataDiscarded(BadRequest):
    """Uploaded data have the wrong size, and the image's creator checks for that (`server_disks.DISK_CHECKED`)."""


class Unauthenticated(GatewayError):
    """The request has no valid token. `challenge` says how to get one, for the header WWW-Authenticate."""

    code = "unauthenticated"
    http_status = 401
    challenge = "Token"


class Forbidden(GatewayError):
    """The client is not allowed to perform this action."""

    code = "forbidden"
    http_status = 403


class NotFound(GatewayError):
    """The object does not exist, or the client may not see it."""

    code = "not_found"
    http_status = 404


class Conflict(GatewayError):
    """The request conflicts with the current state of the image or other object."""

    code = "conflict"
    http_status = 409


class HasOnlyCopy(Conflict):
    """A gateway that is to leave its group may have the only copy of some image data."""


class CopyNotNeeded(Conflict):
    """No copy is needed, because the data store already has the image or is receiving it."""


class BodyTooLarge(GatewayError):
    """The request's body, or the image's resulting data or metadata, would exceed a limit of size or number."""

    code = "body_too_large"
    http_status = 413


class QuotaExceeded(GatewayError):
    """The request would exceed a quota of the project."""

    code = "quota_exceeded"
    http_status = 413


class UnsupportedMediaType(GatewayError):
    """The operation does not accept this Content-Type or Content-Encoding."""

    code = "unsupported_media_type"
    http_status = 415


class RangeUnsatisfiable(GatewayError):
    """The requested byte range is malformed, or outside of the image data, which have `size` bytes."""

    code = "range_unsatisfiable"
    http_status = 416

    def __init__(self, message: str, *, size: int) -> None:
        super().__init__(message)
        self.size = size


class Unavailable(GatewayError):
    """The request can't be served now. The client can try again after `retry_after_s`."""

    code = "unavailable"
    http_status = 503

    def __init__(self, message: str, *, cause: BaseException | str | None = None, retry_after_s: int = 5) -> None:
        super().__init__(message, cause=cause, retry_after_s=retry_after_s)


class Degraded(Unavailable):
    """The request needs the registry or the image's home zone, but can't reach it, or the registry is not in sync
    with this zone yet.
    """

    code = "degraded"


class NotLeader(Unavailable):
    """This gateway can't write, because it does not lead its group or is transferring leadership."""

    code = "not_leader"


class NoQuorum(Unavailable):
    """This gateway has found no leader of its group in time."""

    code = "no_quorum"


class LeaseLost(Unavailable):
    """The zone's leader has given up this gateway's upload or import, usually because its lease was not renewed in
    time.
    """

    code = "lease_lost"

    def __init__(self) -> None:
        super().__init__("the upload was discarded, because its gateway was partitioned from the others; send it again")


class DiskDamaged(Unavailable):
    """A row is corrupt on this gateway's disk. The other gateways of its group have the row."""

    definite = False  # the row may have been read for the response to a completed write

    def __init__(self, table: str) -> None:
        advice = f"a row of the table {table} is corrupt; move data_dir away, and run `zonegw rejoin`"
        super().__init__("the database of this gateway is corrupt; try again", cause=advice, retry_after_s=1)


class ZoneRetired(Unavailable):
    """This zone is retired. The client must use another zone."""

    code = "zone_retired"

    def __init__(self, zone: str) -> None:
        super().__init__(f"zone {zone} is retired and serves no images: use the image service of another zone")


class DataUnavailable(Unavailable):
    """Image data can't be read or stored now, for example because a data store or another zone is unreachable."""

    code = "data_unavailable"


class StoreAway(DataUnavailable):
    """A data store of this zone is missing or does not respond. Unlike a configuration error, this may be temporary."""


class GatewaysAway(DataUnavailable):
    """Other gateways of this zone's group, which have the data or must store a copy, are unavailable. They may be
    restarting.
    """


class ZoneDown(DataUnavailable):
    """A read from another zone has failed, and the last of its gateways that was tried is unreachable."""


class ZoneAway(ZoneDown):
    """Another zone did not respond in time. Before that zone is retried, the remaining zones with a copy of the data
    are tried.
    """


class StorageFull(GatewayError):
    """A disk, a data store, the metadata store or the write queue has no space for the request. Deleting images usually
    frees space.
    """

    code = "storage_full"
    http_status = 507


class OutcomeUnknown(GatewayError):
    """The write may or may not take effect, for example because the registry or the disk did not respond in time, or a
    group's leader changed.
    """

    code = "outcome_unknown"
    http_status = 504
    definite = False


class RegistryAway(Exception):
    """The registry is unreachable or temporarily unavailable. The request may have been applied, and can be retried."""


class RegistryFull(RegistryAway):
    """The registry is out of space, and accepts only writes that free space."""


class AnswerUnreadable(RegistryAway):
    """The registry sent a response that this gateway can't parse."""


class RegistryRefused(Exception):
    """The registry refused a request with the error `code`. `malformed` means that the request is invalid whatever the
    registry's state.
    """

    def __init__(self, code: str, message: str, *, malformed: bool = False) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message
        self.malformed = malformed


class FeedGone(Exception):
    """The changefeed can't continue from the gateway's position, for example because it was compacted or a new epoch
    began. The catalogue must be copied again (a resync).
    """
