"""Types of the replicated state: its rows, the commands that change them, and the results of commands.

They describe plain msgpack maps; only images are converted (`image_rows`). `commands.validate` checks that a
command has its type; rows have theirs because apply alone writes them. Times are microseconds since 1970.

The module is long because it is the whole stored format in one place. It has declarations only.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple, NotRequired, TypedDict, final

ImageStatus = Literal["queued", "saving", "active", "deactivated", "uploading", "importing", "killed"]
Visibility = Literal["private", "shared", "community", "public"]
LocationStatus = Literal["active", "pending", "deleted"]
MemberStatus = Literal["pending", "accepted", "rejected"]
Fenced = Literal["diverged", "superseded", "retired", "revoked"]
Capability = str | int | bool | None


# -- images -------------------------------------------------------------------------------------------------------


class Location(TypedDict):
    """One copy of an image's data. `zone` is None for a store that belongs to no zone; `key` names one image's data.

    `placed_by`: the other zone whose gateway put the copy there, if one did.
    """

    zone: str | None
    store: str
    key: str
    size: int | None
    md5: str | None
    sha512: str | None
    status: LocationStatus
    placed_by: NotRequired[str]


class Member(TypedDict):
    """A project that an image is shared with."""

    status: MemberStatus
    can_share: bool
    created_at: int
    updated_at: int


class Replica(TypedDict, total=False):
    """A zone's copy by rule: its data `store`, and for how long it outlives the delete of its image."""

    store: str
    keep_s: int


class Replication(TypedDict):
    """What replication rules want of an image.

    `rules`: for each that covers it, since when it lacks a copy; None: it has all. `zones` are to hold a copy beside
    the original. `origin`: its home zone before that was retired.
    """

    rules: dict[str, int | None]
    zones: dict[str, Replica]
    origin: NotRequired[str | None]


class _Attributes(TypedDict):
    """Core attributes that clients set. Sizes are bytes; `min_disk` is GiB, `min_ram` MiB."""

    owner: str | None
    name: str | None
    status: ImageStatus
    visibility: Visibility
    disk_format: str | None
    container_format: str | None
    min_disk: int
    min_ram: int
    size: int | None
    virtual_size: int | None
    checksum: str | None
    os_hash_algo: str | None
    os_hash_value: str | None
    protected: bool
    os_hidden: bool


@final
class Attributes(_Attributes):
    """All core attributes of an image."""


@final
class Image(_Attributes):
    """An image as it is stored and as clients get it. `members` are by project.

    `attribute_versions`: the version at which each attribute last changed. `epoch_version`: the version at the start of
    the epoch in which the image was last changed; missing in the first epoch. `lost_with`: the zone whose retirement
    took the last copy of its data.

    `listed_in`: the zones whose lists have it; missing: all. Of an image from a Glance: `spelling` is its UUID there,
    if that has capitals; `ownerless`: it had no owner there, so all projects get it by ID while it is `shared`;
    `without_data`: it was active without a location. Until its import is finished: `imported` has the mark of the last
    pass by zone; `changed_here`: a user has changed it; `outlives_import`: a zone that does not import it has it too.
    """

    number: int
    uuid: str
    version: int
    revision: int
    home_zone: str | None
    created_at: int
    updated_at: int
    tags: list[str]
    properties: dict[str, str]
    locations: list[Location]
    members: dict[str, Member]
    attribute_versions: dict[str, int]
    listed_in: NotRequired[list[str]]
    spelling: NotRequired[str]
    ownerless: NotRequired[bool]
    without_data: NotRequired[bool]
    imported: NotRequired[dict[str, str]]
    changed_here: NotRequired[bool]
    outlives_import: NotRequired[bool]
    epoch_version: NotRequired[int]
    lost_with: NotRequired[str]
    replication: NotRequired[Replication]


class Tombstone(TypedDict):
    """What remains of a deleted image. `holders` are the zones that may still have its data. If all zones in
    `imported` undo their import, it is removed."""

    number: int
    uuid: str
    owner: str | None
    visibility: Visibility
    home_zone: str | None
    locations: list[Location]
    created_at: int
    name: str | None
    status: ImageStatus
    disk_format: str | None
    container_format: str | None
    size: int | None
    updated_at: int
    version: int
    revision: int
    deleted_at: int
    holders: list[str]
    imported: NotRequired[list[str]]
    confirmed_at: NotRequired[int]  # when a holder last confirmed


class UnfinishedImport(TypedDict):
    """An image that a zone has imported, with its locations there. `state` says what users have done with it since."""

    uuid: str
    number: int
    mark: str | None
    state: Literal["imported", "changed", "deleted"]
    locations: list[Location]


