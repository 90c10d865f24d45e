"""The chunks that one new image can refer to: those of its parents, and those that it has brought itself."""

import logging
import struct
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import Entry, in_thread
from zonegw.blobs.dedup.layout import Index, Slots
from zonegw.blobs.dedup.manifest import Address, Manifest, chunks_at
from zonegw.blobs.dedup.scratch import Tables, on_disk
from zonegw.blobs.dedup.shelf import Shelf
from zonegw.errors import DataUnavailable

logger = logging.getLogger(__name__)

# Parents are read as the image arrives, up to twice its position and this: no client waits for a large parent.
_AHEAD_BYTES = 2 << 30
# Packs whose slots in the table are remembered, since parents share most of theirs.
_REMEMBERED_MAX = 256
_RECORD = struct.Struct("<32s24sH")
_SCHEMA = "CREATE TABLE chunks (digest BLOB PRIMARY KEY, address BLOB) WITHOUT ROWID"
# Records go in and out as one string, because each row would wait for the interpreter's lock.
_EACH = "WITH RECURSIVE each(at) AS (SELECT 1 UNION ALL SELECT at + ?2 FROM each WHERE at + ?2 <= length(?1)) "
_ADD = _EACH + "INSERT OR {} INTO chunks SELECT substr(?1, at, 32), substr(?1, at + 32, 26) FROM each"
_FIND = (
    _EACH + "SELECT group_concat(hex(digest) || hex(address), '') FROM each CROSS JOIN chunks"
    " ON digest = substr(?1, at, 32)"
)


class Known:
    """For one task at a time. What can't be read of a parent is unknown."""

    def __init__(self, shelf: Shelf, tables: Tables, parents: list[Manifest]) -> None:
        self._shelf, self._tables = shelf, tables
        self._next_pages = dict.fromkeys(parents, 0)
        self._listed: dict[bytes, Slots] = {}
        self._position = 0

    async def advance(self, size: int) -> None:
        """So many further bytes of the image will be looked for."""
        self._position += size
        for parent in list(self._next_pages):
            ends = parent.description.ends
            try:
                while (number := self._next_pages[parent]) < len(ends):
                    if number and ends[number - 1] > 2 * self._position + _AHEAD_BYTES:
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
                index = await self._shelf.index(pack)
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
        found = await on_disk(self.find, [entry.digest for entry in entries])
        return [entry.digest in found for entry in entries]

    async def read(self, entries: Sequence[Entry]) -> list[bytes | None]:
        """The verified data of chunks; None for those that are unknown, or can't be read now."""
        found = await on_disk(self.find, [entry.digest for entry in entries])
        try:
            packs = await chunks_at(self._shelf, found.values())
        except DataUnavailable:
            return [None] * len(entries)
        return [packs[at[0]].get(at[1]) if (at := found.get(entry.digest)) else None for entry in entries]


@asynccontextmanager
async def known_from(shelf: Shelf, directory: Path, parents: Iterable[str]) -> AsyncIterator[Known]:
    """The chunks of the manifests with these keys, in a table in `directory`."""
    manifests = []
    for key in parents:
        try:
            if (manifest := await Manifest.open(shelf, key)) is not None:
                manifests.append(manifest)
        except DataUnavailable as error:
            _passed_over(key, error)
    tables = Tables(directory, _SCHEMA)
    try:
        yield Known(shelf, tables, manifests)
    finally:
        await in_thread(tables.close)


def _passed_over(key: str, error: DataUnavailable) -> None:
    logger.warning("a new image does not build on data %s: %s", key, error)
