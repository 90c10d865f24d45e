"""What a sweep does with a single container: repacking, and repair from other copies."""

import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing, closing
from pathlib import Path

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import ZEROS, Damaged, compress
from zonegw.blobs.dedup.layout import GENERATIONS, Index, Slots
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.dedup.scratch import Draft, on_disk

logger = logging.getLogger(__name__)

# The dead part from which a pack is rewritten. It is larger for late generations, so that they last until under a
# hundredth of the pack is left.
_DEAD_PART, _LATE_DEAD_PART = 1 / 6, 1 / 2
_SLOTS_AT_ONCE = 128


def is_wasteful(index: Index, live: Slots, generation: int) -> bool:
    dead_bytes = index.offsets[-1] - sum(map(index.stored_bytes, layout.each(live)))
    part = _DEAD_PART if generation < GENERATIONS - 6 else _LATE_DEAD_PART
    return generation + 1 < GENERATIONS and dead_bytes >= part * index.offsets[-1]


async def _readable(pack_store: PackStore, pack: bytes, live: Slots) -> AsyncGenerator[dict[int, bytes]]:
    slots = layout.each(live)
    for at in range(0, len(slots), _SLOTS_AT_ONCE):
        yield await pack_store.chunks(pack, slots[at : at + _SLOTS_AT_ONCE])


async def lost_of(pack_store: PackStore, pack: bytes, live: Slots) -> Slots:
    """The slots that no copy has intact."""
    if await pack_store.index(pack, is_fresh=True) is not None:
        async for found in _readable(pack_store, pack, live):
            live -= sum(1 << slot for slot in found)
    return live


async def repack(pack_store: PackStore, directory: Path, index: Index, live: Slots, generation: int) -> int:
    """Write a generation with the live chunks, each in the slot that it had; returns its size. Raises Damaged if one
    can't be read, StorageFull, DataUnavailable."""
    pack, left = bytes.fromhex(index.description.id), live.bit_count()

    def add(found: dict[int, bytes]) -> None:
        for slot in sorted(found):
            while draft.slots < slot:
                draft.add(ZEROS, 0, b"")
            draft.add(*index.entry(slot), compress(found[slot]))
        draft.flush()

    with closing(Draft(directory, pack)) as draft:
        if all(map(index.stored_bytes, layout.each(live))):
            async for found in _readable(pack_store, pack, live):
                await on_disk(add, found)
                left -= len(found)
        if left:
            raise Damaged(f"pack {pack.hex()} lacks chunks")
        return await draft.store(pack_store, index.description.for_pack(pack), generation)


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
