"""Maintenance of single packs and manifests: deletion, compaction, and repair from other copies."""

import logging
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, closing
from typing import NamedTuple

from zonegw.blobs.dedup import generations, layout
from zonegw.blobs.dedup.chunks import ZEROS, Damaged, Entry, compress, in_thread
from zonegw.blobs.dedup.generations import COMPLETE
from zonegw.blobs.dedup.layout import GENERATIONS, Description, Index, Slots
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.pack_store import PackStore, in_groups
from zonegw.blobs.dedup.scratch import Draft, on_disk
from zonegw.errors import NotFound

logger = logging.getLogger(__name__)

# A pack is rewritten once this fraction of it is dead. The generations then last until under 1 % of the pack is left.
_DEAD_PART = 1 / 3
_SLOTS_AT_ONCE = 128
# Counts that share this many leading bits differ by less than an eighth.
_LEADING_BITS = 4


class Counted(NamedTuple):
    """A pack or manifest, with the bit set `live` of its chunks that are in use.

    `sizes` has the size of each of its objects by name, if a listing has provided them.
    """

    id: bytes
    sizes: dict[str, int]
    live: Slots


def has_shrunk(before: Slots, after: Slots) -> bool:
    """Return whether a pack's count of used chunks has dropped enough to check it for compaction.

    That is so if the count crosses one of a fixed series of thresholds, so many small losses eventually qualify too.
    """
    dropped = max(0, before.bit_count().bit_length() - _LEADING_BITS)
    return before.bit_count() >> dropped != after.bit_count() >> dropped


def _is_wasteful(index: Index, live: Slots, generation: int) -> bool:
    dead_bytes = index.offsets[-1] - sum(map(index.stored_bytes, layout.slot_numbers(live)))
    return generation + 1 < GENERATIONS and dead_bytes >= _DEAD_PART * index.offsets[-1]


async def _sizes(pack_store: PackStore, pack: bytes) -> dict[str, int]:
    return {copy.name: copy.size for copy in await pack_store.copies(pack)}


async def _sizes_to_collect(store: MaintainedStore, pack: bytes, is_damaged: bool) -> dict[str, int]:
    """Return the sizes of the pack's objects by name. An object of a late write may be left for the next full pass."""
    if is_damaged or generations.is_reserved(store, pack):
        return await _sizes(store.pack_store, pack)
    return await store.pack_store.first_sizes(pack)


async def collect_pack(store: MaintainedStore, pack: Counted, is_damaged: bool) -> int:
    """Delete the pack if none of its chunks is in use; rewrite it if it wastes much space, is corrupt, or exists in
    several versions (generations). A pack whose index names another store is left alone.

    Return the change of the store's size in bytes. Raises Damaged if a used chunk can't be read, StorageFull,
    DataUnavailable.
    """
    pack_store = store.pack_store
    size = 0
    kept = None
    generation = None
    sizes = pack.sizes
    if not sizes and not pack.live:
        sizes = await _sizes_to_collect(store, pack.id, is_damaged)
    index = await pack_store.index_with(pack.id, pack.live) if sizes or pack.live else None
    if index is not None and not store.has_written(index.description):
        return 0
    if pack.live:
        if index is None:
            raise Damaged(f"pack {pack.id.hex()} has no intact index that lists all its used chunks")
        if len(sizes) < 2 and not is_damaged and not await in_thread(_is_wasteful, index, pack.live, 0):
            return 0
        sizes = sizes or await _sizes_to_collect(store, pack.id, is_damaged)
        if not sizes:
            raise Damaged(f"pack {pack.id.hex()} is missing")
        names = layout.names_of(pack.id)
        if len(sizes) == 1 and not is_damaged and not _is_wasteful(index, pack.live, names.index(max(sizes))):
            return 0
        with closing(Draft(store.directory, pack.id)) as draft:
            await _fill(pack_store, draft, await in_thread(_entries, index, pack.live), pack.live, {})
            # Of two generations, the later one is written again: an interrupted write may have left too few copies.
            lowest = names.index(max(sizes))
            if len(sizes) == 1:
                lowest += 1
            generation = await generations.reserve(store, pack.id, lowest, COMPLETE)
            size = await _write(store, draft, generation)
            kept = names[generation]
    for name in sorted(sizes.keys() - {kept}):
        await pack_store.delete(name)
    with store.database.transaction() as txn:
        generations.release(txn, store, pack.id, generation)
    pack_store.suspects.discard(pack.id)
    return size - sum(sizes.values())


