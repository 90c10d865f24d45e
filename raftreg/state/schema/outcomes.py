"""What a command leads to: its result, and the change records for the changefeed."""

from __future__ import annotations

from typing import Literal, NamedTuple, NotRequired, TypedDict, final

from raftreg.state.schema.commands import Actor
from raftreg.state.schema.rows import (
    Audience,
    Block,
    Fenced,
    Image,
    ImageStatus,
    Metadef,
    Project,
    Revocation,
    Rule,
    Zone,
)

# -- results ------------------------------------------------------------------------------------------------------


class _Revised(TypedDict):
    """`revision` is the registry-wide revision after the command. `replayed`: this is the result of an earlier try."""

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
    """`differs` names what a merged or existing image has otherwise than the record."""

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
    """The session before the one that was opened."""

    session: str
    last_sequence: int


@final
class SessionOpened(_Revised):
    """How far a session got. `diverged`: it is fenced, since it contradicts what the gateway knows."""

    session: str
    last_sequence: int
    last_hash: bytes
    token: int
    diverged: bool
    follows: SessionBefore | None
    epoch: int
    epoch_revision: int
    epoch_began: int
    # How many operations may be unanswered, if they can be sent `ahead`.
    window: NotRequired[int]


@final
class OperationApplied(TypedDict):
    """Result of a session operation, with that of the command in its payload."""

    sequence: int
    result: Result
    replayed: NotRequired[Literal[True]]


@final
class ZoneWritten(_Revised):
    zone: Zone


@final
class ZoneRetiring(_Revised):
    """`more`: the command must be repeated until no image names the zone."""

    zone: Zone
    more: bool


@final
class ChangesCompacted(_Revised):
    """`more`: the command must be repeated to reach the floor that was asked for."""

    floor: int
    more: bool


@final
class CertificatesRevoked(_Revised):
    """`fenced`: whether a gateway had a live session."""

    revocation: Revocation
    fenced: bool


@final
class QuotaSet(_Revised):
    project: Project


@final
class MetadefSet(_Revised):
    """`changed`: whether the namespace was not like this before."""

    namespace: str
    changed: bool


@final
class RuleSet(_Revised):
    name: str
    changed: bool


@final
class ArchiveChanged(_Revised):
    """`serial` is that of the newest file."""

    serial: int


@final
class RulesApplied(_Revised):
    """`images`: how many were changed. `more`: the command must be repeated."""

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
    """`more`: the command must be repeated until the migration is done."""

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
    | CertificatesRevoked
    | ChangesCompacted
    | ArchiveChanged
    | QuotaSet
    | MetadefSet
    | RuleSet
    | RulesApplied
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
    """Why a command was refused: `code` and `message` always, and what belongs to the code."""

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
    """The running hash after an operation of a session, and the operation's result."""

    hash: bytes
    result: Result


class IdempotencyRow(NamedTuple):
    """The first result for an idempotency key, with the hash of the command's arguments."""

    time: int
    arguments: bytes
    result: Result


# -- change records -----------------------------------------------------------------------------------------------


class _Change(TypedDict):
    revision: int
    time: int
    op: str
    actor: Actor


class ImageChange(_Change):
    """`changed` names attributes. `before` is who saw the image until now, where that is different afterwards.
    `withdrawn` comes with `deleted`: the image has no tombstone, its data stay, and its UUID may return."""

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
    """A block that was made, or how many of a session were `sealed`."""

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
    """`metadef` is None for a namespace that was deleted."""

    kind: Literal["metadef"]
    namespace: str
    metadef: Metadef | None


class RuleChange(_Change):
    """`rule` is None for one that was deleted."""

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
    | RuleChange
)
ChangeKind = Literal["image", "zone", "session", "block", "epoch", "project", "level", "metadef", "revocation", "rule"]
