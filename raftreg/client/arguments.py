"""The types of the clients' arguments, for type checkers. The registry validates the values."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from ssl import SSLContext
from typing import Literal, NotRequired, Required, TypedDict

from raftreg.client.known_revocations import KnownRevocations
from raftreg.state.schema import (
    BackupOf,
    ImageStatus,
    Location,
    MemberChange,
    MemberStatus,
    NewAttributes,
    NewLocation,
    Undeleted,
    Visibility,
)
from raftreg.state.schema import ImageIds as ImageIds

Consistency = Literal["linearizable", "bounded", "stale"]
AttributeValue = str | int | list[str] | None


class ClientOptions(TypedDict, total=False):
    """The keyword arguments of `Client`, which `SyncClient` and `from_config` accept too."""

    ssl: SSLContext | None
    deadline_s: float
    attempt_s: float
    connect_s: float
    connections_max: int
    headers: Mapping[str, str] | None
    learnt: Path | None
    also: Sequence[str]
    spares_leader: bool
    cluster_id: str | None
    any_cluster: bool
    adaptive: bool
    revocations: KnownRevocations | None


class ImageSelector(TypedDict, total=False):
    """The number of an image, its UUID, or both."""

    number: int | None
    uuid: str | None


class NewImage(TypedDict, total=False):
    """The keyword arguments of `create_image`."""

    uuid: str | None
    attributes: NewAttributes | None
    properties: dict[str, str] | None
    tags: list[str] | None
    home_zone: str | None
    number: int | None
    locations: Sequence[NewLocation | Location] | None
    listed_in: list[str] | None


class ImageChanges(NewAttributes, total=False):
    """The attributes that an update can set, except for those named `properties.NAME`."""

    tags: list[str]
    listed_in: list[str] | None


class UpdateOptions(TypedDict, total=False):
    """The further keyword arguments of `update_image`."""

    add_locations: Sequence[NewLocation | Location] | None
    remove_locations: list[str] | None
    set_members: dict[str, MemberChange] | None
    remove_members: list[str] | None
    force: bool | None


class ImageQuery(TypedDict, total=False):
    """The keyword arguments of `list_images`. Times are microseconds since 1970, and None leaves a filter out."""

    name: str | None
    owner: str | None
    member: str | None
    member_status: MemberStatus | None
    tag: str | list[str] | None
    home_zone: str | None
    data_zone: str | None
    listed_in: str | None
    status: ImageStatus | None
    visibility: Visibility | None
    container_format: str | None
    disk_format: str | None
    checksum: str | None
    os_hash_algo: str | None
    os_hash_value: str | None
    min_disk: int | None
    min_ram: int | None
    protected: bool | None
    os_hidden: bool | None
    lost: bool | None
    size: int | None
    size_min: int | None
    size_max: int | None
    created_at_min: int | None
    created_at_max: int | None
    updated_at_min: int | None
    updated_at_max: int | None
    sort: str | None
    limit: int | None
    marker: int | None
    consistency: Consistency
    max_staleness: float | None


class CreateOperation(NewImage, total=False):
    op: Required[Literal["create_image"]]
    created_at: int
    key: str


class UpdateOperation(UpdateOptions, total=False):
    op: Required[Literal["update_image"]]
    image: Required[ImageSelector | ImageIds]
    set: ImageChanges | Mapping[str, AttributeValue]
    unset: list[str]
    base_version: int | None
    key: str


class DeleteOperation(TypedDict, total=False):
    op: Required[Literal["delete_image"]]
    image: Required[ImageSelector | ImageIds]
    base_version: int | None
    force: bool
    key: str


class AllocateOperation(TypedDict):
    op: Literal["allocate_ids"]
    count: int
    key: NotRequired[str]


BatchOperation = CreateOperation | UpdateOperation | DeleteOperation | AllocateOperation


class MemberRecord(TypedDict):
    """The share of an imported or offered image with one project."""

    status: MemberStatus
    created_at: int
    updated_at: int
    can_share: NotRequired[bool]


class ImageRecord(NewAttributes, total=False):
    """A whole image that a zone imports from Glance, or offers after the registry has lost it."""

    uuid: Required[str]
    created_at: Required[int]
    updated_at: Required[int]
    tags: list[str]
    properties: dict[str, str]
    locations: Sequence[NewLocation | Location]
    members: dict[str, MemberRecord]


class ImportImageOperation(TypedDict):
    op: Literal["import_image"]
    image: ImageRecord
    mark: str
    replace: NotRequired[bool]
    exported: NotRequired[bool]


class WithdrawImportOperation(TypedDict):
    op: Literal["withdraw_import"]
    uuid: str
    force: NotRequired[bool]


class FinishImportOperation(TypedDict):
    op: Literal["finish_import"]
    uuid: str
    keys: NotRequired[dict[str, str]]


ImportOperation = ImportImageOperation | WithdrawImportOperation | FinishImportOperation


class PendingWrite(TypedDict):
    """A write from a gateway's queue, as an operation of its session."""

    sequence: int
    previous_hash: bytes
    payload: bytes
    ahead: NotRequired[bool]


class OfferedCopy(TypedDict):
    """A zone's copy whose record the registry has lost. The command `OfferCopy` describes the fields."""

    image: ImageRecord
    number: int
    home: str | None
    listed_in: NotRequired[list[str] | None]
    backup_of: NotRequired[BackupOf]
    ownerless: NotRequired[bool]
    replica: NotRequired[Undeleted]
    deleted: NotRequired[bool]
