"""The chunks that one new image can refer to: those of its parents, and those that it has brought itself."""

import logging
import struct
from bisect import bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import Entry, in_thread
from zonegw.blobs.dedup.layout import Index, Slots
from zonegw.blobs.dedup.manifest import Address, Manifest, chunks_at
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.dedup.samples import SAMPLE_BYTES
from zonegw.blobs.dedup.scratch import Tables, on_disk
from zonegw.blobs.ledger import series
from zonegw.errors import DataUnavailable

logger = logging.getLogger(__name__)

# Parents are read as the image arrives, up to twice its position and this: no client waits for a large parent.
_AHEAD_BYTES = 2 << 30
# Packs whose slots in the table are remembered, since parents share most of theirs.
_REMEMBERED_MAX = 256
# Relatives that one image tries to make its parents. Each costs the reading of its indexes.
_ADOPTIONS_MAX = 8
_NUMBER_BYTES = 2
_RECORD = struct.Struct("<32s24sH")
_SCHEMA = (
    "CREATE TABLE chunks (digest BLOB PRIMARY KEY, address BLOB) WITHOUT ROWID; "
    "CREATE TABLE relatives (number BLOB PRIMARY KEY, entry TEXT) WITHOUT ROWID; "
    "CREATE TABLE samples (sample BLOB PRIMARY KEY, number BLOB) WITHOUT ROWID"
)
# Records go in and out as one string, because each row would wait for the interpreter's lock.
_EACH = "WITH RECURSIVE each(at) AS (SELECT 1 UNION ALL SELECT at + ?2 FROM each WHERE at + ?2 <= length(?1)) "
_ADD = _EACH + "INSERT OR {} INTO chunks SELECT substr(?1, at, 32), substr(?1, at + 32, 26) FROM each"
_FIND = (
    _EACH + "SELECT group_concat(hex(digest) || hex(address), '') FROM each CROSS JOIN chunks"
    " ON digest = substr(?1, at, 32)"
)
_ADD_SAMPLES = _EACH + "INSERT OR IGNORE INTO samples SELECT substr(?1, at, ?3), substr(?1, at + ?3, ?2 - ?3) FROM each"
_CLOSEST = (
    _EACH + "SELECT number, entry FROM each CROSS JOIN samples ON sample = substr(?1, at, ?2)"
    " CROSS JOIN relatives USING (number) GROUP BY number ORDER BY count(*) DESC, number LIMIT 1"
)


class Relatives(NamedTuple):
    """Images that become parents if the new one has their samples. `entries` are those of a series with their samples,
    some at a time. `admit` takes a UUID and a key, and returns whether the new image may build on them from now on."""

    entries: Iterable[list[tuple[str, bytes]]]
    admit: Callable[[str, str], Awaitable[bool]]


