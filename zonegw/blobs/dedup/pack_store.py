"""Reads and writes the packs and manifests of one data store, and takes verified chunks from any copy that has them."""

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

# The kinds of stores that can deduplicate.
KINDS = ("file", "s3", "swift")
# Most indexes fit into this many bytes at the end of a container, so that one request opens it.
_TAIL_BYTES = 80 << 10
# The size of each store's index cache: enough for a few hundred downloads.
_INDEX_CACHE_MAX_BYTES = 24 << 20
# Reading this many unneeded bytes costs less than another request.
_GAP_MAX_BYTES = 128 << 10
_READ_MAX_BYTES = 2 << 20
# Concurrency limits for each store: reads, and whole containers that are written or verified.
_READS_MAX = 16
_WHOLE_MAX = 8
_SUSPECTS_MAX = 4096


class Place(Protocol):
    """A backend that holds packs and manifests: a data store, or its directory at one gateway of a group.

    The methods are those of `DataStore`.
    """

    async def size(self, name: str, /) -> int | None: ...

    def read(self, name: str, start: int, end: int, /) -> AsyncGenerator[bytes]: ...

    async def write(self, name: str, body: AsyncIterator[bytes], size: int | None, /) -> object: ...

    async def delete(self, name: str, /) -> None: ...

    def names(self, prefix: str = "", /) -> AsyncGenerator[tuple[str, int, float]]: ...


