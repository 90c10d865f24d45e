"""The binary format (version 1) of packs and manifests, as docs/design/deduplication.md specifies it.

Both are *containers*, which consist of payloads, an index and a trailer. A pack's payloads are chunks of image data. A
manifest's payloads are *pages*, which list the image's runs of chunks.
"""

import os
import re
import struct
from array import array
from collections.abc import Iterator
from functools import cached_property
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import NamedTuple

import msgspec
import zstandard
from blake3 import blake3

from zonegw.blobs.dedup.chunks import Damaged, Entry
from zonegw.errors import DataUnavailable

FORMAT = 1
GENERATIONS = 16
KEY_BYTES = 16
_MAGIC = b"zonegwdd"
# An index row: the chunk's digest, its size, and the size of its stored payload.
ROW = struct.Struct("<32sII")
# A run in a manifest's page: pack ID, first slot, number of slots, and bytes of the image.
RUN = struct.Struct("<24sHHI")
# The placeholder pack ID of a run of zeros.
HOLE = bytes(24)
_COUNTS = struct.Struct("<II")
TRAILER_BYTES = _COUNTS.size + 32 + len(_MAGIC)
_INDEX_MAX_BYTES = 64 << 20

Slots = int
"""A bit set of slots, which are the positions of chunks in one pack."""


class Run(NamedTuple):
    """Chunks that follow each other both in an image and in a pack."""

    pack: bytes
    first: int
    slots: int
    size: int


class Span(NamedTuple):
    """The digests and sizes of consecutive chunks in a pack, from slot `first`. With the pack ID HOLE, they are
    zeros.
    """

    pack: bytes
    first: int
    digests: tuple[bytes, ...]
    sizes: tuple[int, ...]

    @classmethod
    def of(cls, pack: bytes, first: int, rows: bytes) -> "Span":
        """Build a span from the packed `rows` of a pack's index, which start at slot `first`."""
        digests, sizes, _ = zip(*ROW.iter_unpack(rows), strict=True) if rows else ((), (), ())
        return cls(pack, first, digests, sizes)

    def part(self, start: int, end: int | None = None) -> "Span":
        return Span(self.pack, self.first + start, self.digests[start:end], self.sizes[start:end])

    @property
    def slots(self) -> range:
        return range(self.first, self.first + len(self.sizes))


class Description(msgspec.Struct, omit_defaults=True):
    """The metadata that a pack or manifest stores about itself. The fields from `ends` on apply only to manifests."""

    id: str
    zone: str
    store: str
    payloads_blake3: str = ""
    ends: list[int] = []
    sha512: str = ""
    chunks_blake3: str = ""
    image: str = ""
    name: str | None = None
    owner: str | None = None
    server: str | None = None
    created_us: int | None = None

    def for_pack(self, pack: bytes) -> "Description":
        return Description(pack.hex(), self.zone, self.store)

    @property
    def size(self) -> int:
        return self.ends[-1] if self.ends else 0


class Index:
    """The parsed index of a pack or manifest: its metadata, and the digest, size and offset of each chunk."""

    def __init__(self, tail: bytes) -> None:
        """Parse and verify `tail`, which is the index and trailer at the end of a pack or manifest.

        Raises Damaged, or DataUnavailable for an unsupported format version.
        """
        checked = len(tail) - TRAILER_BYTES + _COUNTS.size
        if blake3(tail[:checked]).digest() != tail[checked : checked + 32]:
            raise Damaged("the index of a pack or manifest doesn't match its recorded digest")
        length, number = _COUNTS.unpack_from(tail, checked - _COUNTS.size)
        if number != FORMAT:
            raise DataUnavailable(f"deduplicated data have format {number}, and this release reads {FORMAT}: upgrade")
        line, _, self.rows = zstandard.decompress(tail[:length]).partition(b"\n")
        self.description = msgspec.json.decode(line, type=Description)
        self.offsets = array("Q", accumulate(map(itemgetter(2), ROW.iter_unpack(self.rows)), initial=0))

    def __len__(self) -> int:
        return len(self.offsets) - 1

    @cached_property
    def filled(self) -> Slots:
        """The bit set of the slots that hold a chunk's data. A partly repaired pack lacks some that are in use."""
        return sum(1 << slot for slot, (start, end) in enumerate(pairwise(self.offsets)) if start < end)

    @cached_property
    def listed(self) -> Slots:
        """The bit set of the slots for which the index lists a chunk's digest, with or without its data."""
        return sum(1 << slot for slot, (_, size, _) in enumerate(ROW.iter_unpack(self.rows)) if size)

    @property
    def lost(self) -> Slots:
        """The bit set of the slots whose chunk is lost: the index lists its digest, but the pack lacks its data."""
        return self.listed & ~self.filled

    def entry(self, slot: int) -> Entry:
        digest, size, _ = ROW.unpack_from(self.rows, slot * ROW.size)
        return Entry(digest, size)

    def rows_of(self, first: int, count: int) -> bytes:
        return self.rows[first * ROW.size : (first + count) * ROW.size]

    def stored_bytes(self, slot: int) -> int:
        """Return the stored (compressed) size of the chunk in `slot`, or 0 if the slot has no data."""
        return self.offsets[slot + 1] - self.offsets[slot] if slot + 1 < len(self.offsets) else 0


