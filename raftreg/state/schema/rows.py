"""The rows of the replicated state, and the results of queries on them."""

from __future__ import annotations

from typing import Annotated, Literal, NotRequired, TypedDict, final

from raftreg.model.api_schema import (
    Count,
    FencingToken,
    FirstNumber,
    GatewayName,
    Identifier,
    ImageName,
    ImageNumber,
    ImageUuid,
    LastNumber,
    Positive,
    Revision,
    Schema,
    SessionId,
    ShortName,
    ShortText,
    TimeUs,
    Uuid,
    ZoneName,
)
from raftreg.model.images import (
    CoreAttributes,
    ImageFields,
    ImageStatus,
    Location,
    Visibility,
)
from raftreg.model.restrictions import Restriction
from raftreg.state.limits import REVOCABLE_WITH_ACCESS

Fenced = Literal["diverged", "superseded", "retired", "revoked"]
Capability = str | int | bool | None


# -- images -------------------------------------------------------------------------------------------------------


@final
class Attributes(CoreAttributes):
    """All core attributes of an image."""


@final
class Image(ImageFields):
    """All metadata of an image, as the registry stores them."""

    number: ImageNumber
    outlives_import: NotRequired[bool]
    """True if the image remains even when all zones in `imported` withdraw their import."""
    exported: NotRequired[bool]
    """True if the unfinished import began with an export: the home zone had the image before Glance did."""
    lost_with: NotRequired[Identifier]
    """Present if the image's data are lost: the zone that held the last copy until it was retired, or until it dropped
    that prefetched copy.
    """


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
    marks: NotRequired[dict[str, str]]  # of the imports, by zone
    confirmed_at: NotRequired[int]  # when a holder last confirmed


class UnfinishedImport(TypedDict):
    """An image whose import from a zone's Glance is not final yet, with its locations in that zone."""

    uuid: ImageUuid
    number: ImageNumber
    mark: str | None
    """The fingerprint of the Glance record that the zone last imported. It can be null for a deleted image."""
    state: Literal["imported", "changed", "deleted"]
    """Whether the image is still as `imported`, or a user has `changed` or `deleted` it outside Glance."""
    locations: list[Location]
    """The image's copies in this zone, except prefetched ones."""
    exported: NotRequired[bool]
    """True if the zone had the image first, and exported it to Glance; otherwise absent."""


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
    """One entry in an image's history: what was done, and by whom."""

    revision: Annotated[int, Schema("ChangeRevision")]
    time: int
    """When the registry made the change, in microseconds since 1970."""
    act: ActKind
    """What happened to the image. `visibility`, `owner` and `member` are changes of these; `changed` is any other
    update.
    """
    detail: str | None
    """Depends on `act`: the visibility (`created`, `visibility`), the project (`owner`, `shared`, `unshared`), the
    member's status and project (`member`), or the attributes' names (`changed`). Otherwise null.
    """
    user: str | None
    """The ID of the user who acted; null if none was recorded."""
    project: str | None
    """The ID of the project in which the user acted; null if none was recorded."""
    zone: str | None
    """The zone whose gateway sent the write; null if none was recorded."""
    certificate: str | None
    """The role and name in the caller's certificate; null if the write came in a gateway's session."""
    request_id: str | None
    """The ID that identifies the request in logs; null if none was recorded."""
    more: int
    """How many later acts of the same kind and user were only counted, to limit the history's size."""
    until: int | None
    """The time of the last act counted in `more`, in microseconds since 1970; null if `more` is 0."""


class DeletionStatus(TypedDict):
    """The deletion status of one image."""

    fate: Literal["live", "deleted", "unknown"]
    """Whether the image exists (`live`) or was `deleted`. `unknown`: the registry has no record of an image with this
    number and UUID.
    """
    revision: NotRequired[Revision]
    """The revision at which the image was deleted; present only for `deleted`."""
    last_in: NotRequired[list[str]]
    """Zones in which the deleted image is the last copy of its server, and must stay."""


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


