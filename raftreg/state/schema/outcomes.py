"""The results of commands, and the change records that commands add to the changefeed."""

from __future__ import annotations

from typing import Literal, NamedTuple, NotRequired, TypedDict, final

from raftreg.model.images import (
    ImageStatus,
    Metadef,
)
from raftreg.state.schema.commands import Actor
from raftreg.state.schema.rows import Audience, Block, Fenced, Image, Project, Revocation, Rule, Zone

# -- results ------------------------------------------------------------------------------------------------------


class _Revised(TypedDict):
    """The fields that results of commands share.

    `revision` is the registry-wide revision after the command. `replayed` marks the stored result of an earlier
    attempt.
    """

    revision: int
    replayed: NotRequired[Literal[True]]


@final
class ImageWritten(_Revised):
    """Result of a create or an update. `image` is None when a repeated command finds the image deleted meanwhile."""

    number: int
    uuid: str
    version: int
    image: Image | None


@final
class ImageRemoved(_Revised):
    number: int
    uuid: str
    version: int
    rotated: NotRequired[bool]  # in a session: the backup's server had a newer one


ImportOutcome = Literal["created", "updated", "unchanged", "merged", "exists", "withdrawn", "finished"]


@final
class ImportStep(_Revised):
    """The result of importing an image from Glance, or of finishing or undoing that import.

    `differs` names the fields in which a merged or existing image differs from Glance's record.
    """

    uuid: str
    number: int | None
    outcome: ImportOutcome
    differs: list[str]


@final
class DeletionsConfirmed(_Revised):
    confirmed: int


@final
class IdsAllocated(_Revised):
    first: int
    last: int


@final
class BlockGranted(_Revised):
    first: int
    last: int
    token: int


@final
class BlocksSealed(_Revised):
    sealed: int


class SessionBefore(TypedDict):
    """A gateway's previous session, and the sequence number of its last applied operation."""

    session: str
    last_sequence: int


@final
class SessionOpened(_Revised):
    """The result of opening a gateway session: how many of its operations the registry has applied.

    `diverged` means that the session is unusable: it is fenced, or contradicts the gateway's state.
    """

    session: str
    last_sequence: int
    last_hash: bytes
    token: int
    diverged: bool
    follows: SessionBefore | None
    epoch: int
    epoch_revision: int
    epoch_began: int
    # How many operations may be unacknowledged, if they can be sent `ahead`.
    window: NotRequired[int]


@final
class OperationApplied(TypedDict):
    """The result of a session operation, which wraps the result of the command in its payload."""

    sequence: int
    result: Result
    replayed: NotRequired[Literal[True]]


@final
class ZoneWritten(_Revised):
    zone: Zone


@final
class ZoneRestricted(_Revised):
    """The result of a change of a zone's restriction. The API adds `warnings` about zones that don't enforce it yet."""

    zone: Zone
    changed: bool
    warnings: NotRequired[list[str]]


@final
class ZoneRetiring(_Revised):
    """The result of one step of a zone's retirement. With `more`, images are left, and the command must be repeated."""

    zone: Zone
    more: bool


@final
class ChangesCompacted(_Revised):
    """The result of one step of changefeed compaction. With `more`, the command must be repeated to reach the requested
    floor.
    """

    floor: int
    more: bool


@final
class CertificatesRevoked(_Revised):
    """The result of a revocation. `fenced` is true if it ended a gateway's live session."""

    revocation: Revocation
    fenced: bool


@final
class QuotaSet(_Revised):
    project: Project


@final
class MetadefSet(_Revised):
    """The result of setting a namespace of metadata definitions. `changed` is false if it had that content already."""

    namespace: str
    changed: bool


@final
class RuleSet(_Revised):
    name: str
    changed: bool
    warnings: NotRequired[list[str]]  # added by the API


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
    forgotten: int


@final
class DoubtsSet(_Revised):
    changed: bool


@final
class Reported(_Revised):
    changed: bool


@final
class CopyOffered(_Revised):
    number: int


@final
class DrillRecorded(_Revised):
    server: str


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

    `account` is that of `raftreg.state.key_shares`. Rows from below feature level 8 lack this field.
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
