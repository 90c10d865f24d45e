"""The rows of the replicated state, and the results of queries on them."""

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
    """The record of one copy of an image's data: `key` in the data store `store` of `zone`.

    A location that a client wrote directly to the registry may lack zone, size and digests. `placed_by` is the other
    zone whose gateway wrote the copy, if any. `prefetched` means that the zone fetched the copy ahead of demand, and
    may drop it.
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
    """The state of an image's share with one project."""

    status: MemberStatus
    can_share: bool
    created_at: int
    updated_at: int


class Replica(TypedDict, total=False):
    """The copy that replication rules require in one zone: its data `store`, and its retention period after a delete.

    `or_stores` are the stores of further rules, for a zone that lacks `store`; None stands for its default store.
    """

    store: str
    or_stores: list[str | None]
    keep_s: int


class Replication(TypedDict):
    """The copies that replication rules require of an image.

    `rules` maps each rule that covers the image to the time since which a copy is missing, or to None if none is.
    `zones` must hold a copy in addition to the original. `origin` is the image's home zone before that was retired, or
    before the image was undeleted in another zone. With `of_volumes`, the image only refers to snapshots in Cinder, so
    its copies protect nothing.
    """

    rules: dict[str, int | None]
    zones: dict[str, Replica]
    origin: NotRequired[str | None]
    of_volumes: NotRequired[bool]


class ServerRef(TypedDict):
    """A reference to a Nova server, by its ID and project."""

    server: str
    project: str | None


class BackupOf(ServerRef, total=False):
    """The server that an image is a backup of, as far as the registry has accepted that from the image's properties.

    An empty `server` marks an earlier backup that was uploaded again, and doesn't count as a backup. `admin` is the
    project whose administrator made the backup. `raftreg.service.recovery_points` explains the other fields.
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
    """The row that remains of a deleted image.

    `holders` are the zones that may still have its data. The row is removed if all zones in `imported` undo their
    import.
    """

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
    """An image whose import from a zone's Glance is not final yet, with its locations in that zone.

    `state` shows whether users have changed or deleted the image since.
    """

    uuid: str
    number: int
    mark: str | None
    state: Literal["imported", "changed", "deleted"]
    locations: list[Location]
    exported: NotRequired[bool]


@final
class DeletedImage(TypedDict):
    """The result of a query for an image that was deleted."""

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
    """One entry in an image's history: an action of a user.

    `more` counts further actions of the same user and kind, up to the time `until`, which are not stored singly.
    """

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
    """The registry's response on whether an image is live, deleted or unknown.

    `revision` is the revision of the delete. In the zones `last_in`, the deleted image is the last copy of its server,
    and must stay. The key `fate` is part of the released API.
    """

    fate: Literal["live", "deleted", "unknown"]
    revision: NotRequired[int]
    last_in: NotRequired[list[str]]


class Audience(TypedDict):
    """The fields of an image that decide which tenants and zones see it. `members` are projects; `replication` has only
    the key `zones`.
    """

    owner: str | None
    visibility: Visibility
    members: list[str]
    replication: NotRequired[dict[str, list[str]]]
    ownerless: NotRequired[bool]
    zones: NotRequired[list[str]]


class DataOwner(TypedDict):
    """The image that owns a data key, and the zone that holds the data. `placed_by` is the other zone that wrote them
    there, if any.
    """

    number: int
    uuid: str
    zone: str | None
    placed_by: str | None


class ImageRef(TypedDict, total=False):
    """A reference to an image by `number`, `uuid` or both; in a session also by the `sequence` of its create alone."""

    number: int
    uuid: str
    sequence: int


# -- zones, gateways, sessions, numbers, projects -----------------------------------------------------------------


class ZoneGateway(TypedDict):
    """A gateway's entry in the row of its zone. `revoked` means that it has not registered since its certificate was
    revoked.
    """

    endpoint: str | None
    revoked: NotRequired[bool]


class Revocation(TypedDict):
    """The CA's signed statement that the certificates of this role and name, issued up to `issued_until`, are
    invalid.
    """

    role: str
    name: str
    issued_until: int
    signature: bytes


class Retirement(TypedDict):
    """The progress of a zone's retirement. Images from `next_number` on may still name the zone; if it is None, no
    image does.
    """

    at: int
    new_home: str
    next_number: int | None


class Zone(TypedDict):
    """The row of a registered zone. `since` is when `live` last changed; `gateways` are keyed by name."""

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
    """One page of the report on how retiring a zone affects images. `next` is the first image number of the next page,
    or None.
    """

    zone: Zone
    rehomed: int
    copies_removed: int
    lost: list[LostImage]
    next: int | None


class Gateway(TypedDict):
    """The row of a gateway: its current `session`, all its stored `sessions`, and its latest fencing `token`."""

    gateway: str
    zone: str
    session: str | None
    token: int
    sessions: list[str]


class Session(TypedDict):
    """The row of a gateway session, through which each write of the gateway is applied once and in order.

    `blocks` are the first numbers of its live ID blocks, and `follows` is the previous session. `lacked` counts the
    operations of an older epoch that the gateway had to send again.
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
    """An ID block: a range of image numbers. A range that a new epoch skipped has no gateway, zone or session."""

    first: int
    last: int
    gateway: str | None
    zone: str | None
    session: str | None
    token: int
    sealed: bool


class Epoch(TypedDict):
    """The start of an epoch, the period between two recoveries or restores of the registry.

    The image numbers from `skipped_from` to `next_id` - 1 were skipped then.
    """

    epoch: int
    next_id: int
    skipped_from: int
    revision: int
    time: int


class Project(TypedDict):
    """A project's usage and quota; a quota of None is unlimited. `bytes` counts each copy that no replication rule has
    added.
    """

    project: str
    images: int
    bytes: int
    images_max: int | None
    bytes_max: int | None


class Metadef(TypedDict):
    """A namespace of metadata definitions with its content. `revision` is the revision of its last change.

    `definition` is as clients of the Images API write it: {"display_name", "description", "visibility", "protected",
    "owner", "properties", "objects", "tags", "resource_type_associations"}, each of them optional.
    """

    namespace: str
    revision: int
    created_at: int
    updated_at: int
    definition: dict[str, Any]


class Rule(TypedDict, total=False):
    """A replication rule, which selects images and names the zones that must hold their data.

    It covers the images of any of `from_zones` and `projects` that have all `tags` and `properties`. They are copied to
    all `to_zones`; or, with `copies`, to enough of `to_zones` that this many zones hold them.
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
    """The status of a replication rule: how many images it covers, how many are `missing` a copy, and the longest wait.

    `without_data` counts snapshots of volume-backed servers.
    """

    rule: Rule
    images: int
    bytes: int
    missing: int
    missing_bytes: int
    oldest_missing_s: float | None
    without_data: int


class RulesReport(TypedDict):
    """The status of all replication rules. While `applying`, a change has not reached all images, so the sums are
    incomplete.
    """

    rules: dict[str, RuleReport]
    applying: bool
