"""Rows about image data. One without "store" was written before stores had names."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from zonegw.records.images import Image, Location, StoredLocation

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
    `placed_by` is the zone that had put them here; of orphans that is not known. This zone measured `sha512`."""

    placed_by: NotRequired[str]
    sha512: NotRequired[str]
    is_orphan: NotRequired[bool]
    since_us: int
    store: NotRequired[str]
    number: NotRequired[int | None]
    keys: NotRequired[list[str]]


class StagedRow(StoredLocation):
    """Data that wait for their import."""

    since_us: int


class TrashRow(TypedDict):
    """A deleted image whose data are kept until the running clock reaches `due_ms`.

    `delay_ms` is the delay of a last copy, which has not begun. `kept_bytes` count for its project's bound. Until
    `lent_until_us`, its project can boot it.
    """

    image: Image
    locations: list[Location]
    since_us: int
    due_ms: int
    delay_ms: NotRequired[int]
    kept_bytes: NotRequired[int]
    lent_until_us: NotRequired[int]


DeletionStatus = Literal["live", "deleted", "unknown"]


class UnseenRow(TypedDict):
    """An image that a resync did not find; `fate` is the registry's last answer."""

    image: Image
    since_us: int
    fate: DeletionStatus | None


ImportStatus = Literal["pending", "processing", "success", "failure"]
