"""Reads the image that a manifest describes."""

import asyncio
import random
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from itertools import accumulate
from typing import NamedTuple

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import CHUNK_MAX_BYTES, ZEROS, Damaged, Entry, in_thread
from zonegw.blobs.dedup.layout import HOLE, Description, Run, Slots, Span
from zonegw.blobs.dedup.pack_store import PackStore, gather_all, in_groups
from zonegw.blobs.dedup.samples import BuildSampler

# A download reads in batches (windows), and holds two. All downloads share a budget, but each gets the minimum.
_WINDOWS_BYTES = 8 << 20
_WINDOW_MIN_BYTES = 96 << 10
_WINDOW_MAX_BYTES = 4 << 20
# One request reads this many pages: 16 GiB of an image, in at most 2 MiB.
PAGES_AT_ONCE = 64
_EMPTY = bytes(CHUNK_MAX_BYTES)


class Gap(NamedTuple):
    """A byte range of an image that is lost, because the pack or manifest `container` is corrupt or missing."""

    start: int
    end: int
    container: bytes


class _Placed(NamedTuple):
    """A span of chunks at `offset` in an image, of which a read needs the image's bytes from `start` up to `end`."""

    offset: int
    span: Span
    start: int
    end: int


class Manifest:
    """Reads one deduplicated image through its manifest. Methods raise Damaged and DataUnavailable."""

    def __init__(self, pack_store: PackStore, description: Description) -> None:
        self._pack_store = pack_store
        self.description = description
        self.size = description.size
        self._id = bytes.fromhex(description.id)

    @classmethod
    async def open(cls, pack_store: PackStore, key: str) -> "Manifest | None":
        """Open the manifest with this key. Return None if it is missing, or its index is corrupt."""
        index = await pack_store.index(bytes.fromhex(key), is_fresh=True)
        return None if index is None else cls(pack_store, index.description)

    async def pages(self, *numbers: int) -> bytes:
        pages = await self._pack_store.chunks(self._id, numbers)
        if len(pages) < len(numbers):
            raise Damaged(f"manifest {self.description.id} is corrupt, or was deleted")
        return b"".join(map(pages.__getitem__, numbers))

    async def used(self) -> AsyncGenerator[dict[bytes, Slots]]:
        """Yield the chunk slots that the image uses, by pack ID, for one batch of manifest pages at a time."""
        for numbers in in_groups(range(len(self.description.ends)), PAGES_AT_ONCE):
            yield await in_thread(layout.used_by, await self.pages(*numbers))

    async def all_used(self) -> dict[bytes, Slots]:
        total: dict[bytes, Slots] = {}
        async for used in self.used():
            layout.unite(total, used)
        return total

    async def has_packs(self) -> bool:
        """Return whether every pack that the manifest refers to has a readable index, possibly from the index cache."""
        return all([await self._pack_store.index(pack) is not None for pack in await self.all_used()])

    async def has_a_pack(self) -> bool:
        """Spot-check the image: return whether one of its packs, chosen at random, exists now.

        A missing pack is reported as corruption. Returns True if the sampled part of the image has only zeros.
        """
        pages = len(self.description.ends)
        used = await in_thread(layout.used_by, await self.pages(random.randrange(pages))) if pages else {}
        return not used or await self._pack_store.index(random.choice(list(used)), is_fresh=True) is not None

    async def _runs(self, number: int, gaps: list[Gap] | None) -> tuple[list[Run], list[int]]:
        """Return the runs of chunks in manifest page `number`, and their offsets in the image, followed by the end
        offset.
        """
        ends = self.description.ends
        start = ends[number - 1] if number else 0
        try:
            runs = list(layout.runs_in(await self.pages(number)))
        except Damaged:
            _record_or_raise_gap(Gap(start, ends[number], self._id), gaps)
            runs = [Run(HOLE, 0, 0, ends[number] - start)]
        return runs, list(accumulate((run.size for run in runs), initial=start))

    async def _span(self, run: Run, offset: int, gaps: list[Gap] | None) -> Span:
        if run.pack != HOLE:
            index = await self._pack_store.index(run.pack)
            span = _span_in(index, run)
            if span is None and index is not None:  # the index may be that of a partly repaired generation
                slots = layout.consecutive(run.first, run.slots)
                span = _span_in(await self._pack_store.index_with(run.pack, slots), run)
            if span is not None:
                return span
            self._pack_store.suspect(run.pack)
            _record_or_raise_gap(Gap(offset, offset + run.size, run.pack), gaps)
        sizes = tuple(min(left, CHUNK_MAX_BYTES) for left in range(run.size, 0, -CHUNK_MAX_BYTES))
        return Span(HOLE, 0, (ZEROS,) * len(sizes), sizes)

    async def _windows(
        self, wanted: Iterable[tuple[int, int]], gaps: list[Gap] | None = None
    ) -> AsyncGenerator[list[_Placed]]:
        """Yield the chunks that overlap the ascending byte ranges, in batches that fit a download's memory budget."""
        window = list[_Placed]()
        left_bytes = _WINDOW_MIN_BYTES
        runs = list[Run]()
        run_offsets = [0]
        span = Span(HOLE, 0, (), ())
        offsets = [0]
        for start, end in wanted:
            position = start
            while position < min(end, self.size):
                if position >= run_offsets[-1]:
                    runs, run_offsets = await self._runs(bisect_right(self.description.ends, position), gaps)
                if position >= offsets[-1]:
                    number = bisect_right(run_offsets, position) - 1
                    span = await self._span(runs[number], run_offsets[number], gaps)
                    offsets = list(accumulate(span.sizes, initial=run_offsets[number]))
                first = bisect_right(offsets, position) - 1
                last = min(bisect_left(offsets, min(end, position + left_bytes)), len(span.sizes))
                window.append(_Placed(offsets[first], span.part(first, last), position, min(end, offsets[last])))
                position = offsets[last]
                left_bytes -= offsets[last] - offsets[first]
                if left_bytes <= 0:
                    yield window
                    await asyncio.sleep(0)
                    share = _WINDOWS_BYTES // max(1, self._pack_store.readers)
                    window = []
                    left_bytes = min(max(share, _WINDOW_MIN_BYTES), _WINDOW_MAX_BYTES)
        if window:
            yield window

    async def entries(self, start: int = 0, end: int | None = None) -> AsyncGenerator[list[Entry]]:
        """Yield the digests and sizes of the chunks that overlap the byte range, in batches. No chunk data are read."""
        async with aclosing(self._windows([(start, self.size if end is None else end)])) as windows:
            async for window in windows:
                yield [entry for _, span, _, _ in window for entry in map(Entry, span.digests, span.sizes)]

    async def build_samples(self) -> bytes:
        """Return a sample of the image's chunk digests, by which a later upload with similar content can find it.

        It is for images without a server (*builds*). No chunk data are read.
        """
        sampler = BuildSampler(self.description)
        async with aclosing(self._windows([(0, self.size)])) as windows:
            async for window in windows:
                for placed in window:
                    sampler.add(placed.span)
        return sampler.samples()

    def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        """Stream the image's bytes from `start` up to `end`."""
        return self.ranges([(start, end)], chunk_bytes)

    async def ranges(
        self, wanted: Sequence[tuple[int, int]], chunk_bytes: int, gaps: list[Gap] | None = None
    ) -> AsyncGenerator[bytes]:
        """Yield the bytes of the ascending ranges in `wanted`, one range after the other, reading one batch ahead.

        If a list `gaps` is passed, lost data are recorded in it and returned as zeros, instead of raising Damaged.
        """
        loading: list[asyncio.Task[deque[bytes]]] = []
        self._pack_store.readers += 1
        try:
            async with aclosing(self._windows(wanted, gaps)) as windows:
                while True:
                    while len(loading) < 2 and (window := await anext(windows, None)):
                        loading.append(asyncio.create_task(self._load(window, gaps)))
                    if not loading:
                        return
                    chunks = await loading.pop(0)
                    while chunks:
                        yield _pop_joined(chunks, chunk_bytes)
        finally:
            self._pack_store.readers -= 1
            for task in loading:
                task.cancel()
            await asyncio.gather(*loading, return_exceptions=True)

    async def _load(self, window: list[_Placed], gaps: list[Gap] | None) -> deque[bytes]:
        by_pack = await chunks_of(self._pack_store, (placed.span for placed in window))
        pieces: deque[bytes] = deque()
        for offset, span, start, end in window:
            chunks = list(map(by_pack.get(span.pack, {}).get, span.slots))
            if None in chunks:
                for number, chunk_start in enumerate(accumulate(span.sizes[:-1], initial=offset)):
                    if chunks[number] is None:
                        chunks[number] = _EMPTY[: span.sizes[number]]
                        if span.pack != HOLE:
                            _record_or_raise_gap(Gap(chunk_start, chunk_start + span.sizes[number], span.pack), gaps)
            whole = list(filter(None, chunks))
            whole[-1] = whole[-1][: len(whole[-1]) - (offset + sum(span.sizes) - end)]
            whole[0] = whole[0][start - offset :]
            pieces += whole
        return pieces