def tail_bytes(last: bytes, size: int) -> int:
    """Return the size of index plus trailer, given the `last` bytes of a pack or manifest of `size` bytes.

    Raises Damaged if they hold no valid trailer.
    """
    if len(last) >= TRAILER_BYTES and last.endswith(_MAGIC):
        length: int = _COUNTS.unpack_from(last, len(last) - TRAILER_BYTES)[0]
        if length <= min(_INDEX_MAX_BYTES, size - TRAILER_BYTES):
            return length + TRAILER_BYTES
    raise Damaged("a pack or manifest has no valid trailer")


def tail_of(description: Description, rows: bytes) -> bytes:
    """Encode the index and trailer that end a pack or manifest."""
    index = zstandard.compress(msgspec.json.encode(description) + b"\n" + rows, 1)
    checked = index + _COUNTS.pack(len(index), FORMAT)
    return checked + blake3(checked).digest() + _MAGIC


def runs_in(page: bytes) -> Iterator[Run]:
    return map(Run._make, RUN.iter_unpack(page))


def consecutive(first: int, count: int) -> Slots:
    return ((1 << count) - 1) << first


def used_by(page: bytes) -> dict[bytes, Slots]:
    """Return the chunk slots that a page of a manifest refers to, as a bit set for each pack ID."""
    used: dict[bytes, Slots] = {}
    for pack, first, slots, _ in RUN.iter_unpack(page):
        used[pack] = used.get(pack, 0) | consecutive(first, slots)
    used.pop(HOLE, None)
    return used


def unite(total: dict[bytes, Slots], used: dict[bytes, Slots]) -> None:
    for pack, slots in used.items():
        total[pack] = total.get(pack, 0) | slots


def slot_ranges(slots: Slots) -> list[tuple[int, int]]:
    """Return the ranges of consecutive set bits in `slots`, as (first, end) pairs with an exclusive end."""
    return [match.span() for match in re.finditer("1+", f"{slots:b}"[::-1])]


def slot_numbers(slots: Slots) -> list[int]:
    return [slot for slot, bit in enumerate(reversed(f"{slots:b}")) if bit == "1"]


# A manifest's ID is the 16 bytes of its key. A pack's ID is the key of its upload, followed by 8 random bytes.


def new_pack(key: str) -> bytes:
    return bytes.fromhex(key) + os.urandom(8)


def upload_of(container: bytes) -> bytes:
    """Return the data key, as bytes, of the upload that wrote the pack or manifest with this ID."""
    return container[:KEY_BYTES]


def is_pack(container: bytes) -> bool:
    return len(container) == len(HOLE)


def names_of(container: bytes) -> list[str]:
    """Return the possible object names for an ID: one for a manifest, and for a pack one per version (generation),
    oldest first.
    """
    if is_pack(container):
        return [f"{container.hex()}.{generation:x}.pack" for generation in range(GENERATIONS)]
    return [f"{container.hex()}.manifest"]


def id_of(name: str) -> bytes:
    return bytes.fromhex(name.partition(".")[0])


def described(container: bytes) -> str:
    return f"{'pack' if is_pack(container) else 'manifest'} {container.hex()}"