@final
class DeletedImage(TypedDict):
    """What queries return for a deleted image."""

    deleted: Literal[True]
    number: int
    uuid: str
    version: int
    revision: int
    deleted_at: int
    holders: list[str]


ActKind = Literal[
    "created", "uploaded", "visibility", "owner", "shared", "unshared", "member", "deactivated", "reactivated",
    "changed", "deleted",
]  # fmt: skip


class Act(TypedDict):
    """What a user did to an image. `more` further acts of this user and kind, up to the time `until`, are not kept."""

    revision: int
    time: int
    act: ActKind
    detail: str | None
    user: str | None
    project: str | None
    zone: str | None
    certificate: str | None
    request_id: str | None
    more: int
    until: int | None


class DeletionStatus(TypedDict):
    """Whether an image still exists; `revision` is that of its delete. `fate` is a name of the API."""

    fate: Literal["live", "deleted", "unknown"]
    revision: NotRequired[int]


class Audience(TypedDict):
    """What decides which tenants and zones see an image; `members` are projects, `replication` has `zones`."""

    owner: str | None
    visibility: Visibility
    members: list[str]
    replication: NotRequired[dict[str, list[str]]]
    ownerless: NotRequired[bool]
    zones: NotRequired[list[str]]


class DataOwner(TypedDict):
    """The image that has certain data, in this zone. `placed_by` is the zone that put them into another one."""

    number: int
    uuid: str
    zone: str | None
    placed_by: str | None


class ImageRef(TypedDict, total=False):
    """Names an image by `number`, `uuid` or both; in a session also by the `sequence` of its create alone."""

    number: int
    uuid: str
    sequence: int


# -- zones, gateways, sessions, numbers, projects -----------------------------------------------------------------


class ZoneGateway(TypedDict):
    """A gateway as its zone lists it. `revoked`: it has not registered since its certificate was revoked."""

    endpoint: str | None
    revoked: NotRequired[bool]


class Revocation(TypedDict):
    """The authority's signed word that certificates of this role and name which it issued until then are invalid."""

    role: str
    name: str
    issued_until: int
    signature: bytes


class Retirement(TypedDict):
    """The end of a zone. Images from `next_number` on may still name the zone; None: no image does."""

    at: int
    new_home: str
    next_number: int | None


class Zone(TypedDict):
    """A zone. `since` is when `live` last changed; `gateways` are by name."""

    zone: str
    version: int
    endpoint: str | None
    capabilities: dict[str, Capability]
    live: bool
    since: int
    gateways: dict[str, ZoneGateway]
    retired: NotRequired[Retirement]


class LostImage(TypedDict):
    """An image of which only a retired zone has the data."""

    number: int
    uuid: str
    name: str | None
    owner: str | None
    size: int | None


class RetirementReport(TypedDict):
    """What retiring a zone does to a part of the images. `next` is the first number of the next part, or None."""

    zone: Zone
    rehomed: int
    copies_removed: int
    lost: list[LostImage]
    next: int | None


class Gateway(TypedDict):
    """A gateway. `session` is the one in force, `sessions` all that are stored, `token` the last fencing token."""

    gateway: str
    zone: str
    session: str | None
    token: int
    sessions: list[str]


class Session(TypedDict):
    """A gateway session. `blocks` are the first numbers of its live ID blocks, `follows` is the session before it.

    `lacked`: how many operations of an older epoch the gateway had to send again.
    """

    session: str
    gateway: str
    zone: str
    token: int
    last_sequence: int
    last_hash: bytes
    opened_at: int
    fenced: Fenced | None
    blocks: list[int]
    follows: str | None
    lacked: int
    # The first operation with a stored result, while there are more than SESSION_WINDOW.
    oldest: NotRequired[int]


class SessionResult(NamedTuple):
    """The running hash after an operation of a session, and the operation's result."""

    hash: bytes
    result: Result


class Block(TypedDict):
    """A range of image numbers. One that a new epoch skipped has no gateway, zone and session."""

    first: int
    last: int
    gateway: str | None
    zone: str | None
    session: str | None
    token: int
    sealed: bool


class Epoch(TypedDict):
    """An epoch: the numbers `skipped_from` to `next_id` - 1 were skipped at its start."""

    epoch: int
    next_id: int
    skipped_from: int
    revision: int
    time: int


class Project(TypedDict):
    """What a project owns, and its quota; None: no limit. `bytes` counts each copy that no rule has added."""

    project: str
    images: int
    bytes: int
    images_max: int | None
    bytes_max: int | None


