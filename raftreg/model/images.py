"""The record types of images, their locations and members, and metadata definitions. Times are microseconds since
1970.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal, NotRequired, TypedDict

from raftreg.model.api_schema import (
    ExactCount,
    Identifier,
    ImageUuid,
    Revision,
    Schema,
    ShortName,
    ShortText,
    TimeUs,
    Version,
)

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
    """A copy of the image's data in a data store."""

    zone: ReadOnly[Identifier | None]
    """The zone that holds the copy; null if a client has registered the location without a zone."""
    store: ReadOnly[ShortName]
    """The name of the data store within its zone."""
    key: ReadOnly[ShortName]
    """The name of the data in the data store, which the gateway chooses. Each key belongs to one image."""
    size: ReadOnly[ExactCount | None]
    """The size of the data, in bytes; null if it is unknown."""
    md5: ReadOnly[str | None]
    """The MD5 hash of the data, in hexadecimal; null if it is unknown."""
    sha512: ReadOnly[str | None]
    """The SHA-512 hash of the data, in hexadecimal; null if it is unknown."""
    status: ReadOnly[LocationStatus]
    placed_by: NotRequired[Annotated[str, Schema(readOnly=True)]]
    """The zone whose gateway wrote the copy, if that differs from `zone`. It is ignored in requests."""
    prefetched: NotRequired[Annotated[bool, Schema(readOnly=True)]]
    """The zone has prefetched this copy, and may drop it. It is ignored in requests."""


class StoredLocation(Location):
    """A location with zone, size and SHA-512 digest, as a gateway creates it for data that it has written itself."""

    zone: ReadOnly[str]
    size: ReadOnly[int]
    sha512: ReadOnly[str]


class Member(TypedDict):
    """A project that the image is shared with."""

    status: MemberStatus
    can_share: Annotated[bool, Schema("CanShare")]
    created_at: TimeUs
    """When the image was shared with the project, in microseconds since 1970."""
    updated_at: TimeUs
    """When the membership was last changed, in microseconds since 1970."""


class MemberChange(TypedDict, total=False):
    """A change of one member. Omitted fields keep their values. A new member is `pending` by default."""

    status: MemberStatus
    can_share: Annotated[bool, Schema("CanShare")]


class Replica(TypedDict, total=False):
    """The copy that replication rules require in one zone."""

    store: Identifier
    """The data store that a rule names for the copy; absent if none does."""
    or_stores: list[str | None]
    """The data stores that further rules name, for a zone that lacks `store`. A null item stands for the zone's default
    store.
    """
    keep_s: Annotated[int, Schema("RetentionPeriod")]


class Replication(TypedDict):
    """The copies that replication rules require of an image."""

    rules: dict[str, int | None]
    """For each rule that covers the image, since when a required copy has been missing, in microseconds since 1970;
    null if none is missing.
    """
    zones: dict[str, Replica]
    """The zones that must hold a copy in addition to the original, by name. Their gateways receive the image even if
    they filter by tenant.
    """
    origin: NotRequired[str | None]
    """The image's original home zone, if that zone was retired or the image was undeleted in another zone."""
    of_volumes: NotRequired[bool]
    """True if the image only refers to snapshots in Cinder, so that its copies protect nothing."""


class ServerRef(TypedDict):
    """A Nova server, identified by its ID and project."""

    server: Annotated[str, Schema("ServerId")]
    project: Annotated[str | None, Schema("ServerProject")]


class BackupOf(ServerRef, total=False):
    """The server that an image is a backup of, as far as the registry has accepted that from the image's properties.
    `server` is empty if the image doesn't count as a backup, as when an earlier backup is uploaded again.

    `raftreg.model.recovery_points` explains the properties, and `raftreg.state.servers.backups` which are accepted.
    """

    admin: str
    """The project of the administrator who made the backup for another project; otherwise absent."""
    order: str
    """A decimal number that replaces `created_at` when the server's backups are sorted. It is set if a wrong clock
    would misorder them.
    """
    point: str
    """The timestamp that identifies the backup's recovery point. The backups of all disks of that point share it."""
    disk: str
    """Which disk of the recovery point the backup holds, such as `2/3` for the second of three. Absent means `1/1`."""
    deleted: str
    """The accepted value of the property `server_deleted`. In the form `SERVER TIME`, it notes that the server was
    deleted.
    """


