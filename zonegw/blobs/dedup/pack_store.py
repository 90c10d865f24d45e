"""The packs and manifests of one data store: finds a copy of each, and reads verified chunks from any that has them."""

import asyncio
import errno
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from itertools import islice
from typing import Protocol, TypeVar, cast

from blake3 import blake3

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import Damaged, expand, expand_all, in_thread
from zonegw.blobs.dedup.layout import Index, Slots
from zonegw.errors import DataUnavailable, NotFound
from zonegw.stores.filesystem import batches
from zonegw.stores.interface import DataStore

Result = TypeVar("Result")

# Of the stores that can deduplicate.
KINDS = ("file", "s3", "swift")
# Has most indexes, so that one request opens a container.
_TAIL_BYTES = 80 << 10
# Indexes in memory, for each store: those of some hundred downloads.
_KEPT_MAX_BYTES = 24 << 20
# Reading so much in vain costs less than a further request.
_GAP_MAX_BYTES = 128 << 10
_READ_MAX_BYTES = 2 << 20
# For each store: reads, and whole containers that are written or verified.
_READS_MAX = 16
_WHOLE_MAX = 8
_SUSPECTS_MAX = 4096


class Place(Protocol):
    """Where copies are: a data store, or its directory at one gateway of a group. See `DataStore`."""

    async def size(self, name: str, /) -> int | None: ...

    def read(self, name: str, start: int, end: int, /) -> AsyncGenerator[bytes]: ...

    async def write(self, name: str, body: AsyncIterator[bytes], size: int | None, /) -> object: ...

    async def delete(self, name: str, /) -> None: ...

    def names(self, prefix: str = "", /) -> AsyncGenerator[tuple[str, int, float]]: ...


