"""Chooses the generation (version number) of a rewritten pack, so that a delayed write can't destroy needed chunks.

A store may apply a write long after its sender has given up or died. So two writes share a name only if both are
complete (they have every live chunk), or if both have the same slots. The leader reserves the name before it writes.
"""

from collections.abc import AsyncGenerator

from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.dedup.layout import GENERATIONS, Slots
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.ledger.pack_references import keys_below
from zonegw.database import schema
from zonegw.database.store import Txn

COMPLETE: Slots = -1
_LAST = GENERATIONS - 1


def _key(store: MaintainedStore, pack: bytes) -> bytes:
    return f"{store.name}.{pack.hex()}".encode()


async def reserve(store: MaintainedStore, pack: bytes, lowest: int, slots: Slots) -> int:
    """Durably reserve and return the generation (version number) under which to rewrite `pack`.

    `slots` are the chunks to write, or COMPLETE for all that are in use. A retry gets the same generation. Raises
    Damaged for a partial write if only the last generation is left, which is kept for complete writes.
    """
    content = f"{slots:x}"
    with store.database.transaction() as txn:
        reserved, reserved_for = txn.row(schema.PACK_GENERATIONS, _key(store, pack)) or (0, content)
        first_usable = reserved if reserved_for == content else reserved + 1
        generation = min(max(lowest, first_usable), _LAST)
        if generation < _LAST:
            txn.put_row(schema.PACK_GENERATIONS, _key(store, pack), (generation, content))
        elif slots != COMPLETE:
            raise Damaged(f"pack {pack.hex()} has been rewritten too often to allow a partial repair")
    await store.database.durable()
    return generation


def is_reserved(store: MaintainedStore, pack: bytes) -> bool:
    """Return whether a rewrite or repair of the pack has begun, and garbage collection has not completed it."""
    return store.database.read().get(schema.PACK_GENERATIONS, _key(store, pack)) is not None


def reserved_packs(store: MaintainedStore) -> AsyncGenerator[str]:
    """Yield the hexadecimal IDs of the store's packs that have a reserved generation."""
    return store.keys(lambda txn, after: keys_below(txn, schema.PACK_GENERATIONS, _key(store, b""), after))


def release(txn: Txn, store: MaintainedStore, pack: bytes, stored: int | None) -> None:
    """Delete the pack's reserved generation (version number) once it is no longer needed.

    `stored` is the generation that now has all used chunks, or None if the pack was deleted. A higher reservation
    stays.
    """
    row = txn.row(schema.PACK_GENERATIONS, _key(store, pack))
    if row is not None and (stored is None or row[0] <= stored):
        txn.delete(schema.PACK_GENERATIONS, _key(store, pack))
