"""Rows of the ledger, which tracks the zone's image data. A row without "store" was written before stores had names."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

import msgspec

from raftreg.model import copies
from raftreg.model.images import (
    Location,
    StoredLocation,
)
from zonegw.records.images import Image

# The longest data key: well below what LMDB and the registry accept.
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
"""The ledger row of data that are being written, to a store of this zone or to another `zone`.

`from` is the other zone whose gateway sends them, if any. `holder` is the process that writes them, `project` the owner
of their image, and `epoch` the catalogue's epoch.
"""


class OwnerRow(TypedDict):
    """The ledger row that links a data key to its image and its SHA-512. `before` lists the data's former images."""

    uuid: str
    sha512: str | None
    before: NotRequired[list[str]]


class GarbageRow(TypedDict):
    """The ledger row of data that wait for garbage collection.

    Once all `keys` of a deleted image are gone, the zone confirms their removal to the registry, by the image's
    `number`. `placed_by` is the other zone that wrote the data here, if any; for orphans that is unknown. `sha512` is
    their hash as this zone computed it. `image` is the UUID of their image, and `epoch` the epoch in which an
    interrupted transfer began. `ground` is the reason that is logged with the removal.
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


class FarGarbageRow(TypedDict):
    """The ledger row of data that this zone has uploaded to another `zone`, and must delete there."""

    zone: str


RemoteUploadRow = TypedDict(
    "RemoteUploadRow",
    {
        "uuid": str,
        "from": str,
        "store": NotRequired[str],
        "since_us": NotRequired[int],
        "size": NotRequired[int],
        "number": NotRequired[int | None],
        "gone_us": NotRequired[int | None],
        "epoch": NotRequired[int | None],
    },
)
"""The ledger row of data that the zone `from` has uploaded here. `size` is 0 if the upload was interrupted.

`number` is the image to which the data belonged in `epoch`. `gone_us` is when this zone learnt that the image was
deleted or had lost this location.
"""


class StagedRow(StoredLocation):
    """The ledger row of staged data, which wait for their import."""

    since_us: int


Standing = Literal["undecided", "successor_missing", "spare", copies.Standing]
"""The status of a copy, from which the zone decides whether it may delete the data.

- `undecided`: the registry has not been queried yet.
- `successor_missing`: the registry relies on a newer copy that the data store lacks.
- `spare`: the copy was prefetched, and a permanent copy exists.

The other values are the registry's (`raftreg.model.copies.Standing`).
"""


class CopyStanding(TypedDict):
    """The registry's response on whether a copy is still needed (`raftreg.state.schema.CopyStanding`), with its
    epoch.
    """

    standing: Standing
    number: int | None
    keys: list[str]
    successors: list[list[list[Location]]]
    is_missing: NotRequired[bool]
    epoch: NotRequired[int]


class TrashRow(TypedDict):
    """The ledger row of a deleted image in the trash. Its data stay at least until `RunningClock` reaches `due_ms`,
    unless they are purged early, as by an operator or when a prefetched copy is evicted.

    While its status, `standing`, forbids deleting the copy, the retention period is suspended, and `delay_ms` is the
    remainder. `kept_bytes` count towards its project's limit on retained copies. Until `lent_until_us`, the project has
    temporary access to boot it, but no longer than until `RunningClock` reaches `lent_until_ms`.

    A backup without a copy may give up its space from `evictable_ms` on (`zonegw.blobs.uncopied_backups`).
    """

    image: Image
    locations: list[Location]
    since_us: int
    due_ms: int
    standing: NotRequired[Standing]
    delay_ms: NotRequired[int]
    kept_bytes: NotRequired[int]
    evictable_ms: NotRequired[int]
    lent_until_us: NotRequired[int]
    lent_until_ms: NotRequired[int]


DeletionStatus = Literal["live", "deleted", "unknown"]


class UnseenRow(TypedDict):
    """The row of an image that a resync did not find in the registry; `fate` is its last known deletion status.

    A row with `registered` belongs to an unregistered copy (`zonegw.blobs.ledger.unregistered`).
    """

    image: Image
    since_us: int
    fate: DeletionStatus | None
    registered: NotRequired[Image | None]
    listed: NotRequired[dict[str, int]]
    """The data keys that the registry has listed for an image outside the catalogue, each with the epoch of that."""


ImportStatus = Literal["pending", "processing", "success", "failure"]


class PrefetchedRow(TypedDict):
    """This zone's record of its prefetched copy of an image.

    `location` is None after the copy was removed. `registered` is the location that the registry lists for the copy.
    """

    location: Location | None
    registered: Location | None
    created_at: int


class UploadAttempt(msgspec.Struct, frozen=True):
    """The facts about an upload that are needed to recognize a truncated retry of it.

    A later upload must have at least `size` bytes, or else its first `head_bytes` must have the digest `head`. If
    neither is recorded, no retry passes. `key` is the data key of the recorded upload.

    `is_doubtful` means that the zone may have missed a still earlier attempt, so the recorded one may be truncated too.
    """

    key: str
    size: int | None = None
    head_bytes: int = 0
    head: str = ""
    is_doubtful: bool = False


class ScrubPosition(TypedDict):
    """The saved progress of a scrub pass, and the results of earlier passes.

    - `after`: the last key that was checked, or a marker for a later stage of the pass; None between two passes.
    - `packs_us`: by store, the start time of the last pass that read all its packs.
    - `verified_us`: by store, the start time of the last pass that read all its data.
    - `gapless`: the stores in which the current pass has skipped nothing so far. Each value is the pass's `began_us`,
      and one of another pass doesn't count.
    - `knows_keys`: at the pass's start, the database had caught up with the registry (at a follower: had a catalogue).
    - `read_bytes`: the bytes that the current pass has read.
    """

    began_us: int
    ended_us: int | None
    after: str | None
    packs_us: NotRequired[dict[str, int]]
    verified_us: NotRequired[dict[str, int]]
    gapless: NotRequired[dict[str, int]]
    knows_keys: NotRequired[bool]
    read_bytes: NotRequired[int]


StoreAddress = list[str]
"""A data store's address: its kind (such as "bucket"), its name, and the other settings that select it, such as the
endpoint or additional directories.
"""
StoreAddresses = dict[str, StoreAddress]
"""The addresses of data stores, by store name."""