class Metadef(TypedDict):
    """A namespace of metadata definitions with all that is in it. `revision` is that of its last change.

    `definition` is as clients of the Images API write it: {"display_name", "description", "visibility", "protected",
    "owner", "properties", "objects", "tags", "resource_type_associations"}, each of them optional.
    """

    namespace: str
    revision: int
    created_at: int
    updated_at: int
    definition: dict[str, Any]


class Rule(TypedDict, total=False):
    """A replication rule. It covers the images of any of `from_zones` and `projects` with all `tags` and `properties`.

    They live in all `to_zones`; or in as many zones as `copies` says, of which the further ones are from `to_zones`.
    """

    from_zones: list[str]
    projects: list[str]
    tags: list[str]
    properties: dict[str, str]
    to_zones: list[str]
    copies: int
    store: str
    keep_s: int


class RuleReport(TypedDict):
    """The images that a rule covers, those `missing` a copy, and for how long the first of them has been."""

    rule: Rule
    images: int
    bytes: int
    missing: int
    missing_bytes: int
    oldest_missing_s: float | None


class RulesReport(TypedDict):
    """`applying`: a change has not reached all images yet, so the sums are incomplete."""

    rules: dict[str, RuleReport]
    applying: bool


class IdempotencyRow(NamedTuple):
    """The first result for an idempotency key, with the hash of the command's arguments."""

    time: int
    arguments: bytes
    result: Result


# -- commands -----------------------------------------------------------------------------------------------------


class Actor(TypedDict, total=False):
    """On whose behalf a command is proposed. `zone`, `gateway` and `certificate` (its role and name) come from the
    sender's certificate; `peer` has forwarded the command to the leader, which believes its word for the others."""

    certificate: str | None
    user: str | None
    project: str | None
    zone: str | None
    gateway: str | None
    peer: str | None
    request_id: str | None
    roles: list[str] | None
    admin: bool | None


class _Command(TypedDict):
    actor: NotRequired[Actor | None]
    key: NotRequired[str]


@final
class NewAttributes(TypedDict, total=False):
    """Attributes of an image to be created; those that are missing get their defaults."""

    owner: str | None
    name: str | None
    status: ImageStatus
    visibility: Visibility
    disk_format: str | None
    container_format: str | None
    min_disk: int
    min_ram: int
    size: int | None
    virtual_size: int | None
    checksum: str | None
    os_hash_algo: str | None
    os_hash_value: str | None
    protected: bool
    os_hidden: bool


class NewLocation(TypedDict):
    """A location to be added."""

    zone: str | None
    store: str
    key: str
    size: NotRequired[int | None]
    md5: NotRequired[str | None]
    sha512: NotRequired[str | None]
    status: NotRequired[LocationStatus]
    placed_by: NotRequired[str]


class NewMember(TypedDict, total=False):
    """What to set of a member."""

    status: MemberStatus
    can_share: bool


class CreateImage(_Command):
    op: Literal["create_image"]
    uuid: str
    attributes: NewAttributes
    properties: NotRequired[dict[str, str]]
    tags: NotRequired[list[str]]
    home_zone: NotRequired[str | None]
    number: NotRequired[int | None]
    locations: NotRequired[list[NewLocation]]
    created_at: NotRequired[int]
    listed_in: NotRequired[list[str] | None]


class UpdateImage(_Command):
    """`set` has core attributes, `tags`, `listed_in` and `properties.NAME`; `unset` has `properties.NAME`."""

    op: Literal["update_image"]
    image: ImageRef
    base_version: NotRequired[int | None]
    force: NotRequired[bool]
    set: NotRequired[dict[str, Any]]
    unset: NotRequired[list[str]]
    add_locations: NotRequired[list[NewLocation]]
    remove_locations: NotRequired[list[str]]
    set_members: NotRequired[dict[str, NewMember]]
    remove_members: NotRequired[list[str]]
    late_hashes: NotRequired[bool]


class DeleteImage(_Command):
    op: Literal["delete_image"]
    image: ImageRef
    base_version: NotRequired[int | None]
    force: NotRequired[bool]


class ImportImage(_Command):
    """`image` is a record of the zone's Glance (`image_rules.check_record`). `mark` changes whenever that does."""

    op: Literal["import_image"]
    zone: str
    image: dict[str, Any]
    mark: str


class WithdrawImport(_Command):
    """`force`: also if a user has changed or deleted the image."""

    op: Literal["withdraw_import"]
    zone: str
    uuid: str
    force: NotRequired[bool]


class FinishImport(_Command):
    """`keys` maps those of borrowed data to their new ones."""

    op: Literal["finish_import"]
    zone: str
    uuid: str
    keys: NotRequired[dict[str, str]]


