"""The record types of images, their locations and members, and metadata definitions. Times are microseconds since
1970.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypedDict

if TYPE_CHECKING:  # Python has it from 3.13 on
    from typing_extensions import ReadOnly
else:

    class ReadOnly:
        """A run-time substitute for `typing.ReadOnly` that yields the plain type, so that msgspec can validate rows."""

        def __class_getitem__(cls, kind: Any) -> Any:
            return kind


ImageStatus = Literal["queued", "saving", "active", "deactivated", "uploading", "importing", "killed"]
"""The status of an image, as in Glance.

While a gateway shows an image as `uploading` or `importing`, the registry has it as `queued`. The registry stores these
two, and `killed`, only for images that were imported from Glance in that status.
"""
Visibility = Literal["private", "shared", "community", "public"]
LocationStatus = Literal["active", "pending", "deleted"]
MemberStatus = Literal["pending", "accepted", "rejected"]


class Location(TypedDict):
    """The record of one copy of an image's data: `key` in the data store `store` of `zone`.

    A location that a client wrote directly to the registry may lack zone, size and digests. `placed_by` is the other
    zone whose gateway wrote the copy, if any. `prefetched` means that the zone fetched the copy ahead of demand, and
    may drop it.
    """

    zone: ReadOnly[str | None]
    store: ReadOnly[str]
    key: ReadOnly[str]
    size: ReadOnly[int | None]
    md5: ReadOnly[str | None]
    sha512: ReadOnly[str | None]
    status: ReadOnly[LocationStatus]
    placed_by: NotRequired[str]
    prefetched: NotRequired[bool]


class StoredLocation(Location):
    """A location with zone, size and SHA-512 digest, as a gateway creates it for data that it has written itself."""

    zone: ReadOnly[str]
    size: ReadOnly[int]
    sha512: ReadOnly[str]


class Member(TypedDict):
    """The state of an image's share with one project."""

    status: MemberStatus
    can_share: bool
    created_at: int
    updated_at: int


class MemberChange(TypedDict, total=False):
    """The fields of an image member that an update sets."""

    status: MemberStatus
    can_share: bool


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

    An empty `server` means that the image is not accepted as a backup, for example because it is an earlier backup that
    was uploaded again. `admin` is the project whose administrator made the backup. `raftreg.model.recovery_points`
    explains the other fields.
    """

    admin: str
    order: str
    point: str
    disk: str
    deleted: str


class CoreAttributes(TypedDict):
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


class ImageFields(CoreAttributes):
    """The fields of an image in the registry and in a gateway's catalogue.

    Each program's `Image` adds `number`, which is None at a gateway until the image has been given one.
    """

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
    """The image's shares, by project."""
    attribute_versions: dict[str, int]
    """The version at which each attribute last changed, for detecting conflicts; "*" is the highest version among those
    not listed. Imports from Glance, `offer_copy` and `set_prefetched` are not recorded.
    """
    epoch_version: NotRequired[int]
    """The version that the image had when the epoch of its last change began. Each restore of the registry begins an
    epoch.

    It is absent until the image is changed in a later epoch than that of its creation.
    """
    listed_in: NotRequired[list[str]]
    """The zones that show the image in their lists; all zones if absent."""
    replication: NotRequired[Replication]
    backup_of: NotRequired[BackupOf]  # see `raftreg.state.servers.backups`

    # Only for images that were imported from Glance.
    spelling: NotRequired[str]
    """The image's UUID as Glance spelled it, if that has capital letters."""
    ownerless: NotRequired[bool]
    """Whether the image had no owner in Glance. Then all projects can get it by ID while it is `shared`."""
    without_data: NotRequired[bool]
    """Whether the image was active in Glance without a location."""
    imported: NotRequired[dict[str, str]]
    """The zones whose import of the image from Glance is unfinished, each with a fingerprint (`mark`) of the Glance
    record that it last imported.
    """
    changed_here: NotRequired[bool]
    """Whether a user has changed the image outside Glance while its import from Glance is unfinished."""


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
