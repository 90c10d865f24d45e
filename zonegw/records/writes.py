"""Writes of this zone: their commands, the overlay, the write-ahead queue, and the session that delivers them."""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict, final

from raftreg.model.commands import Actor as Actor
from raftreg.model.commands import CreateImageFields, DeleteImageFields, UpdateImageFields
from raftreg.model.images import (
    Location,
    MemberChange,
)
from zonegw.records.images import Attributes, Image

# Commands, as the write-ahead queue holds them and the registry gets them.


class ImageReference(TypedDict, total=False):
    """A reference to an image by number, by UUID or by both; or by the session sequence number of its create."""

    number: int | None
    uuid: str
    sequence: int | None


class CreateImage(CreateImageFields):
    actor: Actor
    attributes: Attributes
    listed_in: NotRequired[list[str]]


class UpdateImage(UpdateImageFields):
    """The command that changes an image. A gateway always gives `set`, `unset` and `remove_locations`.

    With `base_version`, the registry refuses the command if another client has changed one of its attributes since that
    version. Deactivating the image or narrowing its visibility never conflicts.
    """

    actor: Actor
    image: ImageReference
    add_locations: list[Location]
    base_version: NotRequired[int]


class DeleteImage(DeleteImageFields):
    actor: Actor
    image: ImageReference


Command = CreateImage | UpdateImage | DeleteImage

# Overlay: pending writes of this zone, laid over the catalogue's image.

PatchState = Literal["pending", "parked", "acked"]


class _Patch(TypedDict):
    position: int
    state: PatchState
    time: int
    # Only in a folded patch, which merges this number of `updates`, at queue positions from `first` to `position`.
    first: NotRequired[int]
    updates: NotRequired[int]
    # The revision at which the registry acknowledged the write.
    revision: NotRequired[int]


class CreatePatch(_Patch):
    kind: Literal["create"]
    image: Image


class Writers(TypedDict):
    """The queue position of the update that last wrote each attribute, location and member, in a patch that merges
    several updates.
    """

    attributes: dict[str, int]
    locations: dict[str, int]
    members: dict[str, int]


class UpdatePatch(_Patch):
    kind: Literal["update"]
    set: dict[str, Any]
    unset: list[str]
    add_locations: list[Location]
    remove_locations: list[str]
    set_members: NotRequired[dict[str, MemberChange]]
    remove_members: NotRequired[list[str]]
    # Only in a folded patch.
    fresh_members: NotRequired[list[str]]
    writers: NotRequired[Writers]


class DeletePatch(_Patch):
    kind: Literal["delete"]


Patch = CreatePatch | UpdatePatch | DeletePatch


class OverlayRow(TypedDict):
    """The overlay of one image: this zone's writes that the catalogue does not show yet.

    `base` is the image as the last ack returned it, and `acked` the highest revision of an ack. `own_versions` are the
    image's versions that this zone's writes produced, and `own_before` those of earlier epochs. `own_run` is the start
    and the end (exclusive) of a range of such versions, which are older than `own_versions`.
    """

    base: Image | None
    acked: int
    deleted: bool
    patches: list[Patch]
    own_versions: list[int]
    own_before: list[int]
    own_run: NotRequired[list[int]]


# Write-ahead queue.


class PendingWriteRow(TypedDict):
    """Stored form of a `PendingWrite`."""

    position: int
    uuid: str
    command: Command
    enqueued_us: int
    create_position: int | None
    sequence: int | None
    payload: bytes | None
    previous_hash: bytes | None
    epoch: NotRequired[int]
    reoffered: NotRequired[bool]


class Refusal(TypedDict):
    """The reason why the registry refused a command, or the gateway parked it. The optional fields depend on `code`."""

    code: str
    message: str
    number: NotRequired[int | None]
    uuid: NotRequired[str | None]
    version: NotRequired[int]
    revision: NotRequired[int]
    attributes: NotRequired[list[str]]
    home_zone: NotRequired[str]
    image: NotRequired[Image]
    # Only if the write's session was lost.
    session: NotRequired[str]
    # The version of the image when the write was parked.
    seen: NotRequired[int]


