"""Format 1 of packs and manifests, as docs/design/deduplication.md specifies it.

Both are containers: payloads, an index, a trailer. The chunks of a manifest are its pages, which list runs.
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
# Digest, size, and size of the payload.
ROW = struct.Struct("<32sII")
# Pack, first slot, slots, and bytes of the image.
RUN = struct.Struct("<24sHHI")
# In place of a pack.
HOLE = bytes(24)
_COUNTS = struct.Struct("<II")
TRAILER_BYTES = _COUNTS.size + 32 + len(_MAGIC)
_INDEX_MAX_BYTES = 64 << 20

Slots = int
"""A set of slots of one pack, one bit for each."""


class Run(NamedTuple):
    """Chunks that follow each other both in an image and in a pack."""

    pack: bytes
    first: int
    slots: int
    size: int


class Span(NamedTuple):
    """Chunks in consecutive slots of a pack, or a hole in pieces."""

    pack: bytes
    first: int
    digests: tuple[bytes, ...]
    sizes: tuple[int, ...]

    @classmethod
    def of(cls, pack: bytes, first: int, rows: bytes) -> "Span":
        """From rows of the pack's index."""
        digests, sizes, _ = zip(*ROW.iter_unpack(rows), strict=True) if rows else ((), (), ())
        return cls(pack, first, digests, sizes)

    def part(self, start: int, end: int | None = None) -> "Span":
        return Span(self.pack, self.first + start, self.digests[start:end], self.sizes[start:end])

    @property
    def slots(self) -> range:
        return range(self.first, self.first + len(self.sizes))


class Description(msgspec.Struct, omit_defaults=True):
    """What a container says about itself. `ends` and what follows are those of manifests."""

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
    """The description of a container, and a row for each of its slots."""

    def __init__(self, tail: bytes) -> None:
        """`tail` has the last `tail_bytes` of the container. Raises Damaged, and DataUnavailable for a later format."""
        checked = len(tail) - TRAILER_BYTES + _COUNTS.size
        if blake3(tail[:checked]).digest() != tail[checked : checked + 32]:
            raise Damaged("an index has another digest than recorded")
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
        """The slots that have a chunk. A pack that is healed in part lacks some that are live."""
        return sum(1 << slot for slot, (start, end) in enumerate(pairwise(self.offsets)) if start < end)

    @cached_property
    def listed(self) -> Slots:
        """The slots that have a digest."""
        return sum(1 << slot for slot, (_, size, _) in enumerate(ROW.iter_unpack(self.rows)) if size)

    @property
    def lost(self) -> Slots:
        """The slots that have a digest but no chunk."""
        return self.listed & ~self.filled

    def entry(self, slot: int) -> Entry:
        digest, size, _ = ROW.unpack_from(self.rows, slot * ROW.size)
        return Entry(digest, size)

    def rows_of(self, first: int, count: int) -> bytes:
        return self.rows[first * ROW.size : (first + count) * ROW.size]

    def stored_bytes(self, slot: int) -> int:
        """0 for a slot without a chunk."""
        return self.offsets[slot + 1] - self.offsets[slot] if slot + 1 < len(self.offsets) else 0


def tail_bytes(last: bytes, size: int) -> int:
    """The size of index and trailer, from the `last` bytes of a container of `size` bytes. Raises Damaged."""
    if len(last) >= TRAILER_BYTES and last.endswith(_MAGIC):
        length: int = _COUNTS.unpack_from(last, len(last) - TRAILER_BYTES)[0]
        if length <= min(_INDEX_MAX_BYTES, size - TRAILER_BYTES):
            return length + TRAILER_BYTES
    raise Damaged("a trailer is missing")


def tail_of(description: Description, rows: bytes) -> bytes:
    """Index and trailer."""
    index = zstandard.compress(msgspec.json.encode(description) + b"\n" + rows, 1)
    checked = index + _COUNTS.pack(len(index), FORMAT)
    return checked + blake3(checked).digest() + _MAGIC


def runs_in(page: bytes) -> Iterator[Run]:
    return map(Run._make, RUN.iter_unpack(page))


def consecutive(first: int, count: int) -> Slots:
    return ((1 << count) - 1) << first


def used_by(page: bytes) -> dict[bytes, Slots]:
    """The slots that a page refers to, by pack."""
    used: dict[bytes, Slots] = {}
    for pack, first, slots, _ in RUN.iter_unpack(page):
        used[pack] = used.get(pack, 0) | consecutive(first, slots)
    used.pop(HOLE, None)
    return used


def unite(total: dict[bytes, Slots], used: dict[bytes, Slots]) -> None:
    for pack, slots in used.items():
        total[pack] = total.get(pack, 0) | slots


def stretches(slots: Slots) -> list[tuple[int, int]]:
    """The consecutive ones: each first slot, and the slot after each last."""
    return [found.span() for found in re.finditer("1+", f"{slots:b}"[::-1])]


def each(slots: Slots) -> list[int]:
    return [slot for slot, bit in enumerate(reversed(f"{slots:b}")) if bit == "1"]


# The ID of a manifest is the 16 bytes of its key. That of a pack has those of its upload, and 8 random ones.


def new_pack(key: str) -> bytes:
    return bytes.fromhex(key) + os.urandom(8)


def upload_of(container: bytes) -> bytes:
    """The key of the upload that has written it."""
    return container[:KEY_BYTES]


def is_pack(container: bytes) -> bool:
    return len(container) == len(HOLE)


def names_of(container: bytes) -> list[str]:
    """The names that the container with this ID can have in its store, the first generation first."""
    if is_pack(container):
        return [f"{container.hex()}.{generation:x}.pack" for generation in range(GENERATIONS)]
    return [f"{container.hex()}.manifest"]


def id_of(name: str) -> bytes:
    return bytes.fromhex(name.partition(".")[0])


def described(container: bytes) -> str:
    return f"{'pack' if is_pack(container) else 'manifest'} {container.hex()}"