class ImageRef(TypedDict, total=False):
    """Names an image by number, by UUID, or by both, which must belong to the same image."""

    number: ImageNumber
    uuid: ImageUuid
    sequence: Positive
    """The sequence number of the session operation that created the image. It is valid only in a session, and without
    `number` and `uuid`.
    """


class ImageIds(TypedDict):
    """The number and the UUID of an image."""

    number: ImageNumber
    uuid: ImageUuid


# -- zones, gateways, sessions, numbers, projects -----------------------------------------------------------------


class ZoneGateway(TypedDict):
    """A gateway's entry in the record of its zone."""

    endpoint: str | None
    """The URL at which other zones' gateways reach this gateway; null if it has registered none, or is revoked or
    retired.
    """
    revoked: NotRequired[bool]
    """True if the gateway has not registered an endpoint since its certificate was revoked."""


class Revocation(TypedDict):
    """The certificate authority's signed statement that the certificates of one role and name are invalid."""

    role: Annotated[str, Schema(enum=list(REVOCABLE_WITH_ACCESS))]
    """The role in the revoked certificates. With a role such as `client:write`, they lose only that access."""
    name: Identifier
    """The holder's name in the revoked certificates."""
    issued_until: TimeUs
    """Certificates issued up to this time, and their renewals, are revoked. The time is in microseconds since 1970."""
    signature: bytes
    """The signature that `raftreg certificate revoke` makes with the certificate authority's key."""


class Retirement(TypedDict):
    """The progress of a zone's retirement."""

    at: TimeUs
    """When the retirement began, in microseconds since 1970."""
    new_home: Identifier
    """The zone that takes over as the home zone of this zone's images."""
    next_number: int | None
    """Images from this number on may still name the zone; null when the retirement is complete. It advances without a
    new version.
    """


class Zone(TypedDict):
    """A registered zone, with its gateways and the state of its lease."""

    zone: ZoneName
    version: Positive
    """A counter that increases with each change of the zone's record, including changes of `live`."""
    endpoint: str | None
    """The URL of the zone's Images API; null if none is registered, or the zone is retired."""
    capabilities: Annotated[dict[str, Capability], Schema("Capabilities")]
    live: Annotated[bool, Schema("ZoneLive")]
    since: Annotated[int, Schema("LiveSince")]
    gateways: dict[str, ZoneGateway]
    """The zone's registered gateways, by name."""
    retired: NotRequired[Retirement]
    """The progress of the zone's retirement. Present only if the zone is retired."""
    restriction: NotRequired[Restriction]
    """The zone's restriction to certain projects. Present only if the zone is restricted, or once was."""
    level: NotRequired[int]
    """The feature level in force when the lease last expired."""


class LostImage(TypedDict):
    """An image that loses, or has lost, its only data through a zone's retirement."""

    number: ImageNumber
    uuid: ImageUuid
    name: ImageName
    owner: str | None
    """The ID of the project that owns the image; null if it has no owner."""
    size: int | None
    """The size of the image's data, in bytes; null until it is known."""


class RetirementReport(TypedDict):
    """How retiring a zone affects one range of images."""

    zone: Zone
    rehomed: Count
    """The number of images in this range that have yet to get the new home zone."""
    copies_removed: Count
    """The number of the zone's locations in this range that have yet to be removed."""
    lost: list[LostImage]
    """The images that lose, or have already lost, their only data through the retirement."""
    next: int | None
    """The `first` of the next part; null at the end."""


class Gateway(TypedDict):
    """The row of a gateway: its current `session`, all its stored `sessions`, and its latest fencing `token`."""

    gateway: str
    zone: str
    session: str | None
    token: int
    sessions: list[str]
    seen_at: NotRequired[int]
    """When it last registered or was revoked, by `Context.age_us`."""
    ended: NotRequired[list[str]]
    """The last sessions that were deleted when it was removed (`raftreg.state.zones.dead_gateways`)."""