class ParkedRow(TypedDict):
    """A write in the dead-letter queue.

    `behind` is the position of the parked write that it depends on, and `session` the session that refused it or was
    lost, if any.
    """

    write: PendingWriteRow
    reason: Refusal
    behind: int | None
    parked_us: int
    session: NotRequired[str | None]


class AuthorRow(TypedDict):
    """Who has produced a `version` of an image in the registry's `epoch`, and when. The version of a delete is None."""

    epoch: int
    version: int | None
    time_us: int
    actor: dict[str, str]


class Ack(TypedDict):
    """The stored part of the registry's response to a command that it applied."""

    number: int | None
    version: int | None
    revision: int | None
    rotated: NotRequired[bool]


class RetainedOperation(TypedDict):
    """The identity of a session operation that the registry has applied or refused."""

    session: str
    ordinal: int
    sequence: int


class RetainedRow(RetainedOperation):
    """A completed session operation, retained so that its write can be sent again to a restored registry.

    `result` and `write` are None if the registry refused it, or its response could not be parsed. `acked_us` is not
    wall-clock time: its clock stops while no gateway runs.
    """

    hash: bytes
    acked_us: int
    result: Ack | None
    write: PendingWriteRow | None


# Session with the registry.


class IdBlock(TypedDict):
    """A range of image numbers that the registry granted to this gateway; `next` is the first unused number.

    If `sealed` holds a reason, no further number is taken from the block.
    """

    first: int
    last: int
    next: int
    token: int
    sealed: str | None


class BlockGrant(TypedDict):
    first: int
    last: int
    token: int


class Handshake(TypedDict):
    gateway: str
    zone: str
    session: str
    highest_sequence: int
    acked_sequence: int
    acked_hash: bytes
    epoch: int
    epoch_began: int
    highest_number: int


class EarlierSession(TypedDict):
    session: str
    """The UUID of the gateway's earlier session."""
    last_sequence: int
    """The sequence number of the earlier session's last write that reached the registry."""


class NextEpoch(TypedDict):
    """The registry's first epoch after the gateway's. `previous` is the epoch before it in the registry's history."""

    revision: int
    began_us: int
    previous: int


class HandshakeAnswer(TypedDict):
    """The registry's response to opening a session, which shows how many of the session's operations are applied.
    `follows` is the gateway's previous session.
    """

    last_sequence: int
    last_hash: bytes
    token: int
    diverged: bool
    follows: EarlierSession | None
    epoch: int
    epoch_revision: int
    epoch_began: int
    next_epoch: NotRequired[NextEpoch]
    revision: int
    window: int


class SessionOperation(TypedDict):
    """A queued write in the form in which it is sent to the registry.

    `payload` is the packed command. `ahead` means that earlier batches are still unacknowledged.
    """

    sequence: int | None
    previous_hash: bytes | None
    payload: bytes | None
    ahead: NotRequired[bool]


class Applied(TypedDict):
    """The registry's response to a command that it applied; `image` is None if the image was deleted since."""

    number: int | None
    uuid: str
    revision: int
    version: NotRequired[int]
    image: NotRequired[Image | None]
    rotated: NotRequired[bool]


@final
class Succeeded(TypedDict):
    ok: Applied


@final
class Refused(TypedDict):
    error: Refusal


class OperationOutcome(TypedDict):
    result: Succeeded | Refused


@final
class OperationTaken(TypedDict):
    ok: OperationOutcome


OperationResult = OperationTaken | Refused
"""The registry's response to a session operation: its command's result, or a session error such as `sequence_gap`."""


class SessionLoss(TypedDict):
    """A session that the registry fenced or found diverged."""

    session: str
    """The session's UUID."""
    ordinal: int
    """The session's position among those of the gateway."""
    reason: str
    """Why the session was lost."""
    at_us: int
    """When it was lost, in microseconds since 1970."""
    parked: int
    """The number of pending writes that were parked."""
    ids_given_up: int
    """The number of unused image numbers that the gateway gave up."""


class Reoffer(TypedDict):
    """A summary of the writes that were requeued for a restored registry."""

    epoch: int
    """The epoch of the restored registry."""
    session: str
    """The UUID of the session that had sent the writes."""
    writes: int
    """The number of requeued writes."""
    missing: int
    """An upper bound on the lost writes that could not be requeued, because they had expired or were corrupt."""
    at_us: int
    """When the writes were requeued, in microseconds since 1970."""