def _entries(index: Index, slots: Slots = -1) -> dict[int, Entry]:
    return {slot: index.entry(slot) for slot in layout.slot_numbers(slots & index.listed)}


async def entries_of(pack_store: PackStore, pack: bytes) -> dict[int, Entry]:
    """Return the digest and size of the pack's chunks by slot, merged from the readable indexes of all its copies."""
    entries: dict[int, Entry] = {}
    for copy in await pack_store.copies(pack):
        try:
            entries |= await in_thread(_entries, await copy.index())
        except (Damaged, NotFound):
            continue
    return entries


async def _readable(pack_store: PackStore, pack: bytes, slots: list[int]) -> AsyncGenerator[dict[int, bytes]]:
    for group in in_groups(slots, _SLOTS_AT_ONCE):
        yield await pack_store.chunks(pack, group)


async def readable_of(pack_store: PackStore, pack: bytes) -> Slots:
    """Return the bit set of the pack's chunks that are intact in at least one copy."""
    slots = sorted(await entries_of(pack_store, pack))
    return sum([1 << slot async for chunks in _readable(pack_store, pack, slots) for slot in chunks])


async def repair_pack(
    store: MaintainedStore, pack: bytes, readable: Slots, recovered: Mapping[int, bytes], lacked: Slots
) -> int:
    """Repair a pack by writing a new generation (version) with its `readable` chunks and the `recovered` ones.

    `lacked` are the lost slots that images need. The corrupt generation stays until no image needs what it lists.
    Return the change of the store's size in bytes. Raises Damaged, StorageFull, DataUnavailable.
    """
    pack_store = store.pack_store
    names = layout.names_of(pack)
    if not (sizes := await _sizes(pack_store, pack)):
        raise Damaged(f"pack {pack.hex()} is missing")
    rows = await entries_of(pack_store, pack)
    slots = readable | sum(1 << slot for slot in recovered)
    is_complete = not lacked & ~slots
    with closing(Draft(store.directory, pack)) as draft:
        await _fill(pack_store, draft, rows, slots, recovered)
        # A complete repair skips the name of a partial one, since the database may lack its reservation.
        lowest = names.index(max(sizes)) + (2 if is_complete else 1)
        generation = await generations.reserve(store, pack, lowest, COMPLETE if is_complete else slots)
        if not is_complete and names[generation] in await _sizes(pack_store, pack):  # a sweep was faster
            return 0
        return await _write(store, draft, generation) - sizes.get(names[generation], 0)


async def _fill(
    pack_store: PackStore, draft: Draft, rows: dict[int, Entry], slots: Slots, recovered: Mapping[int, bytes]
) -> None:
    """Copy the chunks in `slots` into `draft` at their old positions, from `recovered` or else from the stored pack.

    The other entries of `rows` are listed in the index without their data.
    """

    def add(group: list[int], chunks: dict[int, bytes]) -> None:
        for slot in group:
            if slots >> slot & 1 and (slot not in chunks or slot not in rows):
                raise Damaged(f"pack {draft.id.hex()} lacks chunks")
            while draft.slots < slot:
                draft.add(ZEROS, 0, b"")
            draft.add(*rows[slot], compress(chunks[slot]) if slot in chunks else b"")
        draft.flush()

    for group in in_groups(sorted({*rows, *layout.slot_numbers(slots)}), _SLOTS_AT_ONCE):
        chunks = await pack_store.chunks(
            draft.id, (slot for slot in group if slots >> slot & 1 and slot not in recovered)
        )
        await on_disk(add, group, {**chunks, **recovered})


async def _write(store: MaintainedStore, draft: Draft, generation: int) -> int:
    return await draft.store(store.pack_store, Description(draft.id.hex(), store.zone, store.name), generation)


async def replace_corrupt_copies(pack_store: PackStore, container: bytes) -> tuple[int, bool]:
    """Overwrite each corrupt copy of a pack or manifest with an intact copy of the same version, if one exists.

    Return the number of corrupt copies found, and whether all were replaced and no chunk is lost.
    """
    copies = [(copy, await copy.verified_index()) for copy in await pack_store.copies(container)]
    intact = {copy.name: copy for copy, index in copies if index is not None}
    for copy, index in copies:
        if index is None and copy.name in intact:
            good = intact[copy.name]
            async with aclosing(good.pieces(0, good.size)) as body:
                await copy.place.write(copy.name, body, good.size)
            logger.warning("replaced a corrupt copy of %s by a good copy", copy.name)
    is_sound = all(copy.name in intact if index is None else not index.lost for copy, index in copies)
    return sum(index is None for _, index in copies), is_sound