Write = Callable[[str, AsyncIterator[bytes], int], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Copy:
    """A container at one place. Its methods raise NotFound if it is gone, and DataUnavailable."""

    place: Place
    name: str
    size: int

    async def pieces(self, start: int, end: int) -> AsyncGenerator[bytes]:
        try:
            if start < end:
                async with aclosing(self.place.read(self.name, start, end)) as pieces:
                    async for piece in pieces:
                        yield piece
        except DataUnavailable as error:
            if getattr(error.__cause__, "errno", None) == errno.EIO:
                raise Damaged(f"the disk can't read {self.name}") from error
            raise

    async def read(self, start: int, end: int) -> bytes:
        return b"".join([piece async for piece in self.pieces(start, end)])

    async def index(self) -> Index:
        """Raises Damaged."""
        last = await self.read(max(0, self.size - _TAIL_BYTES), self.size)
        length = layout.tail_bytes(last, self.size)
        tail = last[-length:] if length <= len(last) else await self.read(self.size - length, self.size)
        index = await in_thread(Index, tail)
        if index.description.id != layout.id_of(self.name).hex() or index.offsets[-1] + length != self.size:
            raise Damaged(f"{self.name} has the index of another object")
        return index

    async def is_intact(self) -> bool:
        return await self.verified_index() is not None

    async def verified_index(self) -> Index | None:
        """Reads every byte. None if one is damaged."""
        digest = blake3()
        try:
            index = await self.index()
            async with aclosing(self.pieces(0, index.offsets[-1])) as pieces:
                async for batch in batches(pieces, lambda: _READ_MAX_BYTES // 2):
                    await in_thread(digest.update, b"".join(batch))
        except Damaged:
            return None
        return index if digest.hexdigest() == index.description.payloads_blake3 else None


class PackStore:
    """`places()` has this gateway's first. `write` makes an object durable at as many of them as the store requires.
    Methods raise DataUnavailable if a place that may have the data doesn't answer.

    `suspects` are the IDs of containers that were found damaged or missing, until they are reported to the leader.
    They stay `doubted` until they are found intact."""

    def __init__(self, places: Callable[[], Sequence[Place]], write: Write) -> None:
        self.places = places
        self._write = write
        self.suspects: set[bytes] = set()
        self.doubted: set[bytes] = set()
        # Whether the zone's database has been compared with the store's objects. Until then it may be an older copy.
        self.is_accounted = False
        # Transfers under way. They share budgets of memory.
        self.readers = self.writers = 0
        self._kept: OrderedDict[bytes, tuple[Copy, Index]] = OrderedDict()
        self._kept_bytes = 0
        self._reads = asyncio.Semaphore(_READS_MAX)
        self._whole = asyncio.Semaphore(_WHOLE_MAX)

    @classmethod
    def at(cls, *places: Place) -> "PackStore":
        """One that writes to the first place only."""
        return cls(lambda: places, places[0].write)

    @classmethod
    def of(cls, store: DataStore) -> "PackStore | None":
        """None for a store whose images are always whole."""
        return cls.at(cast("Place", store)) if store.kind in KINDS else None

    async def write(self, name: str, body: AsyncIterator[bytes], size: int) -> None:
        async with self._whole:
            await self._write(name, body, size)

    async def delete(self, name: str) -> None:
        self._forget(layout.id_of(name))
        for place in self.places():
            await place.delete(name)

    def suspect(self, container: bytes) -> None:
        if len(self.suspects) < _SUSPECTS_MAX:
            self.suspects.add(container)
        if len(self.doubted) >= _SUSPECTS_MAX:
            self.doubted.pop()
        self.doubted.add(container)

    async def copies(self, container: bytes) -> list[Copy]:
        """All, of any generation."""
        found: list[Copy] = []

        async def note(copy: Copy) -> None:
            found.append(copy)

        await self._search_once(container, note)
        return found

    async def _search(self, container: bytes, use: Callable[[Copy], Awaitable[Result | None]]) -> Result | None:
        """The first result that a copy gives. The next generation of a pack is written before the last is deleted, but
        perhaps at a place that the search has passed: so it is repeated."""
        found = await self._search_once(container, use)
        if found is None and layout.is_pack(container) and (found := await self._search_once(container, use)) is None:
            self.suspect(container)
        return found

    async def _search_once(self, container: bytes, use: Callable[[Copy], Awaitable[Result | None]]) -> Result | None:
        problem: DataUnavailable | None = None
        for place in self.places():
            for name in layout.names_of(container):
                try:
                    size = await place.size(name)
                    if size is not None and (found := await use(Copy(place, name, size))) is not None:
                        return found
                except NotFound:
                    continue
                except Damaged:
                    self.suspect(container)
                except DataUnavailable as error:
                    problem = error
                    break
        if problem is not None:
            raise problem
        return None

    async def index(self, container: bytes, *, is_fresh: bool = False) -> Index | None:
        """None if no copy has an intact one. Unless it `is_fresh`, the container may be gone."""
        if is_fresh or container not in self._kept:
            return await self._search(container, self._open)
        self._kept.move_to_end(container)
        return self._kept[container][1]

    async def index_with(self, pack: bytes, slots: Slots) -> Index | None:
        """A fresh one that lists a chunk in each of these slots, if a copy has such an index."""

        async def complete(copy: Copy) -> Index | None:
            return None if slots & ~(index := await self._open(copy)).listed else index

        return await self._search(pack, complete)

    async def _open(self, copy: Copy) -> Index:
        async with self._reads:
            index = await copy.index()
        self._forget(container := layout.id_of(copy.name))
        self._kept[container] = copy, index
        self._kept_bytes += _memory_bytes(index)
        while self._kept_bytes > _KEPT_MAX_BYTES:
            self._forget(next(iter(self._kept)))
        return index

    def _forget(self, container: bytes) -> None:
        if (kept := self._kept.pop(container, None)) is not None:
            self._kept_bytes -= _memory_bytes(kept[1])

    async def verified_index(self, container: bytes) -> Index | None:
        """That of some copy of which every byte is as it was written."""

        async def verify(copy: Copy) -> Index:
            async with self._whole:
                if (index := await copy.verified_index()) is None:
                    raise Damaged(copy.name)
            return index

        if (found := await self._search(container, verify)) is not None:
            self.doubted.discard(container)
        return found

    async def chunks(self, container: bytes, slots: Iterable[int]) -> dict[int, bytes]:
        """The verified data in these slots, without those that no copy has intact."""
        wanted = set(slots)
        found = dict[int, bytes]()

        async def take(copy: Copy, index: Index | None = None) -> bool:
            index = await self._open(copy) if index is None else index
            for span in _spans(index, sorted(wanted - found.keys())):
                async with self._reads:
                    stored = await copy.read(index.offsets[span[0]], index.offsets[span[-1] + 1])
                    found.update(await in_thread(_expanded, index, span, stored))
                    del stored
            if len(found) < len(wanted):
                raise Damaged(copy.name)
            return True

        if container in self._kept:
            with suppress(NotFound, DataUnavailable):  # it may have been repacked since
                await take(*self._kept[container])
        if len(found) < len(wanted):
            await self._search(container, take)
        return found


async def together(work: Iterable[Awaitable[Result]]) -> list[Result]:
    """Like `asyncio.gather`, but nothing goes on after an error is raised."""
    results = []
    for result in await asyncio.gather(*work, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


def in_groups(items: Iterable[Result], count: int = _WHOLE_MAX) -> Iterator[list[Result]]:
    """As many at a time as are worked on `together`."""
    rest = iter(items)
    return iter(lambda: list(islice(rest, count)), [])


def _memory_bytes(index: Index) -> int:
    return 1024 + 50 * len(index)


def _spans(index: Index, slots: list[int]) -> list[list[int]]:
    """The slots that have chunks, in groups that one request reads."""
    spans: list[list[int]] = []
    start = end = 0
    for slot in filter(index.stored_bytes, slots):
        offset = index.offsets[slot]
        if not spans or offset - end > _GAP_MAX_BYTES or offset - start > _READ_MAX_BYTES:
            spans.append([])
            start = offset
        spans[-1].append(slot)
        end = index.offsets[slot + 1]
    return spans


def _expanded(index: Index, span: list[int], stored: bytes) -> dict[int, bytes]:
    offsets = index.offsets
    start = index.offsets[span[0]]
    digests, sizes, _ = zip(*(layout.ROW.unpack_from(index.rows, slot * layout.ROW.size) for slot in span), strict=True)
    payloads = [stored[offsets[slot] - start : offsets[slot + 1] - start] for slot in span]
    if (intact := expand_all(digests, sizes, payloads)) is not None:
        return dict(zip(span, intact, strict=True))
    found = {}
    for slot, *chunk in zip(span, digests, sizes, payloads, strict=True):
        with suppress(Damaged):
            found[slot] = expand(*chunk)
    return found