class Session(TypedDict):
    """A gateway's session, in which the registry applies each of its writes once and in order."""

    session: SessionId
    gateway: GatewayName
    zone: ZoneName
    token: FencingToken
    last_sequence: Annotated[int, Schema("LastSequence")]
    last_hash: Annotated[bytes, Schema("LastHash")]
    opened_at: TimeUs
    """When the registry created the session, in microseconds since 1970."""
    fenced: Fenced | None
    """Why the session accepts no more operations: it contradicted the gateway's state (`diverged`), a newer one
    `superseded` it, the zone was `retired`, or the certificate was `revoked`. Null while it is usable.
    """
    blocks: list[ImageNumber]
    """The first numbers of the session's live ID blocks."""
    follows: Uuid | None
    """The UUID of the gateway's previous session; null for its first."""
    lacked: Count
    """How many acknowledged operations a restore of the registry lost, so that the gateway had to send them again."""
    # The first operation with a stored result, while there are more than SESSION_WINDOW.
    oldest: NotRequired[int]
    """The sequence number of the oldest operation whose result is still stored. Present only while more than 256
    results are stored.
    """


class Block(TypedDict):
    """An ID block: a range of image numbers. A block without gateway, zone and session holds the numbers that a new
    epoch skipped; gateways can still use those that they got in the previous epoch.
    """

    first: FirstNumber
    last: LastNumber
    gateway: Identifier | None
    """The gateway that was granted the block; null for skipped numbers."""
    zone: Identifier | None
    """The zone of the block's gateway; null for skipped numbers."""
    session: Uuid | None
    """The session that holds or held the block; null for skipped numbers."""
    token: int
    """The fencing token of the block's session; 0 for skipped numbers."""
    sealed: bool
    """Whether the block is closed, so that no new image can use its numbers."""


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
    """A project's usage and quota, over all zones."""

    project: ShortName
    """The project's ID, as in the `owner` of its images."""
    images: Count
    """The number of images that the project owns."""
    bytes: Count
    """The total size of the project's images, in bytes. Each active copy counts, except those that replication rules or
    prefetching have added.
    """
    images_max: Annotated[int | None, Schema("ImageQuota")]
    bytes_max: Annotated[int | None, Schema("ByteQuota")]


class Rule(TypedDict, total=False):
    """A replication rule: which images it covers, and which zones must hold their data. It needs `to_zones`, `copies`
    or both.
    """

    from_zones: Annotated[list[Identifier], Schema(minItems=1, maxItems=100, uniqueItems=True)]
    """The rule covers only images whose present or original home zone is in this list. Default: any zone."""
    projects: Annotated[list[ShortName], Schema(minItems=1, maxItems=100, uniqueItems=True)]
    """The rule covers only images that one of these projects owns. Default: any project."""
    tags: Annotated[list[ShortName], Schema(minItems=1, maxItems=100, uniqueItems=True)]
    """The rule covers only images that have all these tags."""
    properties: dict[str, ShortText]
    """The rule covers only images that have all these property values."""
    to_zones: Annotated[list[Identifier], Schema(minItems=1, maxItems=16, uniqueItems=True)]
    """The zones that must each hold a copy. With `copies`, the zones from which the registry chooses."""
    copies: Annotated[int, Schema(minimum=2, maximum=16)]
    """How many zones must hold the data, including the zone with the original."""
    store: Identifier
    """The data store that takes the copy in each target zone. If it is absent, the zone chooses."""
    keep_s: Annotated[int, Schema("RetentionPeriod")]


class RuleReport(TypedDict):
    """The status of a replication rule: the totals of the images that it covers."""

    rule: Rule
    images: Count
    """The number of images that the rule covers."""
    bytes: Count
    """The total size of the covered images, in bytes."""
    missing: Count
    """The number of covered images that lack a required copy."""
    missing_bytes: Count
    """The total size of the images that lack a required copy, in bytes."""
    oldest_missing_s: float | None
    """The longest time that an image has been waiting for a copy, in seconds; null if none is waiting."""
    without_data: Count
    """The number of snapshots of volume-backed servers that the rule matches. Their data are in Cinder, so copying them
    protects nothing.
    """


class RulesReport(TypedDict):
    """All replication rules, and how far each is fulfilled."""

    rules: dict[str, RuleReport]
    """Each rule with the totals of its images, by rule name."""
    applying: bool
    """Whether the rules are still being applied to existing images, so that the totals may be outdated."""
