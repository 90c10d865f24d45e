"""Records that several parts of the gateway share: rows of its tables, commands to the registry, and its answers.

They are TypedDicts: a row is used as it was decoded, without a conversion. Times are in microseconds since 1970. A key
that is `NotRequired` is absent in some rows, for example in those that an earlier release wrote.

The module is long because these types refer to each other. It has declarations only.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypedDict, final

if TYPE_CHECKING:  # Python has it from 3.13 on
    from typing_extensions import ReadOnly
else:

    class ReadOnly:
        """Lets the form of rows be checked at run time."""

        def __class_getitem__(cls, kind: Any) -> Any:
            return kind


Visibility = Literal["private", "shared", "community", "public"]
MemberStatus = Literal["pending", "accepted", "rejected"]
ImageStatus = Literal["queued", "saving", "uploading", "importing", "active", "deactivated", "killed"]
"""The registry has an image as `queued` while it is `uploading` or `importing` here. It has these two, and `killed`,
only of images that were so in a Glance."""
Position = tuple[int, int]
"""Of the changefeed: epoch and revision."""

# Images.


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


class StoredLocation(Location):
    """A location whose data can be fetched and verified, as all are that a gateway has written."""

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
    """What a client sets of a new image, apart from properties and tags."""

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
    keep_s: int


class Replication(TypedDict):
    """What replication rules want of an image, as far as gateways use it."""

    zones: dict[str, Replica]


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
    # For readers only: the create is in the dead-letter queue; stores of an import.
    parked: NotRequired[bool]
    os_glance_importing_to_stores: NotRequired[str]
    os_glance_failed_import: NotRequired[str]


# Commands, as the write-ahead queue holds them and the registry gets them.


class Actor(TypedDict, total=False):
    """Who caused a command. In changes, `zone`, `gateway` and `admin` are those of the certificate."""

    user: str
    project: str
    zone: str
    gateway: str
    request_id: str | None
    roles: list[str]
    admin: bool


class ImageReference(TypedDict, total=False):
    """Names an image by number, by UUID or by both; or by the session sequence of its create."""

    number: int | None
    uuid: str
    sequence: int | None


class CreateImage(TypedDict):
    op: Literal["create_image"]
    actor: Actor
    uuid: str
    attributes: Attributes
    properties: dict[str, str]
    tags: list[str]
    home_zone: str
    created_at: int
    number: NotRequired[int]
    listed_in: NotRequired[list[str]]


class UpdateImage(TypedDict):
    """`set` and `unset` name attributes, `tags` and `properties.NAME`. With `base_version` the registry refuses the
    command where another client has changed one of them since."""

    op: Literal["update_image"]
    actor: Actor
    image: ImageReference
    set: dict[str, Any]
    unset: list[str]
    add_locations: list[Location]
    remove_locations: list[str]
    set_members: NotRequired[dict[str, MemberChange]]
    remove_members: NotRequired[list[str]]
    base_version: NotRequired[int]
    late_hashes: NotRequired[bool]


class DeleteImage(TypedDict):
    op: Literal["delete_image"]
    actor: Actor
    image: ImageReference


Command = CreateImage | UpdateImage | DeleteImage

# Overlay: pending writes of this zone, laid over the catalogue's image.

PatchState = Literal["pending", "parked", "acked"]


class _Patch(TypedDict):
    position: int
    state: PatchState
    time: int
    # Of a folded patch, which stands for some `updates` from `first` to `position`.
    first: NotRequired[int]
    updates: NotRequired[int]
    # Of the ack.
    revision: NotRequired[int]


class CreatePatch(_Patch):
    kind: Literal["create"]
    image: Image


class Writers(TypedDict):
    """For each name that a folded patch touches, the position of the update that wrote it last."""

    attributes: dict[str, int]
    locations: dict[str, int]
    members: dict[str, int]


class UpdatePatch(_Patch):
    kind: Literal["update"]
    set: dict[str, Any]
    unset: list[str]
    add_locations: list[Location]
    remove_locations: list[str]
    set_members: NotRequired[dict[str, MemberChange]]
    remove_members: NotRequired[list[str]]
    # Of a folded patch.
    fresh_members: NotRequired[list[str]]
    writers: NotRequired[Writers]


class DeletePatch(_Patch):
    kind: Literal["delete"]


Patch = CreatePatch | UpdatePatch | DeletePatch


class OverlayRow(TypedDict):
    """`base` is the image as the last ack returned it, `acked` the highest revision of an ack. `own_versions` are the
    image's versions that acks of this zone made, `own_before` those of earlier epochs. `own_run` is the start and the
    end (exclusive) of a range of such versions, which are older than `own_versions`."""

    base: Image | None
    acked: int
    deleted: bool
    patches: list[Patch]
    own_versions: list[int]
    own_before: list[int]
    own_run: NotRequired[list[int]]


# Write-ahead queue.


class PendingWriteRow(TypedDict):
    """Stored form of a `PendingWrite`."""

    position: int
    uuid: str
    command: Command
    enqueued_us: int
    create_position: int | None
    sequence: int | None
    payload: bytes | None
    previous_hash: bytes | None
    epoch: NotRequired[int]
    reoffered: NotRequired[bool]


class Refusal(TypedDict):
    """Why the registry refused a command; what is not required depends on `code`."""

    code: str
    message: str
    number: NotRequired[int | None]
    uuid: NotRequired[str | None]
    version: NotRequired[int]
    revision: NotRequired[int]
    attributes: NotRequired[list[str]]
    home_zone: NotRequired[str]
    image: NotRequired[Image]
    # Of a lost session.
    session: NotRequired[str]
    # The version of the image when the write was parked.
    seen: NotRequired[int]


class ParkedRow(TypedDict):
    """A write in the dead-letter queue. `behind` is the position of the parked write that it depends on, `session` the
    one in which the registry refused it."""

    write: PendingWriteRow
    reason: Refusal
    behind: int | None
    parked_us: int
    session: NotRequired[str | None]


class Ack(TypedDict):
    """What is retained of the registry's answer to a command that it applied."""

    number: int | None
    version: int | None
    revision: int | None


