"""The hierarchy of the registry's errors. An error is `definite` if the request certainly had no effect.

    RegistryError
    ├── BadRequest 400 (bad_json, invalid, image_mismatch …)
    ├── Forbidden 403 ── Protected, GatewayRetired, CertificateRevoked, ZoneNotAdded
    ├── NotFound 404 ── ImageNotFound, ImageDeleted
    ├── Conflict 409 ── UuidTaken, NumberTaken, BlockNotHeld, SequenceGap, SessionDiverged, SessionFenced,
    │                   WritesLost, EpochUnknown, IdFloorTooHigh, IdempotencyMismatch, AtomicRefused,
    │                   LevelNotInForce, LevelHeldBack, GatewayTooOld, ZoneLive, ZoneRetired, WrongCluster,
    │                   IdsWentBack
    ├── Gone 410 ── Compacted, WrongEpoch
    ├── TooLarge 413 ── QuotaExceeded
    ├── TooManyRequests 429
    ├── Unavailable 503 ── Overloaded, NotLeader, NoQuorum, HomeZoneAway, TransferFailed
    ├── StorageFull 507
    └── Indefinite ── OutcomeUnknown 504, Unreachable, InternalError 500

On the wire: {"error": {"code", "message", "definite", ...details}}.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, ClassVar

RETRY_AFTER_S = 1
"""The value of `Retry-After` on 429 and 503: longer than an election. Heavy overload raises it."""


class RegistryError(Exception):
    """The base class of the registry's errors. `details` are plain JSON values, which are sent with code and
    message.
    """

    code: str = "error"
    http_status: ClassVar[int] = 500
    definite: bool = True

    def __init__(self, message: str, *, code: str | None = None, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details = details
        if code is not None:
            self.code = code

    def to_wire(self) -> dict[str, Any]:
        """Return the error as the JSON body of a response."""
        return {"error": {**self.details, "code": self.code, "message": self.message, "definite": self.definite}}


class BadRequest(RegistryError):
    """The request is invalid; the message says what to change."""

    code = "invalid"
    http_status = 400


class Forbidden(RegistryError):
    """The caller is not permitted to make this request."""

    code = "forbidden"
    http_status = 403


class Protected(Forbidden):
    """The image is protected; unset `protected` first."""

    code = "protected"


class GatewayRetired(Forbidden):
    """The caller is a gateway of a retired zone; all its requests are refused."""

    code = "gateway_retired"


class CertificateRevoked(Forbidden):
    """The caller's certificate was revoked; all its requests are refused."""

    code = "certificate_revoked"


class ZoneNotAdded(Forbidden):
    """The zone is new, and no operator has chosen its projects; only a registry's first zone needs no such choice."""

    code = "zone_not_added"


class NotFound(RegistryError):
    """No such route or object."""

    code = "not_found"
    http_status = 404


class ImageNotFound(NotFound):
    """The registry knows no image with this number or UUID, not even a deleted one."""

    code = "image_not_found"


class ImageDeleted(NotFound):
    """The image was deleted; its number and UUID stay reserved."""

    code = "image_deleted"


class Conflict(RegistryError):
    """The request conflicts with the registry's current state; read the object again before retrying."""

    code = "conflict"
    http_status = 409


class UuidTaken(Conflict):
    """The UUID belongs to another image, or to a deleted one."""

    code = "uuid_taken"


class NumberTaken(Conflict):
    """The image number is bound to another image."""

    code = "number_taken"


class BlockNotHeld(Conflict):
    """The image number is not in an ID block that this session holds."""

    code = "block_not_held"


class SequenceGap(Conflict):
    """The operation does not follow the session's last applied one, `last_sequence`: an earlier one is missing, or
    differs from what a pipelined operation expects.
    """

    code = "sequence_gap"


class SessionDiverged(Conflict):
    """The gateway's operation contradicts the registry's record of the session, which is then fenced; or it is too old
    to be compared.
    """

    code = "session_diverged"