class CoreAttributes(TypedDict):
    """Core attributes that clients set. Sizes are bytes; `min_disk` is GiB, `min_ram` MiB."""

    owner: Annotated[str | None, Schema("ImageOwner")]
    name: ShortText | None
    """The image's name, which need not be unique; null if it has none."""
    status: ImageStatus
    visibility: Visibility
    disk_format: Annotated[str, Schema(maxLength=64)] | None
    """The file format of the disk, such as `qcow2`; null if it is not set. Zones may define further formats."""
    container_format: Annotated[str, Schema(maxLength=64)] | None
    """The format that wraps the disk, or `bare` for none; null if it is not set. Zones may define further formats."""
    min_disk: Annotated[int, Schema("MinDisk")]
    min_ram: Annotated[int, Schema("MinRam")]
    size: Annotated[int | None, Schema("ImageSize")]
    virtual_size: Annotated[int | None, Schema("VirtualSize")]
    checksum: Annotated[str | None, Schema("Checksum")]
    os_hash_algo: Annotated[str, Schema(maxLength=64)] | None
    """The algorithm of `os_hash_value`, such as `sha512`; null until the hash is known."""
    os_hash_value: Annotated[str | None, Schema("HashValue")]
    protected: Annotated[bool, Schema("ImageProtected")]
    os_hidden: Annotated[bool, Schema("ImageHidden")]


class ImageFields(CoreAttributes):
    """The fields of an image in the registry and in a gateway's catalogue.

    Each program's `Image` adds `number`, which is None at a gateway until the image has been given one.
    """

    uuid: ImageUuid
    version: Version
    revision: Revision
    """The revision of the image's last change."""
    home_zone: Identifier | None
    """The zone whose gateways can change the image during a partition; null if it has none."""
    created_at: TimeUs
    """When the image was created, in microseconds since 1970."""
    updated_at: TimeUs
    """When the image was last updated, in microseconds since 1970."""
    tags: Annotated[list[str], Schema("ImageTags")]
    properties: Annotated[dict[str, str], Schema("ImageProperties")]
    locations: Annotated[list[Location], Schema(maxItems=128)]
    """The registered copies of the image's data, in all zones."""
    members: Annotated[dict[str, Member], Schema(maxProperties=1024)]
    """The projects that the image is shared with, by project ID. They have access only while the visibility is
    `shared`.
    """
    attribute_versions: dict[str, Version]
    """The version at which each attribute last changed, including `properties.NAME` and `members.PROJECT`. `*` is for
    all that are not listed; without it, their version is 1.
    """
    epoch_version: NotRequired[Version]
    """The image's version at the start of the epoch in which it was last changed. Absent until it is changed in a later
    epoch than that of its creation.
    """
    resent: NotRequired[dict[str, Revision]]
    """For each attribute of access that was last set by a write which a zone sent again after a restore: the revision
    that the write had first. It holds for the epoch of the image's last change.
    """
    nonce: NotRequired[int]
    """A random number by which the home zone distinguishes its create from others with the same UUID. Present if a
    client of that zone has chosen the UUID, or if the zone had no image number.
    """
    listed_in: NotRequired[Annotated[list[str], Schema("ListedIn")]]
    replication: NotRequired[Replication]
    backup_of: NotRequired[BackupOf]
    """For a backup: its server, as the registry has accepted it. It may be absent if the image's properties say the
    same.
    """

    # Only for images that were imported from Glance.
    spelling: NotRequired[str]
    """The UUID as Glance spelled it. Present only for an imported image whose UUID had capital letters."""
    ownerless: NotRequired[bool]
    """True for an imported image that had no owner in Glance. All projects can get it by ID while it is `shared`."""
    without_data: NotRequired[bool]
    """True for an imported image that was active in Glance without a location."""
    imported: NotRequired[dict[str, str]]
    """The zones whose import of the image from Glance is unfinished, each with the fingerprint (`mark`) of the Glance
    record that it last imported.
    """
    changed_here: NotRequired[bool]
    """True if a user has changed the image outside Glance during an unfinished import. Further import passes then skip
    it.
    """


class Metadef(TypedDict):
    """A namespace of metadata definitions, with its contents."""

    namespace: Annotated[str, Schema("NamespaceName")]
    revision: Revision
    """The revision of the namespace's last change. Pass it as `base_revision` to detect conflicting writes."""
    created_at: TimeUs
    """When the namespace was created, in microseconds since 1970."""
    updated_at: TimeUs
    """When the namespace or its contents last changed, in microseconds since 1970."""
    definition: Annotated[dict[str, Any], Schema("Definition")]
