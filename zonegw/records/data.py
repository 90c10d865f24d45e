"""Rows about image data. One without "store" was written before stores had names."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from zonegw.records.images import Image, Location, StoredLocation

# Of a data key: well below what LMDB and the registry accept.
KEY_MAX_BYTES = 170


UploadRow = TypedDict(
    "UploadRow",
    {
        "uuid": str,
        "store": NotRequired[str],
        "zone": NotRequired[str],
        "from": NotRequired[str],
        "since_us": NotRequired[int],
        "holder": NotRequired[str],
        "project": NotRequired[str | None],
        "is_staged": NotRequired[bool],
        "is_copy": NotRequired[bool],
        "is_prefetched": NotRequired[bool],
        "epoch": NotRequired[int],
    },
)
"""Data that are being written: to a store of this zone, maybe by the gateway of the zone `from`, or to another zone.
`holder` is the process that writes them, `project` the owner of their image, `epoch` that of the catalogue."""


class OwnerRow(TypedDict):
    """The image that data of this zone belong to, the digest of the data, and the images that had them before."""

    uuid: str
    sha512: str | None
    before: NotRequired[list[str]]


class Place(TypedDict):
    """Where a data store keeps its objects; an empty ID is an unknown one. `is_used`: its zone still has the store."""

    ids: list[str]
    is_used: bool


class DataOwner(TypedDict):
    """The image that has certain data in this zone, as the registry says. `placed_by` is the zone that put them into
    another one."""

    number: int
    uuid: str
    zone: str | None
    placed_by: str | None


class GarbageRow(TypedDict):
    """Data of this zone to remove. Once all `keys` of a deleted image are gone, the registry is told its `number`.
    `placed_by` is the zone that had put them here; of orphans that is not known. This zone measured `sha512`.

    `image` is the UUID of the image that they were for. `epoch` is that in which an interrupted transfer had begun.
    `ground` is logged with the removal.
    """

    image: NotRequired[str]
    epoch: NotRequired[int]
    ground: NotRequired[str]
    placed_by: NotRequired[str]
    sha512: NotRequired[str]
    is_orphan: NotRequired[bool]
    is_spare: NotRequired[bool]
    since_us: int
    store: NotRequired[str]
    number: NotRequired[int | None]
    keys: NotRequired[list[str]]


class StagedRow(StoredLocation):
    """Data that wait for their import."""

    since_us: int


Standing = Literal[
    "undecided",
    "successor_missing",
    "spare",
    "unknown",
    "live",
    "last",
    "unrecorded",
    "superseded",
    "given_up",
    "unneeded",
    "deleted",
]
"""What is known of a copy. `undecided`: the registry has not been asked. `successor_missing`: the registry counts on a
newer copy that the store lacks. `spare`: it was prefetched, and a permanent copy exists.
The others are the registry's (`raftreg.state.schema.Standing`)."""


class CopyRef(TypedDict):
    """Names the image of a copy to the registry."""

    uuid: str
    number: NotRequired[int]
    created_at: NotRequired[int]
    backup_of: NotRequired[dict[str, str | None]]


class CopyStanding(TypedDict):
    """The registry's answer about a copy (`raftreg.state.schema.CopyStanding`), and its epoch."""

    standing: Standing
    number: int | None
    keys: list[str]
    successors: list[list[list[Location]]]
    is_missing: NotRequired[bool]
    epoch: NotRequired[int]


class TrashRow(TypedDict):
    """A deleted image whose data are kept until the running clock reaches `due_ms`.

    While its `standing` retains it, the delay is suspended, and `delay_ms` is what remains. `kept_bytes` count for its
    project's bound. Until `lent_until_us`, its project can boot it.
    """

    image: Image
    locations: list[Location]
    since_us: int
    due_ms: int
    standing: NotRequired[Standing]
    delay_ms: NotRequired[int]
    kept_bytes: NotRequired[int]
    lent_until_us: NotRequired[int]
    is_overdue: NotRequired[bool]  # the delay is over, and `due_ms` is only the next review


DeletionStatus = Literal["live", "deleted", "unknown"]


class UnseenRow(TypedDict):
    """An image that a resync did not find; `fate` is the registry's last answer. A row with `registered` is that of
    an unregistered copy (`zonegw.blobs.ledger.unregistered`)."""

    image: Image
    since_us: int
    fate: DeletionStatus | None
    registered: NotRequired[Image | None]


ImportStatus = Literal["pending", "processing", "success", "failure"]