def _span_in(index: layout.Index | None, run: Run) -> Span | None:
    span = Span.of(run.pack, run.first, b"" if index is None else index.rows_of(run.first, run.slots))
    return span if sum(span.sizes) == run.size else None


def _pop_joined(chunks: deque[bytes], size: int) -> bytes:
    """Remove the first chunk from `chunks`, and as many more as fit into `size` bytes, and return them joined."""
    taken = [chunks.popleft()]
    while chunks:
        size -= len(taken[-1])
        if size < len(chunks[0]):
            break
        taken.append(chunks.popleft())
    return b"".join(taken)


async def chunks_of(pack_store: PackStore, spans: Iterable[Span]) -> dict[bytes, dict[int, bytes]]:
    """Read the chunks of these spans concurrently. Return the intact ones by pack ID and slot."""
    wanted: dict[bytes, list[int]] = {}
    for span in spans:
        if span.pack != HOLE:
            wanted.setdefault(span.pack, []).extend(span.slots)
    return dict(zip(wanted, await gather_all(map(pack_store.chunks, wanted, wanted.values())), strict=True))


def _record_or_raise_gap(gap: Gap, gaps: list[Gap] | None) -> None:
    if gaps is None:
        raise Damaged(f"{layout.described(gap.container)} is corrupt or missing")
    gaps.append(gap)
