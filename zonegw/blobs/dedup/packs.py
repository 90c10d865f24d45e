"""What is done with a single container: deleting and rewriting a pack, and repair from other copies."""

import logging
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, closing
from typing import NamedTuple

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import ZEROS, Damaged, Entry, compress, in_thread
from zonegw.blobs.dedup.kept import KeptStore
from zonegw.blobs.dedup.layout import GENERATIONS, Description, Index, Slots
from zonegw.blobs.dedup.pack_store import PackStore, in_groups
from zonegw.blobs.dedup.scratch import Draft, on_disk
from zonegw.errors import NotFound

logger = logging.getLogger(__name__)

# The dead part from which a pack is rewritten. It is larger for late generations, so that they last until under a
# hundredth of the pack is left.
_DEAD_PART, _LATE_DEAD_PART = 1 / 6, 1 / 2
_SLOTS_AT_ONCE = 128
# Counts that have so many leading bits in common differ by less than a sixteenth.
_LEADING_BITS = 5


class Counted(NamedTuple):
    """A container, and the slots that are live. `sizes` are by name, if a listing has shown them."""

    id: bytes
    sizes: dict[str, int]
    live: Slots


def has_shrunk(before: Slots, after: Slots) -> bool:
    """Whether a pack is worth a look. Many small losses add up to one that is."""
    dropped = max(0, before.bit_count().bit_length() - _LEADING_BITS)
    return before.bit_count() >> dropped != after.bit_count() >> dropped


def _is_wasteful(index: Index, live: Slots, generation: int) -> bool:
    dead_bytes = index.offsets[-1] - sum(map(index.stored_bytes, layout.each(live)))
    part = _DEAD_PART if generation < GENERATIONS - 6 else _LATE_DEAD_PART
    return generation + 1 < GENERATIONS and dead_bytes >= part * index.offsets[-1]


async def _sizes(pack_store: PackStore, pack: bytes) -> dict[str, int]:
    return {copy.name: copy.size for copy in await pack_store.copies(pack)}


def _next_generation(pack: bytes, sizes: dict[str, int], *, adds_chunks: bool = False) -> int:
    """Of two generations, the later one is written again: an interrupted write may have left too few copies. Not with
    further chunks, since a copy without them could stay under the same name."""
    return min(layout.names_of(pack).index(max(sizes)) + (adds_chunks or len(sizes) == 1), GENERATIONS - 1)


async def tend(store: KeptStore, pack: Counted, is_damaged: bool) -> int:
    """Delete a pack without live chunks, and rewrite one that is wasteful or damaged. Returns by how many bytes that
    has changed the store. Raises Damaged if a live chunk can't be read, StorageFull, DataUnavailable."""
    pack_store, size, kept = store.pack_store, 0, None
    sizes = pack.sizes or ({} if pack.live else await _sizes(pack_store, pack.id))
    index = await pack_store.index_with(pack.id, pack.live) if sizes or pack.live else None
    if index is not None and not store.has_written(index.description):
        return 0
    if pack.live:
        if index is None:
            raise Damaged(f"pack {pack.id.hex()} has no index of its live chunks")
        if len(sizes) < 2 and not is_damaged and not await in_thread(_is_wasteful, index, pack.live, 0):
            return 0
        if not (sizes := sizes or await _sizes(pack_store, pack.id)):
            raise Damaged(f"pack {pack.id.hex()} is missing")
        names = layout.names_of(pack.id)
        if len(sizes) == 1 and not is_damaged and not _is_wasteful(index, pack.live, names.index(max(sizes))):
            return 0
        generation = _next_generation(pack.id, sizes)
        rows = await in_thread(_entries, index, pack.live)
        size, kept = await _rewrite(store, pack.id, rows, pack.live, generation, {}), names[generation]
    for name in sorted(sizes.keys() - {kept}):
        await pack_store.delete(name)
    pack_store.suspects.discard(pack.id)
    return size - sum(sizes.values())


def _entries(index: Index, slots: Slots = -1) -> dict[int, Entry]:
    return {slot: index.entry(slot) for slot in range(len(index)) if slots >> slot & 1 and index.stored_bytes(slot)}


async def entries_of(pack_store: PackStore, pack: bytes) -> dict[int, Entry]:
    """The chunks that the index of any copy lists."""
    found: dict[int, Entry] = {}
    for copy in await pack_store.copies(pack):
        try:
            found |= await in_thread(_entries, await copy.index())
        except (Damaged, NotFound):
            continue
    return found


async def _readable(pack_store: PackStore, pack: bytes, slots: list[int]) -> AsyncGenerator[dict[int, bytes]]:
    for some in in_groups(slots, _SLOTS_AT_ONCE):
        yield await pack_store.chunks(pack, some)


async def readable_of(pack_store: PackStore, pack: bytes) -> Slots:
    """The slots that some copy has intact."""
    slots = sorted(await entries_of(pack_store, pack))
    return sum([1 << slot async for found in _readable(pack_store, pack, slots) for slot in found])


async def heal(store: KeptStore, pack: bytes, readable: Slots, brought: Mapping[int, bytes]) -> int:
    """Write a further generation with the readable chunks, and the data of lost ones. The damaged generation stays
    until no image needs what it lists. Returns by how many bytes that has changed the store. Raises as `tend` does."""
    if not (sizes := await _sizes(store.pack_store, pack)):
        raise Damaged(f"pack {pack.hex()} is missing")
    generation, slots = _next_generation(pack, sizes, adds_chunks=True), readable | sum(1 << slot for slot in brought)
    size = await _rewrite(store, pack, await entries_of(store.pack_store, pack), slots, generation, brought)
    return size - sizes.get(layout.names_of(pack)[generation], 0)


async def _rewrite(
    store: KeptStore, pack: bytes, rows: dict[int, Entry], slots: Slots, generation: int, brought: Mapping[int, bytes]
) -> int:
    """Write a generation with these slots, each chunk in the one that it had; returns its size."""

    def add(some: list[int], found: dict[int, bytes]) -> None:
        for slot in some:
            if slot not in found or slot not in rows:
                raise Damaged(f"pack {pack.hex()} lacks chunks")
            while draft.slots < slot:
                draft.add(ZEROS, 0, b"")
            draft.add(*rows[slot], compress(found[slot]))
        draft.flush()

    with closing(Draft(store.directory, pack)) as draft:
        for some in in_groups(layout.each(slots), _SLOTS_AT_ONCE):
            found = await store.pack_store.chunks(pack, (slot for slot in some if slot not in brought))
            await on_disk(add, some, {**found, **brought})
        return await draft.store(store.pack_store, Description(pack.hex(), store.zone, store.name), generation)


async def mend(pack_store: PackStore, container: bytes) -> tuple[int, bool]:
    """Replace damaged copies by intact ones. Returns how many there were, and whether none is left."""
    copies = [(copy, await copy.is_intact()) for copy in await pack_store.copies(container)]
    intact = {copy.name: copy for copy, is_intact in copies if is_intact}
    for copy, is_intact in copies:
        if not is_intact and (good := intact.get(copy.name)) is not None:
            async with aclosing(good.pieces(0, good.size)) as body:
                await copy.place.write(copy.name, body, good.size)
            logger.warning("a damaged copy of %s is replaced by a good one", copy.name)
    return sum(not is_intact for _, is_intact in copies), all(copy.name in intact for copy, _ in copies)