class SessionFenced(Conflict):
    """The session was fenced, or the gateway has a newer one."""

    code = "session_fenced"


class WritesLost(Conflict):
    """The registry has lost writes that it acknowledged to a gateway in the current epoch: the registry's disks were
    rolled back.
    """

    code = "writes_lost"


class EpochUnknown(Conflict):
    """The gateway's writes were acknowledged in an epoch that this cluster doesn't know. The gateway waits until the
    registry is restored with a higher epoch.
    """

    code = "epoch_unknown"


class IdFloorTooHigh(Conflict):
    """After a restore, the gateway reports an image number that is implausibly far above the registry's next number."""

    code = "id_floor_too_high"


class IdempotencyMismatch(Conflict):
    """The idempotency key was used for another request."""

    code = "idempotency_mismatch"


class AtomicRefused(Conflict):
    """An atomic batch was refused: `failed` is the position of the refused operation, `cause` its refusal."""

    code = "atomic_refused"


class LevelNotInForce(Conflict):
    """The command, or one of its fields, needs a feature level that is not in force yet."""

    code = "level_not_in_force"


class LevelHeldBack(Conflict):
    """The feature level cannot be raised yet; `by` lists the processes that do not support it or are unreachable."""

    code = "level_held_back"


class GatewayTooOld(Conflict):
    """The gateway does not support the feature level in force; upgrade it. Its pending writes stay in its queue."""

    code = "gateway_too_old"


class ZoneLive(Conflict):
    """The zone is still live, so it can be retired only by force."""

    code = "zone_live"


class ZoneRetired(Conflict):
    """The request names a retired zone, which can get no new images, copies or gateways."""

    code = "zone_retired"


class WrongCluster(Conflict):
    """The peer belongs to another cluster than the client knows, or to an epoch that a restore has ended."""

    code = "wrong_cluster"


class IdsWentBack(Conflict):
    """The registry has returned IDs that are not above those which this client received earlier. The client has
    discarded them, since they may be duplicates.
    """

    code = "ids_went_back"


class Gone(RegistryError):
    """The changefeed cursor is no longer valid: copy the whole state again (bootstrap), then follow from the new
    cursor.
    """

    code = "gone"
    http_status = 410


class Compacted(Gone):
    """The changefeed cursor is too old: compaction has removed changes that follow it."""

    code = "compacted"


class WrongEpoch(Gone):
    """The changefeed cursor belongs to another epoch; each restore or recovery of the registry begins a new one."""

    code = "wrong_epoch"


class TooLarge(RegistryError):
    """A body, batch or command exceeds its limit, which the message names."""

    code = "too_large"
    http_status = 413


class QuotaExceeded(TooLarge):
    """The project would own more than its quota."""

    code = "quota_exceeded"


class TooManyRequests(RegistryError):
    """One client, or all of them, have too many requests under way."""

    code = "too_many_requests"
    http_status = 429


class Unavailable(RegistryError):
    """The registry can't serve the request now; the same request may succeed later."""

    code = "unavailable"
    http_status = 503


class Overloaded(Unavailable):
    """A queue or table of the registry is full, or the deadline passed while the command was queued; retry later."""

    code = "overloaded"


class NotLeader(Unavailable):
    """This peer is not the leader. `leader` is the name of the leader, or None."""

    code = "not_leader"

    def __init__(self, leader: str | None = None, message: str | None = None, **details: Any) -> None:
        hint = f"send the request to {leader}" if leader else "no leader is known"
        super().__init__(message or f"this peer is not the leader; {hint}", leader=leader, **details)

    @property
    def leader(self) -> str | None:
        """Name of the leader as far as the responding peer knows."""
        name = self.details["leader"]
        return None if name is None else str(name)


class NoQuorum(Unavailable):
    """No leader with a majority of the voters can be reached, or this peer lags too far behind it to serve the
    request.
    """

    code = "no_quorum"


