"""The results of commands, and the change records that commands add to the changefeed."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple, NotRequired, TypedDict, final

from raftreg.model.api_schema import (
    Changed,
    Count,
    FencingToken,
    FirstNumber,
    Identifier,
    ImageNumber,
    ImageUuid,
    LastNumber,
    More,
    Positive,
    Revision,
    Schema,
    SessionId,
    Version,
)
from raftreg.model.commands import Actor
from raftreg.model.images import (
    ImageStatus,
    Metadef,
)
from raftreg.state.schema.rows import Audience, Block, Fenced, Image, Project, Revocation, Rule, Zone

# -- results ------------------------------------------------------------------------------------------------------


class _Revised(TypedDict):
    """The fields that results of commands share."""

    revision: Annotated[int, Schema("RevisionAfter")]
    replayed: NotRequired[Annotated[Literal[True], Schema("Replayed")]]


@final
class ImageWritten(_Revised):
    """The result of creating or updating an image."""

    number: ImageNumber
    uuid: ImageUuid
    version: Version
    image: Image | None
    """The image after the write. In the response to a retry it is null if the image was deleted since."""


@final
class ImageRemoved(_Revised):
    """The result of deleting an image."""

    number: ImageNumber
    uuid: ImageUuid
    version: Version
    """The final version of the deleted image."""
    rotated: NotRequired[bool]
    """True if a gateway's session deleted a backup whose server had a newer one; otherwise absent."""


ImportOutcome = Literal["created", "updated", "unchanged", "merged", "exists", "withdrawn", "finished"]


@final
class ImportStep(_Revised):
    """The result of an import operation that was accepted."""

    uuid: ImageUuid
    number: ImageNumber | None
    """The image's number; null if it has none, as for a new image in a dry run."""
    outcome: ImportOutcome
    """What the operation did. `merged`: the zone's copies were added to the same image of another zone. `exists`: the
    zone already has the image, and nothing changed.
    """
    differs: list[str]
    """The fields in which a merged or existing image differs from Glance's record."""


@final
class DeletionsConfirmed(_Revised):
    """The result of confirming deletions."""

    confirmed: Count
    """How many of the images were still waiting for this zone's confirmation."""


@final
class IdsAllocated(_Revised):
    """A range of numbers for the caller's exclusive use."""

    first: FirstNumber
    last: LastNumber


@final
class BlockGranted(_Revised):
    """An ID block that is now reserved for the session."""

    first: FirstNumber
    last: LastNumber
    token: FencingToken


@final
class BlocksSealed(_Revised):
    """The result of sealing a session's ID blocks."""

    sealed: Count
    """How many ID blocks this request has sealed."""


class SessionBefore(TypedDict):
    """A gateway's previous session, and the sequence number of its last applied operation."""

    session: SessionId
    last_sequence: Annotated[int, Schema("LastSequence")]


@final
class NextEpoch(TypedDict):
    """The first epoch in the registry's history that is later than a gateway's epoch."""

    revision: Count
    """The revision at its start."""
    began_us: Count
    """When it began, in microseconds since 1970."""
    previous: Positive
    """The epoch before it in this history. If that is not the gateway's epoch, a restore has lost all of that one."""


@final
class SessionOpened(_Revised):
    """The registry's view of a session, from which the gateway resumes sending."""

    session: SessionId
    last_sequence: Count
    """The sequence number of the last applied operation; 0 if there is none. The gateway resends later operations, even
    if an older epoch had acknowledged them.
    """
    last_hash: Annotated[bytes, Schema("LastHash")]
    token: FencingToken
    diverged: bool
    """Whether the session is unusable, because it is fenced or contradicts the gateway's state. The gateway must then
    open a new one.
    """
    follows: SessionBefore | None
    """The gateway's previous session; null if the registry knows none."""
    epoch: Positive
    """The cluster's epoch, a number that increases with each restore or recovery of the registry."""
    epoch_revision: Count
    """The revision at the start of the epoch; 0 in the first epoch."""
    epoch_began: Count
    """When the epoch began, in microseconds since 1970; 0 in the first epoch. It distinguishes two epochs with the same
    number.
    """
    next_epoch: NotRequired[NextEpoch]
    """Present if the gateway comes from an older epoch. After several restores, this is not the current epoch."""
    # How many operations may be unacknowledged, if they can be sent `ahead`.
    window: NotRequired[int]
    """How many operations may be unacknowledged while the gateway sends them `ahead`."""