class RetainedOperation(TypedDict):
    """A session operation on which the registry has decided."""

    session: str
    ordinal: int
    sequence: int


class RetainedRow(RetainedOperation):
    """Such an operation with its write; `result` and `write` are None if the registry refused it."""

    hash: bytes
    acked_us: int
    result: Ack | None
    write: PendingWriteRow | None


# Session with the registry.


class IdBlock(TypedDict):
    """Image numbers that the registry granted; `next` is the first free one. From a `sealed` block, which names the
    reason, no number is taken."""

    first: int
    last: int
    next: int
    token: int
    sealed: str | None


class BlockGrant(TypedDict):
    first: int
    last: int
    token: int


class Handshake(TypedDict):
    gateway: str
    zone: str
    session: str
    highest_sequence: int
    acked_sequence: int
    acked_hash: bytes
    epoch: int
    epoch_began: int
    highest_number: int


class EarlierSession(TypedDict):
    session: str
    last_sequence: int


class HandshakeAnswer(TypedDict):
    """How much of the session the registry has; `follows` is the gateway's session before this one."""

    last_sequence: int
    last_hash: bytes
    token: int
    diverged: bool
    follows: EarlierSession | None
    epoch: int
    epoch_revision: int
    epoch_began: int
    revision: int
    window: NotRequired[int]


class SessionOperation(TypedDict):
    """A queued write as it is sent; `payload` is the packed command. `ahead`: earlier batches are unanswered."""

    sequence: int | None
    previous_hash: bytes | None
    payload: bytes | None
    ahead: NotRequired[bool]


class Applied(TypedDict):
    """The registry's answer to a command that it applied; `image` is None if the image was deleted since."""

    number: int | None
    uuid: str
    revision: int
    version: NotRequired[int]
    image: NotRequired[Image | None]


@final
class Succeeded(TypedDict):
    ok: Applied


@final
class Refused(TypedDict):
    error: Refusal


class OperationOutcome(TypedDict):
    result: Succeeded | Refused


@final
class OperationTaken(TypedDict):
    ok: OperationOutcome


OperationResult = OperationTaken | Refused
"""`Refused` is a refusal of the session, `OperationTaken` has the result of the command."""


class SessionLoss(TypedDict):
    session: str
    ordinal: int
    reason: str
    at_us: int
    parked: int
    ids_given_up: int


class Reoffer(TypedDict):
    """Writes that a restored registry lacked and got again; `missing` ones were no longer retained."""

    epoch: int
    session: str
    writes: int
    missing: int
    at_us: int


# Changefeed.


class BootstrapChunk(TypedDict):
    images: list[Image]
    start: Position
    total: NotRequired[int]  # of all images; 0 with a filter, and from a registry without bulk reads


class ImageChange(TypedDict):
    """A change of an image; `deleted` stands in place of `image` for a tombstone."""

    type: Literal["change"]
    kind: Literal["image"]
    position: Position
    number: int
    uuid: str
    version: int
    revision: int
    time: NotRequired[int]
    changed: list[str]
    image: NotRequired[Image]
    deleted: NotRequired[Literal[True]]
    # With `deleted`: its import was undone, and it has no tombstone.
    withdrawn: NotRequired[Literal[True]]
    actor: NotRequired[Actor]


