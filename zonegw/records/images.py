"""An image with its members and locations, as the catalogue has it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypedDict

if TYPE_CHECKING:  # Python has it from 3.13 on
    from typing_extensions import ReadOnly
else:

    class ReadOnly:
        """A run-time substitute for `typing.ReadOnly` that yields the plain type, so that msgspec can validate rows."""

        def __class_getitem__(cls, kind: Any) -> Any:
            return kind


Visibility = Literal["private", "shared", "community", "public"]
MemberStatus = Literal["pending", "accepted", "rejected"]
ImageStatus = Literal["queued", "saving", "uploading", "importing", "active", "deactivated", "killed"]
"""The registry has an image as `queued` while it is `uploading` or `importing` here. It has these two, and `killed`,
only of images that were so in a Glance."""


class Member(TypedDict):
    """What a project answered to an image that is shared with it."""

    status: MemberStatus
    can_share: bool
    created_at: int
    updated_at: int


class MemberChange(TypedDict, total=False):
    status: MemberStatus
    can_share: bool


class Location(TypedDict):
    """Where a copy of an image's data is: `key` in `store` of `zone`. A location that a client wrote to the registry
    itself may have neither zone, size nor digests."""

    zone: ReadOnly[str | None]
    store: ReadOnly[str]
    key: ReadOnly[str]
    size: ReadOnly[int | None]
    md5: ReadOnly[str | None]
    sha512: ReadOnly[str | None]
    status: ReadOnly[Literal["active", "pending", "deleted"]]
    placed_by: NotRequired[ReadOnly[str]]
    prefetched: NotRequired[ReadOnly[bool]]


class StoredLocation(Location):
    """A location with zone, size and digest, so that its data can be fetched and verified. Gateways write only such
    locations.
    """

    zone: ReadOnly[str]
    size: ReadOnly[int]
    sha512: ReadOnly[str]


class Access(TypedDict):
    """The part of an image that decides who sees it."""

    owner: str | None
    visibility: Visibility
    members: dict[str, Member]
    ownerless: NotRequired[bool]


class Attributes(TypedDict):
    """The attributes that a client of the Images API sets on a new image, apart from properties and tags."""

    name: str | None
    disk_format: str | None
    container_format: str | None
    visibility: Visibility
    owner: str | None
    min_disk: int
    min_ram: int
    protected: bool
    os_hidden: bool


class Replica(TypedDict, total=False):
    """A zone's copy by rule: its data `store`, and for how long it outlives the delete of its image."""

    store: str
    or_stores: list[str | None]  # for a zone that lacks `store`; None is its default one
    keep_s: int


class Replication(TypedDict):
    """What replication rules want of an image, as far as gateways use it."""

    zones: dict[str, Replica]
    origin: NotRequired[str | None]


class Image(Attributes):
    """An image as the catalogue has it, or as readers see it. `number` is None until the registry has issued one."""

    number: int | None
    uuid: str
    version: int
    revision: int
    home_zone: str | None
    status: ImageStatus
    size: int | None
    virtual_size: int | None
    checksum: str | None
    os_hash_algo: str | None
    os_hash_value: str | None
    created_at: int
    updated_at: int
    tags: list[str]
    properties: dict[str, str]
    locations: list[Location]
    members: dict[str, Member]
    # The zones whose lists have the image; missing: all.
    listed_in: NotRequired[list[str]]
    # Of an image from a Glance (`raftreg.state.schema.Image`).
    spelling: NotRequired[str]
    ownerless: NotRequired[bool]
    without_data: NotRequired[bool]
    imported: NotRequired[dict[str, str]]
    changed_here: NotRequired[bool]
    # The version in which each attribute changed last; "*" is the highest one of all that are not listed.
    attribute_versions: dict[str, int]
    # The version that the image had when the epoch began, once it changed in that epoch.
    epoch_version: NotRequired[int]
    replication: NotRequired[Replication]
    # The server and its project, if the properties say otherwise.
    backup_of: NotRequired[dict[str, str | None]]
    # Only this zone knows the image: a restored registry has lost it.
    unregistered: NotRequired[bool]
    # For readers only: the create is in the dead-letter queue; stores of an import.
    parked: NotRequired[bool]
    os_glance_importing_to_stores: NotRequired[str]
    os_glance_failed_import: NotRequired[str]
    os_glance_predecessor_of: NotRequired[str]