@final
class OperationApplied(TypedDict):
    """The result of a session operation, which wraps the result of the command in its payload."""

    sequence: int
    result: Result
    replayed: NotRequired[Literal[True]]


@final
class ZoneWritten(_Revised):
    """The result of registering a zone or gateway."""

    zone: Zone


@final
class ZoneRestricted(_Revised):
    """The result of changing a zone's restriction."""

    zone: Zone
    changed: Changed
    warnings: NotRequired[list[str]]
    """Likely mistakes, and what the list doesn't protect yet."""


@final
class ZoneRetiring(_Revised):
    """The result of one step of a zone's retirement."""

    zone: Zone
    more: More


@final
class ChangesCompacted(_Revised):
    """The result of compacting the changefeed."""

    floor: Revision
    """The compaction floor: changes with a lower revision are no longer in the changefeed."""
    more: More


@final
class CertificatesRevoked(_Revised):
    """The result of revoking certificates."""

    revocation: Revocation
    fenced: bool
    """Whether the revocation ended a gateway's live session."""


@final
class QuotaSet(_Revised):
    """The result of setting a quota."""

    project: Project


@final
class MetadefSet(_Revised):
    """The result of replacing or deleting a namespace."""

    namespace: Annotated[str, Schema("NamespaceName")]
    changed: Changed


@final
class RuleSet(_Revised):
    """The result of setting or deleting a replication rule."""

    name: Identifier
    """The rule's name, from the request's path."""
    changed: bool
    """Whether the request changed the rule or, in a dry run, would change it."""
    warnings: NotRequired[list[str]]
    """Warnings about retired zones, and about stores that can't be checked."""


@final
class ArchiveChanged(_Revised):
    """The result of a command that changes the archive. `serial` is the serial number of the newest archive file."""

    serial: int


@final
class KeysExpired(_Revised):
    """The result of deleting expired idempotency keys. `keys` is their number."""

    keys: int


@final
class RulesApplied(_Revised):
    """The result of one step of applying the replication rules.

    `images` counts the changed images. With `more`, the command must be repeated.
    """

    images: int
    more: bool


@final
class ServersForgotten(_Revised):
    """The result of removing servers from the report."""

    forgotten: Count
    """How many of the given servers the registry knew."""


@final
class DoubtsSet(_Revised):
    """The result of storing a zone's report."""

    changed: Changed
    more: NotRequired[bool]
    """True if outdated projects of an earlier health report are left. Repeat the request to remove them."""


@final
class Reported(_Revised):
    changed: bool


@final
class CopyOffered(_Revised):
    """The result of registering a copy again."""

    number: ImageNumber


@final
class DrillRecorded(_Revised):
    """The result of recording a drill."""

    server: str
    """The Nova ID of the server that the backup belongs to."""


@final
class EpochBegun(_Revised):
    epoch: int
    next_id: int


@final
class LevelRaised(_Revised):
    """The result of raising the feature level. With `more`, the command must be repeated until the migration is
    done.
    """

    level: int
    more: bool


@final
class AtomicDone(_Revised):
    results: list[Result]


Ok = (
    ImageWritten
    | ImageRemoved
    | ImportStep
    | DeletionsConfirmed
    | IdsAllocated
    | BlockGranted
    | BlocksSealed
    | SessionOpened
    | OperationApplied
    | ZoneWritten
    | ZoneRetiring
    | ZoneRestricted
    | CertificatesRevoked
    | ChangesCompacted
    | ArchiveChanged
    | QuotaSet
    | MetadefSet
    | RuleSet
    | RulesApplied
    | KeysExpired
    | ServersForgotten
    | DoubtsSet
    | DrillRecorded
    | CopyOffered
    | Reported
    | EpochBegun
    | LevelRaised
    | AtomicDone
)