class Metadef(TypedDict):
    """A namespace of metadata definitions. `definition` has the fields of the Images API that clients set; those that
    are missing have no value."""

    namespace: str
    revision: int
    created_at: int
    updated_at: int
    definition: dict[str, Any]


class MetadefChange(TypedDict):
    """`metadef` is None for a namespace that was deleted."""

    type: Literal["change"]
    kind: Literal["metadef"]
    position: Position
    namespace: str
    metadef: Metadef | None


class OtherChange(TypedDict):
    type: Literal["change"]
    kind: Literal["zone", "block", "session", "epoch", "level", "project"]
    position: Position


class ImageGone(TypedDict):
    """The image is no longer in the tenant set."""

    type: Literal["gone"]
    position: Position
    uuid: str


class FeedHeartbeat(TypedDict):
    type: Literal["heartbeat"]
    position: Position


class ImageFilled(TypedDict):
    """An image that is new with a wider tenant set."""

    type: Literal["image"]
    position: Position
    image: Image


class Filled(TypedDict):
    """All images that are new with a wider tenant set were sent."""

    type: Literal["filled"]
    position: Position


class OwnRun(TypedDict):
    """In place of the `count` changes up to `position`, which this gateway has made."""

    type: Literal["own"]
    position: Position
    count: int


FeedMessage = ImageChange | OwnRun | MetadefChange | OtherChange | ImageGone | FeedHeartbeat | ImageFilled | Filled

# Image data. A row without "store" was written before stores had names.

# Of a data key: well below what LMDB and the registry accept.
KEY_MAX_BYTES = 170


UploadRow = TypedDict(
    "UploadRow",
    {
        "uuid": str, "store": NotRequired[str], "zone": NotRequired[str], "from": NotRequired[str],
        "since_us": NotRequired[int], "holder": NotRequired[str], "project": NotRequired[str | None],
        "is_staged": NotRequired[bool], "is_copy": NotRequired[bool],
    },
)  # fmt: skip
"""Data that are being written: to a store of this zone, maybe by the gateway of the zone `from`, or to another zone.
`holder` is the process that writes them, `project` the owner of their image."""


class OwnerRow(TypedDict):
    """The image that data of this zone belong to, the digest of the data, and the images that had them before."""

    uuid: str
    sha512: str | None
    before: NotRequired[list[str]]


class DataOwner(TypedDict):
    """The image that has certain data in this zone, as the registry says. `placed_by` is the zone that put them into
    another one."""

    number: int
    uuid: str
    zone: str | None
    placed_by: str | None


class GarbageRow(TypedDict):
    """Data of this zone to remove. Once all `keys` of a deleted image are gone, the registry is told its `number`.
    `placed_by` is the zone that had put them here; of orphans that is not known. This zone measured `sha512`."""

    placed_by: NotRequired[str]
    sha512: NotRequired[str]
    is_orphan: NotRequired[bool]
    since_us: int
    store: NotRequired[str]
    number: NotRequired[int | None]
    keys: NotRequired[list[str]]


class RemoteGarbageRow(TypedDict):
    """Data to remove that this zone had put into another one."""

    zone: str


RemoteUploadRow = TypedDict("RemoteUploadRow", {"uuid": str, "from": str, "store": NotRequired[str], "since_us": int})
"""Data that the gateway of zone `from` has put here, until an image has them."""


class StagedRow(StoredLocation):
    """Data that wait for their import."""

    since_us: int


class TrashRow(TypedDict):
    """A deleted image whose data are kept until the running clock reaches `due_ms`."""

    image: Image
    locations: list[Location]
    since_us: int
    due_ms: int


DeletionStatus = Literal["live", "deleted", "unknown"]


class DeletionAnswer(TypedDict):
    """What the registry knows of an image."""

    fate: DeletionStatus


class UnseenRow(TypedDict):
    """An image that a resync did not find; `fate` is the registry's last answer."""

    image: Image
    since_us: int
    fate: DeletionStatus | None


class UndeletedRow(TypedDict):
    """The image that data of a deleted one belong to now."""

    uuid: str


ImportStatus = Literal["pending", "processing", "success", "failure"]


# Identity.


class AccessRule(TypedDict):
    """A request that an application credential may make. `path` may have `*`, `**` and {names}."""

    service: str
    method: str
    path: str


class SeenToken(TypedDict):
    """What Keystone said about a token, and when. `project` is None for a token of a domain or of the system;
    `access_rules` is None without restrictions."""

    user: str
    project: str | None
    roles: list[str]
    expires_at: int
    confirmed_at: int
    access_rules: list[AccessRule] | None
    # Earlier releases don't store these.
    user_domain_id: NotRequired[str | None]
    project_domain_id: NotRequired[str | None]
    is_admin_project: NotRequired[bool]