Write = Callable[[str, AsyncIterator[bytes], int], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Copy:
    """One copy of a pack or manifest in one backend. Methods raise NotFound if it is gone, and DataUnavailable."""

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
        """Read and return this copy's index. Raises Damaged if it is corrupt, or belongs to another object."""
        last = await self.read(max(0, self.size - _TAIL_BYTES), self.size)
        length = layout.tail_bytes(last, self.size)
        tail = last[-length:] if length <= len(last) else await self.read(self.size - length, self.size)
        index = await in_thread(Index, tail)
        if index.description.id != layout.id_of(self.name).hex() or index.offsets[-1] + length != self.size:
            raise Damaged(f"{self.name} doesn't match the ID or size in its index")
        return index

    async def is_intact(self) -> bool:
        return await self.verified_index() is not None

    async def verified_index(self) -> Index | None:
        """Read and verify the whole copy. Return its index, or None if the copy is corrupt."""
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
    """Reads and writes the packs and manifests of one data store, using any intact copy, and caches their indexes.

    `places()` returns the backends that hold copies, this gateway's first. `write` makes an object durable in as many
    of them as the store requires. Methods raise DataUnavailable if a backend that may have the data doesn't respond.

    The IDs of corrupt or missing objects stay in `suspects` until they are reported to the leader, and in `doubted`
    until they are verified as intact. Each set holds at most `_SUSPECTS_MAX` IDs.
    """

    def __init__(self, places: Callable[[], Sequence[Place]], write: Write) -> None:
        self.places = places
        self._write = write
        self.suspects: set[bytes] = set()
        self.doubted: set[bytes] = set()
        # Whether the zone's database has been compared with the store's objects. Until then it may be an older copy.
        self.is_accounted = False
        # The numbers of running transfers, which share memory budgets.
        self.readers = 0
        self.writers = 0
        self._index_cache: OrderedDict[bytes, tuple[Copy, Index]] = OrderedDict()
        self._index_cache_bytes = 0
        self._reads = asyncio.Semaphore(_READS_MAX)
        self._whole = asyncio.Semaphore(_WHOLE_MAX)

    @classmethod
    def at(cls, *places: Place) -> "PackStore":
        """Create a pack store that reads from all these backends, but writes only to the first."""
        return cls(lambda: places, places[0].write)

    @classmethod
    def of(cls, store: DataStore) -> "PackStore | None":
        """Create a pack store for `store`, or return None if that kind of store can't deduplicate."""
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
        """Return all copies of the pack or manifest with this ID, in every backend and of every version
        (generation).
        """
        copies: list[Copy] = []

        async def note(copy: Copy) -> None:
            copies.append(copy)

        await self._search_once(container, note)
        return copies

    async def first_sizes(self, pack: bytes) -> dict[str, int]:
        """Return the sizes of the pack's first consecutive generations in each backend, by name.

        That needs fewer requests than `copies`, but misses the generations after a gap. Only a repair or a late write
        leaves such a gap.
        """
        sizes = {}
        for place in self.places():
            has_begun = False
            for name in layout.names_of(pack):
                if (size := await place.size(name)) is not None:
                    sizes[name] = size
                    has_begun = True
                elif has_begun:
                    break
        return sizes

    async def _search(self, container: bytes, use: Callable[[Copy], Awaitable[Result | None]]) -> Result | None:
        """Call `use` on the copies of a pack or manifest, and return the first result that is not None.

        A failed search for a pack is repeated once. A rewrite stores the new generation before it deletes the old, but
        perhaps in a backend that the search has already passed.
        """
        result = await self._search_once(container, use)
        if result is None and layout.is_pack(container):
            result = await self._search_once(container, use)
            if result is None:
                self.suspect(container)
        return result

    async def _search_once(self, container: bytes, use: Callable[[Copy], Awaitable[Result | None]]) -> Result | None:
        problem: DataUnavailable | None = None
        for place in self.places():
            for name in layout.names_of(container):
                try:
                    size = await place.size(name)
                    if size is None:
                        continue
                    result = await use(Copy(place, name, size))
                    if result is not None:
                        return result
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
        """Return the index of a pack or manifest, or None if no copy has an intact one.

        Unless `is_fresh`, the index may come from the cache, and the object may be gone.
        """
        if is_fresh or container not in self._index_cache:
            return await self._search(container, self._open)
        self._index_cache.move_to_end(container)
        return self._index_cache[container][1]

    async def index_with(self, pack: bytes, slots: Slots) -> Index | None:
        """Read and return an index of `pack` that lists a chunk in each of these slots; None if no copy has one."""

        async def complete(copy: Copy) -> Index | None:
            index = await self._open(copy)
            return None if slots & ~index.listed else index

        return await self._search(pack, complete)

    async def _open(self, copy: Copy) -> Index:
        async with self._reads:
            index = await copy.index()
        container = layout.id_of(copy.name)
        self._forget(container)
        self._index_cache[container] = copy, index
        self._index_cache_bytes += _memory_bytes(index)
        while self._index_cache_bytes > _INDEX_CACHE_MAX_BYTES:
            self._forget(next(iter(self._index_cache)))
        return index

    def _forget(self, container: bytes) -> None:
        if (kept := self._index_cache.pop(container, None)) is not None:
            self._index_cache_bytes -= _memory_bytes(kept[1])

    async def verified_index(self, container: bytes) -> Index | None:
        """Verify copies of a pack or manifest until one is fully intact, and return its index; None if none is."""

        async def verify(copy: Copy) -> Index:
            async with self._whole:
                if (index := await copy.verified_index()) is None:
                    raise Damaged(copy.name)
            return index

        if (found := await self._search(container, verify)) is not None:
            self.doubted.discard(container)
        return found

    async def chunks(self, container: bytes, slots: Iterable[int]) -> dict[int, bytes]:
        """Return the verified data in these slots of a pack or manifest. Slots that no copy has intact are left out."""
        wanted = set(slots)
        found = dict[int, bytes]()

        async def take(copy: Copy, index: Index | None = None) -> bool:
            index = await self._open(copy) if index is None else index
            for span in _spans(index, sorted(wanted - found.keys())):
                async with self._reads:
                    stored = await copy.read(index.offsets[span[0]], index.offsets[span[-1] + 1])
                    found.update(await in_thread(_expand_intact, index, span, stored))
                    del stored
            if len(found) < len(wanted):
                raise Damaged(copy.name)
            return True

        if container in self._index_cache:
            with suppress(NotFound, DataUnavailable):  # it may have been repacked since
                await take(*self._index_cache[container])
        if len(found) < len(wanted):
            await self._search(container, take)
        return found


async def gather_all(work: Iterable[Awaitable[Result]]) -> list[Result]:
    """Run `work` concurrently, and return the results. Unlike `asyncio.gather`, raise only after all have ended."""
    results = []
    for result in await asyncio.gather(*work, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


def in_groups(items: Iterable[Result], count: int = _WHOLE_MAX) -> Iterator[list[Result]]:
    """Iterate over `items` in lists of up to `count`, such as for concurrent processing with `gather_all`."""
    rest = iter(items)
    return iter(lambda: list(islice(rest, count)), [])


def _memory_bytes(index: Index) -> int:
    return 1024 + 50 * len(index)


def _spans(index: Index, slots: list[int]) -> list[list[int]]:
    """Group the sorted `slots` so that one range request can read each group. Slots without data are left out."""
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


def _expand_intact(index: Index, span: list[int], stored: bytes) -> dict[int, bytes]:
    offsets = index.offsets
    start = index.offsets[span[0]]
    digests, sizes, _ = zip(*(layout.ROW.unpack_from(index.rows, slot * layout.ROW.size) for slot in span), strict=True)
    payloads = [stored[offsets[slot] - start : offsets[slot + 1] - start] for slot in span]
    if (intact := expand_all(digests, sizes, payloads)) is not None:
        return dict(zip(span, intact, strict=True))
    found = {}
    for slot, digest, size, payload in zip(span, digests, sizes, payloads, strict=True):
        with suppress(Damaged):
            found[slot] = expand(digest, size, payload)
    return found