class Refusal(TypedDict, total=False):
    """The reason why a command was refused. `code` and `message` are always present; the other fields depend on the
    code.
    """

    code: str
    message: str
    attributes: list[str]
    cause: Refusal
    epoch: int
    failed: int
    home_zone: str
    image: Image | None
    last_sequence: int
    next_id: int
    number: int | None
    of: str
    project: str
    quota: int
    replayed: Literal[True]
    revision: int
    sequence: int
    since: int | None
    status: ImageStatus
    token: int
    used: int
    uuid: str | None
    version: int
    zone: str


@final
class Applied(TypedDict):
    ok: Ok


@final
class Rejected(TypedDict):
    error: Refusal


Result = Applied | Rejected


class SessionResult(NamedTuple):
    """The stored result of a gateway session's operation, for retries. `hash` covers all operations up to and including
    this one.
    """

    hash: bytes
    result: Result


class IdempotencyRow(NamedTuple):
    """The first result for an idempotency key, with the hash of the command's arguments.

    `account` is that of `raftreg.state.key_shares`. A row may have none.
    """

    time: int
    arguments: bytes
    result: Result
    account: str | None = None


# -- change records -----------------------------------------------------------------------------------------------


class _Change(TypedDict):
    revision: int
    time: int
    op: str
    actor: Actor


class ImageChange(_Change):
    """The changefeed record of a created, updated or deleted image.

    `changed` names attributes. `before` is who could see the image previously, if that has changed. `withdrawn` comes
    with `deleted` when an import is undone: the image has no tombstone, its data stay, and its UUID may be used again.
    """

    kind: Literal["image"]
    number: int
    uuid: str
    version: int
    changed: list[str]
    before: NotRequired[Audience]
    deleted: NotRequired[Literal[True]]
    withdrawn: NotRequired[Literal[True]]
    image: NotRequired[Image]


class ZoneChange(_Change):
    kind: Literal["zone"]
    version: int
    zone: Zone


class SessionChange(_Change):
    kind: Literal["session"]
    session: str
    gateway: str
    zone: str
    token: int
    last_sequence: int
    fenced: Fenced | None
    lacked: int


class BlockChange(_Change):
    """The changefeed record of a new ID block, or of closing a session's blocks to further use; `sealed` counts
    these.
    """

    kind: Literal["block"]
    block: NotRequired[Block]
    gateway: NotRequired[str]
    session: NotRequired[str]
    sealed: NotRequired[int]


class EpochChange(_Change):
    kind: Literal["epoch"]
    epoch: int
    next_id: int


class ProjectChange(_Change):
    kind: Literal["project"]
    project: Project


class LevelChange(_Change):
    kind: Literal["level"]
    level: int


class MetadefChange(_Change):
    """The changefeed record of a namespace of metadata definitions. `metadef` is None if it was deleted."""

    kind: Literal["metadef"]
    namespace: str
    metadef: Metadef | None
    before: NotRequired[dict[str, str | None]]
    """The former `owner` and `visibility`, by which the feed filters the change. Consumers don't get this field."""


class RevocationChange(_Change):
    """The changefeed record of a revocation of the certificates with this role and name."""

    kind: Literal["revocation"]
    role: str
    name: str


class RuleChange(_Change):
    """The changefeed record of a replication rule. `rule` is None if it was deleted."""

    kind: Literal["rule"]
    name: str
    rule: Rule | None


Change = (
    ImageChange
    | ZoneChange
    | SessionChange
    | BlockChange
    | EpochChange
    | ProjectChange
    | LevelChange
    | MetadefChange
    | RevocationChange
    | RuleChange
)
ChangeKind = Literal["image", "zone", "session", "block", "epoch", "project", "level", "metadef", "revocation", "rule"]
