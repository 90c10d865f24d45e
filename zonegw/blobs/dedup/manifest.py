"""Reads the image that a manifest describes."""

import asyncio
import random
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import NamedTuple

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import CHUNK_MAX_BYTES, ZEROS, Damaged, Entry, in_thread
from zonegw.blobs.dedup.layout import HOLE, Description, Run
from zonegw.blobs.dedup.pack_store import PackStore, together

# A download holds two windows. Those of all downloads share a budget, unless each is down to the smallest.
_WINDOWS_BYTES, _WINDOW_MIN_BYTES, _WINDOW_MAX_BYTES = 8 << 20, 96 << 10, 4 << 20
_EMPTY = bytes(CHUNK_MAX_BYTES)

Address = tuple[bytes, int]
"""A pack and a slot."""


class _Placed(NamedTuple):
    offset: int
    entry: Entry
    address: Address


class Manifest:
    """Its methods raise Damaged, and DataUnavailable."""

    def __init__(self, pack_store: PackStore, description: Description) -> None:
        self._pack_store, self.description, self.size = pack_store, description, description.size

    @classmethod
    async def open(cls, pack_store: PackStore, key: str) -> "Manifest | None":
        """None if there is none, or only a damaged one."""
        index = await pack_store.index(bytes.fromhex(key), is_fresh=True)
        return None if index is None else cls(pack_store, index.description)

    async def page(self, number: int) -> bytes:
        found = await self._pack_store.chunks(bytes.fromhex(self.description.id), [number])
        if not found:
            raise Damaged(f"manifest {self.description.id} is damaged, or was deleted")
        return found[number]

    async def used(self) -> AsyncGenerator[tuple[bytes, layout.Slots]]:
        """The packs and slots of one page after the other."""
        for number in range(len(self.description.ends)):
            for found in (await in_thread(layout.used_by, await self.page(number))).items():
                yield found

    async def has_packs(self) -> bool:
        """Whether all that it refers to are there."""
        return all([await self._pack_store.index(pack) is not None async for pack, _ in self.used()])

    async def has_a_pack(self) -> bool:
        """Whether one of its packs, chosen at random, is there now. A missing one sets off a sweep."""
        pages = len(self.description.ends)
        used = await in_thread(layout.used_by, await self.page(random.randrange(pages))) if pages else {}
        return not used or await self._pack_store.index(random.choice(list(used)), is_fresh=True) is not None

    async def _runs(self, start: int, end: int) -> AsyncGenerator[tuple[int, Run]]:
        """The runs that overlap the range, each with its offset in the image."""
        ends = self.description.ends
        number = bisect_right(ends, start)
        offset = ends[number - 1] if number else 0
        while max(start, offset) < min(end, self.size):
            for run in layout.runs_in(await self.page(number)):
                if start < offset + run.size and offset < end:
                    yield offset, run
                offset += run.size
            number += 1

    async def _windows(self, start: int, end: int) -> AsyncGenerator[list[_Placed]]:
        """The chunks that overlap the range, as many at a time as a download may hold."""
        window: list[_Placed] = []
        full_at = start + _WINDOW_MIN_BYTES
        async with aclosing(self._runs(start, end)) as runs:
            async for first, run in runs:
                offset = first
                for slot, entry in enumerate(await self._entries(run), run.first):
                    if start < offset + entry.size and offset < end:
                        window.append(_Placed(offset, entry, (run.pack, slot)))
                    offset += entry.size
                    if window and offset >= full_at:
                        yield window
                        await asyncio.sleep(0)
                        share = _WINDOWS_BYTES // max(1, self._pack_store.readers)
                        window, full_at = [], offset + min(max(share, _WINDOW_MIN_BYTES), _WINDOW_MAX_BYTES)
        if window:
            yield window

    async def _entries(self, run: Run) -> Iterable[Entry]:
        if run.pack == HOLE:
            return (Entry(ZEROS, min(left, CHUNK_MAX_BYTES)) for left in range(run.size, 0, -CHUNK_MAX_BYTES))
        index, width = await self._pack_store.index(run.pack), layout.ROW.size
        rows = b"" if index is None else index.rows[run.first * width : (run.first + run.slots) * width]
        if sum(row[1] for row in layout.ROW.iter_unpack(rows)) != run.size:
            self._pack_store.suspect(run.pack)
            raise _lacking(run.pack)
        return (Entry(digest, size) for digest, size, _ in layout.ROW.iter_unpack(rows))

    async def entries(self, start: int = 0, end: int | None = None) -> AsyncGenerator[list[Entry]]:
        """The chunks that overlap the range, some at a time. Only indexes are read."""
        async with aclosing(self._windows(start, self.size if end is None else end)) as windows:
            async for window in windows:
                yield [placed.entry for placed in window]

    async def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        """The bytes from `start` up to `end`. The next window is read while one is sent."""
        loading: list[asyncio.Task[deque[bytes]]] = []
        self._pack_store.readers += 1
        try:
            async with aclosing(self._windows(start, end)) as windows:
                while True:
                    while len(loading) < 2 and (window := await anext(windows, None)):
                        loading.append(asyncio.create_task(self._load(window, start, end)))
                    if not loading:
                        return
                    chunks = await loading.pop(0)
                    while chunks:
                        yield _first(chunks, chunk_bytes)
        finally:
            self._pack_store.readers -= 1
            for task in loading:
                task.cancel()
            await asyncio.gather(*loading, return_exceptions=True)

    async def _load(self, window: list[_Placed], start: int, end: int) -> deque[bytes]:
        found = await chunks_at(self._pack_store, (placed.address for placed in window if placed.address[0] != HOLE))
        pieces: deque[bytes] = deque()
        for offset, entry, (pack, slot) in window:
            data = _EMPTY[: entry.size] if pack == HOLE else found[pack].get(slot)
            if data is None:
                raise _lacking(pack)
            pieces.append(data[max(0, start - offset) : end - offset])
        return pieces


def _first(chunks: deque[bytes], size: int) -> bytes:
    """Take one chunk, and as many more as fit into `size` bytes."""
    taken = [chunks.popleft()]
    while chunks and (size := size - len(taken[-1])) >= len(chunks[0]):
        taken.append(chunks.popleft())
    return b"".join(taken)


async def chunks_at(pack_store: PackStore, addresses: Iterable[Address]) -> dict[bytes, dict[int, bytes]]:
    """`PackStore.chunks` of several packs at once."""
    wanted: dict[bytes, list[int]] = {}
    for pack, slot in addresses:
        wanted.setdefault(pack, []).append(slot)
    return dict(zip(wanted, await together(map(pack_store.chunks, wanted, wanted.values())), strict=True))


def _lacking(pack: bytes) -> Damaged:
    return Damaged(f"pack {pack.hex()} is damaged or missing")