class Known:
    """For one task at a time. What can't be read of a parent is unknown."""

    def __init__(self, pack_store: PackStore, tables: Tables, relatives: Relatives | None) -> None:
        self._pack_store, self._tables, self._relatives = pack_store, tables, relatives
        self._next_pages: dict[Manifest, int] = {}
        # The position at which each became a parent.
        self._since: dict[Manifest, int] = {}
        self._relatives_count = self.adoptions_left = 0
        self._listed: dict[bytes, Slots] = {}
        self._position = 0

    async def add_parent(self, key: str) -> None:
        try:
            if (parent := await Manifest.open(self._pack_store, key)) is not None:
                self._next_pages[parent] = bisect_right(parent.description.ends, self._position - _AHEAD_BYTES)
                self._since[parent] = self._position
        except DataUnavailable as error:
            _passed_over(key, error)

    async def learn_relatives(self) -> None:
        for entries in self._relatives.entries if self._relatives else ():
            await on_disk(self._note_samples, entries)

    def _note_samples(self, entries: list[tuple[str, bytes]]) -> None:
        """Of images with the same sample, the first keeps it. Sorted records touch each page of the table once."""
        records = []
        for entry, samples in entries:
            self._relatives_count += 1
            number = self._relatives_count.to_bytes(_NUMBER_BYTES)
            self._tables.run("INSERT INTO relatives VALUES (?, ?)", number, entry)
            records += [samples[at : at + SAMPLE_BYTES] + number for at in range(0, len(samples), SAMPLE_BYTES)]
        if records:
            self._tables.run(_ADD_SAMPLES, b"".join(sorted(records)), SAMPLE_BYTES + _NUMBER_BYTES, SAMPLE_BYTES)
            self.adoptions_left = _ADOPTIONS_MAX

    async def with_relatives(self, digests: list[bytes], found: dict[bytes, Address]) -> dict[bytes, Address]:
        """`found`, which is the result of `find`, after the relatives with samples among the other digests have become
        parents."""
        while self._relatives and self.adoptions_left:
            unknown = b"".join(digest[:SAMPLE_BYTES] for digest in digests if digest not in found)
            if not (entry := await on_disk(self._take_closest, unknown)):
                break
            self.adoptions_left -= 1
            uuid, key = series.image_of(entry)
            if await self._relatives.admit(uuid, key):
                await self.add_parent(key)
                await self.advance(0)
                found = await on_disk(self.find, digests)
        return found

    def _take_closest(self, samples: bytes) -> str | None:
        for number, entry in self._tables.run(_CLOSEST, samples, SAMPLE_BYTES):
            self._tables.run("DELETE FROM relatives WHERE number = ?", number)
            return str(entry)
        return None

    async def advance(self, size: int) -> None:
        """So many further bytes of the image will be looked for."""
        self._position += size
        for parent in list(self._next_pages):
            ends = parent.description.ends
            try:
                while (number := self._next_pages[parent]) < len(ends):
                    if number and ends[number - 1] > 2 * self._position - self._since[parent] + _AHEAD_BYTES:
                        break
                    await self._learn(await parent.page(number))
                    self._next_pages[parent] += 1
            except DataUnavailable as error:
                _passed_over(parent.description.id, error)
                del self._next_pages[parent]

    async def _learn(self, page: bytes) -> None:
        for pack, slots in (await in_thread(layout.used_by, page)).items():
            listed = self._listed.pop(pack, 0)
            if slots & ~listed:
                index = await self._pack_store.index(pack)
                if index is None:
                    listed = -1
                else:
                    await on_disk(self._list, pack, index, slots & ~listed)
            self._listed[pack] = listed | slots
            if len(self._listed) > _REMEMBERED_MAX:
                del self._listed[next(iter(self._listed))]

    def _list(self, pack: bytes, index: Index, slots: Slots) -> None:
        """The pack's other chunks may be dead, or another project's."""
        present = filter(index.stored_bytes, layout.each(slots))
        self._insert("IGNORE", ((index.entry(slot).digest, (pack, slot)) for slot in present))

    def add(self, addresses: dict[bytes, Address]) -> None:
        """New chunks, by digest. Call it `on_disk`."""
        self._insert("REPLACE", addresses.items())

    def _insert(self, on_conflict: str, chunks: Iterable[tuple[bytes, Address]]) -> None:
        if records := b"".join(sorted(_RECORD.pack(digest, *address) for digest, address in chunks)):
            self._tables.run(_ADD.format(on_conflict), records, _RECORD.size)

    def find(self, digests: Iterable[bytes]) -> dict[bytes, Address]:
        """Call it `on_disk`."""
        ((records,),) = self._tables.run(_FIND, b"".join(digests), 32)
        return {digest: (pack, slot) for digest, pack, slot in _RECORD.iter_unpack(bytes.fromhex(records or ""))}

    async def has(self, entries: Sequence[Entry]) -> list[bool]:
        """Which of the image's next chunks are known."""
        await self.advance(sum(entry.size for entry in entries))
        digests = [entry.digest for entry in entries]
        found = await self.with_relatives(digests, await on_disk(self.find, digests))
        return [digest in found for digest in digests]

    async def read(self, entries: Sequence[Entry]) -> list[bytes | None]:
        """The verified data of chunks; None for those that are unknown, or can't be read now."""
        found = await on_disk(self.find, [entry.digest for entry in entries])
        try:
            packs = await chunks_at(self._pack_store, found.values())
        except DataUnavailable:
            return [None] * len(entries)
        return [packs[at[0]].get(at[1]) if (at := found.get(entry.digest)) else None for entry in entries]


@asynccontextmanager
async def known_from(
    pack_store: PackStore, directory: Path, parents: Iterable[str], relatives: Relatives | None = None
) -> AsyncIterator[Known]:
    """The chunks of the manifests with these keys, in a table in `directory`."""
    tables = Tables(directory, _SCHEMA)
    try:
        known = Known(pack_store, tables, relatives)
        for key in parents:
            await known.add_parent(key)
        await known.learn_relatives()
        yield known
    finally:
        await in_thread(tables.close)


def _passed_over(key: str, error: DataUnavailable) -> None:
    logger.warning("a new image does not build on data %s: %s", key, error)