class RolledBack(Unavailable):
    """The registry's disks were rolled back, so it allocates nothing until `raftreg recover` has begun a new epoch."""

    code = "rolled_back"


class TransferFailed(Unavailable):
    """Leadership did not reach the requested successor in time; the message says why. The leader may have changed
    nevertheless.
    """

    code = "transfer_failed"


class HomeZoneAway(Unavailable):
    """The image's home zone is unreachable, and meanwhile other zones may not change the image."""

    code = "home_zone_away"


class StorageFull(RegistryError):
    """The database or the disk is full, or a fixed limit such as the number of zones is reached; deletes still work."""

    code = "storage_full"
    http_status = 507


class Indefinite(RegistryError):
    """The request may have happened, or may still happen. Repeat it only with the same idempotency key or session
    sequence."""

    code = "indefinite"
    definite = False


class OutcomeUnknown(Indefinite):
    """The command may have been proposed, and it is not known whether it was committed. `key`, if present, is the
    idempotency key for a retry.
    """

    code = "outcome_unknown"
    http_status = 504


class Unreachable(Indefinite):
    """No endpoint could be reached or responded in time, the connection broke, or the client was closed."""

    code = "unreachable"
    http_status = 503


class InternalError(Indefinite):
    """An unexpected error, or a command that failed when it was applied; the peer's log has the details."""

    code = "internal"
    http_status = 500


def _tree(root: type[RegistryError]) -> Iterator[type[RegistryError]]:
    yield root
    for branch in root.__subclasses__():
        yield from _tree(branch)


# Codes without a class of their own are represented by a general one.
_BY_CODE: dict[str, type[RegistryError]] = {kind.code: kind for kind in _tree(RegistryError)}
_BY_CODE.update(
    bad_json=BadRequest,
    image_mismatch=BadRequest,
    predecessor_refused=Conflict,
    session_unknown=NotFound,
    zone_not_found=NotFound,
    metadef_not_found=NotFound,
    rule_not_found=NotFound,
    server_not_found=NotFound,
    unknown_route=NotFound,
    command_failed=InternalError,
    too_many_keys=Overloaded,
    too_many_zones=StorageFull,
    too_many_gateways=StorageFull,
    too_many_revocations=StorageFull,
    too_many_metadefs=StorageFull,
    too_many_rules=StorageFull,
    ids_exhausted=StorageFull,
)
_BY_STATUS: dict[int, type[RegistryError]] = {
    400: BadRequest,
    403: Forbidden,
    404: NotFound,
    405: NotFound,
    409: Conflict,
    410: Gone,
    413: TooLarge,
    429: TooManyRequests,
    503: Unavailable,
    504: OutcomeUnknown,
    507: StorageFull,
}


def from_fields(fields: Mapping[str, Any], http_status: int | None = None) -> RegistryError:
    """Build the exception for the object `{"code", "message", ...}` under "error" in a response or a command's result.

    An unknown code is kept, with the class of its HTTP status. Without a status the class is `Conflict`, since the
    refusal in a result is always definite.
    """
    details = {name: value for name, value in fields.items() if name not in ("code", "message", "definite", "self")}
    code = str(fields.get("code", "error"))
    message = str(fields.get("message", "no reason given"))
    kind = _BY_CODE.get(code)
    if kind is None:
        kind = Conflict if http_status is None else _BY_STATUS.get(http_status, InternalError)
    if kind is NotLeader:
        return NotLeader(details.pop("leader", None), message, **details)
    error = kind(message, code=code, **details)
    if "definite" in fields:
        error.definite = bool(fields["definite"])
    return error


def refusal(error: Mapping[str, Any]) -> RegistryError:
    """Build the exception for a command that the state machine has refused, from the "error" of its result."""
    return from_fields(error)


def status_of(error: Mapping[str, Any]) -> int:
    """Return the HTTP status for a command that the state machine has refused, from the "error" of its result."""
    return _BY_CODE.get(str(error.get("code")), Conflict).http_status