class ConfirmDeletions(_Command):
    op: Literal["confirm_deletions"]
    zone: str
    numbers: list[int]


class AllocateIds(_Command):
    op: Literal["allocate_ids"]
    count: int


class OpenSession(_Command):
    op: Literal["open_session"]
    gateway: str
    session: str
    zone: str
    highest_sequence: int
    acked_sequence: int
    acked_hash: bytes
    epoch: NotRequired[int]
    epoch_began: NotRequired[int]
    highest_number: NotRequired[int]


class GrantBlock(_Command):
    op: Literal["grant_block"]
    gateway: str
    session: str
    size: int
    token: int


class SealBlocks(_Command):
    op: Literal["seal_blocks"]
    gateway: str
    session: NotRequired[str | None]


class SessionOperation(_Command):
    op: Literal["session_operation"]
    gateway: str
    session: str
    sequence: int
    previous_hash: bytes
    payload: bytes
    ahead: NotRequired[bool]


class RegisterZone(_Command):
    op: Literal["register_zone"]
    zone: str
    endpoint: NotRequired[str | None]
    capabilities: NotRequired[dict[str, Capability] | None]


class RegisterGateway(_Command):
    op: Literal["register_gateway"]
    zone: str
    gateway: str
    endpoint: NotRequired[str | None]


class SetZoneLease(_Command):
    op: Literal["set_zone_lease"]
    zone: str
    live: bool
    if_version: NotRequired[int | None]


class RetireZone(_Command):
    """One step of a zone's retirement. `force`: begin it even if the zone is live."""

    op: Literal["retire_zone"]
    zone: str
    new_home: str
    force: NotRequired[bool]


class RevokeCertificates(_Command, Revocation):
    """Record a revocation."""

    op: Literal["revoke_certificates"]


class CompactChanges(_Command):
    """With `history_keep_s`, older histories of deleted images are removed too."""

    op: Literal["compact_changes"]
    floor: int
    history_keep_s: NotRequired[int]


class AddArchiveFile(_Command):
    op: Literal["add_archive_file"]
    digest: bytes
    size: int


class ArchiveImages(_Command):
    """`checksums` belong to `numbers`, in their order."""

    op: Literal["archive_images"]
    serial: int
    numbers: list[int]
    checksums: NotRequired[list[int]]


class ExpireArchive(_Command):
    op: Literal["expire_archive"]
    serials: list[int]
    history_keep_s: int


class SetQuota(_Command):
    op: Literal["set_quota"]
    project: str
    images_max: NotRequired[int | None]
    bytes_max: NotRequired[int | None]


class SetMetadef(_Command):
    """Replace a namespace of metadata definitions, or delete it with `definition` None.

    `base_revision`: only if this is the revision of its last change; 0: only if there is no such namespace.
    """

    op: Literal["set_metadef"]
    namespace: str
    definition: dict[str, Any] | None
    base_revision: NotRequired[int | None]


class SetRule(_Command):
    """Replace a replication rule, or delete it with `rule` None."""

    op: Literal["set_rule"]
    name: str
    rule: Rule | None


class ApplyRules(_Command):
    """One step of applying the rules to existing images."""

    op: Literal["apply_rules"]


class BeginEpoch(_Command):
    """Image numbers continue at `id_floor`, or by default at `id_offset` in the epoch's own range."""

    op: Literal["begin_epoch"]
    epoch: int
    id_floor: NotRequired[int | None]
    id_offset: NotRequired[int]


class RaiseLevel(_Command):
    op: Literal["raise_level"]
    level: int


class Atomic(_Command):
    op: Literal["atomic"]
    operations: list[AtomicOperation]


AtomicOperation = CreateImage | UpdateImage | DeleteImage | AllocateIds | RegisterZone
SessionCommand = CreateImage | UpdateImage | DeleteImage
"""What the payload of a session operation holds."""

Command = (
    CreateImage
    | UpdateImage
    | DeleteImage
    | ImportImage
    | WithdrawImport
    | FinishImport
    | ConfirmDeletions
    | AllocateIds
    | OpenSession
    | GrantBlock
    | SealBlocks
    | SessionOperation
    | RegisterZone
    | RegisterGateway
    | SetZoneLease
    | RetireZone
    | RevokeCertificates
    | CompactChanges
    | AddArchiveFile
    | ArchiveImages
    | ExpireArchive
    | SetQuota
    | SetMetadef
    | SetRule
    | ApplyRules
    | BeginEpoch
    | RaiseLevel
    | Atomic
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
