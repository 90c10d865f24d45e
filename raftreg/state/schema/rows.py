"""The rows of the replicated state, and what queries make of them."""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict, final

ImageStatus = Literal["queued", "saving", "active", "deactivated", "uploading", "importing", "killed"]
Visibility = Literal["private", "shared", "community", "public"]
LocationStatus = Literal["active", "pending", "deleted"]
MemberStatus = Literal["pending", "accepted", "rejected"]
Fenced = Literal["diverged", "superseded", "retired", "revoked"]
Capability = str | int | bool | None


# -- images -------------------------------------------------------------------------------------------------------


class Location(TypedDict):
    """One copy of an image's data. `zone` is None for a store that belongs to no zone; `key` names one image's data.

    `placed_by`: the other zone whose gateway put the copy there, if one did. `prefetched`: its zone has fetched it
    unasked, and may drop it.
    """

    zone: str | None
    store: str
    key: str
    size: int | None
    md5: str | None
    sha512: str | None
    status: LocationStatus
    placed_by: NotRequired[str]
    prefetched: NotRequired[bool]


class Member(TypedDict):
    """A project that an image is shared with."""

    status: MemberStatus
    can_share: bool
    created_at: int
    updated_at: int


class Replica(TypedDict, total=False):
    """A zone's copy by rule: its data `store`, and for how long it outlives the delete of its image.

    `or_stores` are those of further rules, for a zone that lacks the first; None is its default store.
    """

    store: str
    or_stores: list[str | None]
    keep_s: int


class Replication(TypedDict):
    """What replication rules want of an image.

    `rules`: for each that covers it, since when it lacks a copy; None: it has all. `zones` are to hold a copy beside
    the original. `origin`: its home zone before that was retired, or before it was undeleted in another.
    `of_volumes`: it only refers to snapshots in Cinder, so its copies protect nothing.
    """

    rules: dict[str, int | None]
    zones: dict[str, Replica]
    origin: NotRequired[str | None]
    of_volumes: NotRequired[bool]


class ServerRef(TypedDict):
    """Names a server."""

    server: str
    project: str | None


class BackupOf(ServerRef, total=False):
    """What the registry has accepted of a backup's claims. An empty `server`: it is no backup, but an upload of one.

    `admin` is the project whose administrator made it. `raftreg.service.recovery_points` explains the other fields.
    """

    admin: str
    order: str
    point: str
    disk: str
    deleted: str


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
    took the last copy of its data, or which has dropped the last one, a prefetched copy.

    `listed_in`: the zones whose lists have it; missing: all. Of an image from a Glance: `spelling` is its UUID there,
    if that has capitals; `ownerless`: it had no owner there, so all projects get it by ID while it is `shared`;
    `without_data`: it was active without a location. Until its import is finished: `imported` has the mark of the last
    pass by zone; `changed_here`: a user has changed it; `outlives_import`: a zone that does not import it has it too;
    `exported`: its home zone had it before Glance did.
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
    exported: NotRequired[bool]
    epoch_version: NotRequired[int]
    lost_with: NotRequired[str]
    replication: NotRequired[Replication]
    backup_of: NotRequired[BackupOf]  # see `raftreg.state.servers.backups`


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
    marks: NotRequired[dict[str, str]]  # of the imports, by zone; from level 5 on
    confirmed_at: NotRequired[int]  # when a holder last confirmed


class UnfinishedImport(TypedDict):
    """An image that a zone has imported, with its locations there. `state` says what users have done with it since."""

    uuid: str
    number: int
    mark: str | None
    state: Literal["imported", "changed", "deleted"]
    locations: list[Location]
    exported: NotRequired[bool]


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
    "created",
    "uploaded",
    "visibility",
    "owner",
    "shared",
    "unshared",
    "member",
    "deactivated",
    "reactivated",
    "changed",
    "deleted",
]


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
    """Whether an image still exists; `revision` is that of its delete. `fate` is a name of the API.

    In the zones `last_in`, the deleted image is the last copy of its server, and must stay.
    """

    fate: Literal["live", "deleted", "unknown"]
    revision: NotRequired[int]
    last_in: NotRequired[list[str]]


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
    """The images that a rule covers, those `missing` a copy, and for how long the first of them has been.

    Those `without_data` are snapshots of volume-backed servers.
    """

    rule: Rule
    images: int
    bytes: int
    missing: int
    missing_bytes: int
    oldest_missing_s: float | None
    without_data: int


class RulesReport(TypedDict):
    """`applying`: a change has not reached all images yet, so the sums are incomplete."""

    rules: dict[str, RuleReport]
    applying: bool
