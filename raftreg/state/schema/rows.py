"""The rows of the replicated state, and the results of queries on them."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict, final

from raftreg.model.images import (
    CoreAttributes,
    ImageFields,
    ImageStatus,
    Location,
    Visibility,
)
from raftreg.model.restrictions import Restriction

Fenced = Literal["diverged", "superseded", "retired", "revoked"]
Capability = str | int | bool | None


# -- images -------------------------------------------------------------------------------------------------------


@final
class Attributes(CoreAttributes):
    """All core attributes of an image."""


@final
class Image(ImageFields):
    """An image as the registry stores it and returns it to clients."""

    number: int
    outlives_import: NotRequired[bool]
    """Whether the image stays if its unfinished imports from Glance are withdrawn, because a zone has it for good."""
    exported: NotRequired[bool]
    """Whether the image's unfinished import began with an export to Glance, so that its home zone had it first."""
    lost_with: NotRequired[str]
    """The zone that held the image's only data until it was retired, or dropped its prefetched copy. Absent unless the
    data are lost.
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


class ImageRef(TypedDict, total=False):
    """A reference to an image by `number`, `uuid` or both.

    In a gateway session it may instead be the `sequence` number of the operation that created the image.
    """

    number: int
    uuid: str
    sequence: int


# -- zones, gateways, sessions, numbers, projects -----------------------------------------------------------------


class ZoneGateway(TypedDict):
    """A gateway's entry in the row of its zone. `revoked` means that it has not registered an endpoint since its
    certificate was revoked.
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
    """The progress of a zone's retirement.

    Images from `next_number` on may still have the zone as their home or in a location; if it is None, no image does.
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
    restriction: NotRequired[Restriction]
    level: NotRequired[int]
    """The feature level in force when the zone's lease last expired, from level 7 on. Its gateways support that
    level.
    """


class LostImage(TypedDict):
    """An image that loses, or has lost, its only data through a zone's retirement."""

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
    """A project's usage and quota; a quota of None is unlimited.

    `bytes` counts an image's size for each active copy, except for additional copies from replication rules and
    prefetching.
    """

    project: str
    images: int
    bytes: int
    images_max: int | None
    bytes_max: int | None


class Rule(TypedDict, total=False):
    """A replication rule, which selects images and names the zones that must hold their data.

    It covers the images of any of `from_zones` and `projects` that have all `tags` and `properties`. They are copied to
    all `to_zones`. With `copies`, they are instead copied until this many zones hold them, and `to_zones`, if given,
    limits the choice.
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
    """The status of all replication rules. `applying` means that the rules are still being applied to existing images,
    so the totals may be outdated.
    """

    rules: dict[str, RuleReport]
    applying: bool
