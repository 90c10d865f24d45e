"""Adds checksums to the rows of a machine's own LMDB environment, once the feature level rules out release 0.6.0.

That release can't read such rows. So they lose their checksums again if the registry reports a lower level, as after a
restore. The gateway keeps working meanwhile: each step commits with the key up to which the rows have checksums.
"""

import logging
import time
from collections.abc import Callable, Iterable

from raftreg.service.pacing import Pace
from raftreg.service.workers import Due, Worker
from zonegw.database import level, schema
from zonegw.database.checksums import CODES
from zonegw.database.local_store import LocalStore
from zonegw.database.local_txn import ALL_ROWS, NO_ROWS, LocalTxn
from zonegw.database.store import Txn
from zonegw.errors import StorageFull

logger = logging.getLogger(__name__)

LEVEL = 9
# A step takes some milliseconds, and changes about this much of the file.
STEP_ROWS = 2000
_STEP_BYTES = 1 << 20
_PACE = Pace(busy_share=0.2)
# The free space that is left to clients, as a part of the size of the database.
_ROOM_MIN_PART = 0.1
# How often the level is read.
PERIOD_S = 5.0


def worker(store: LocalStore, zone_rows: Callable[[], Txn]) -> Worker:
    """Return the worker that converts `store` to the format of the level that the zone's database has recorded."""

    async def convert() -> Due | None:
        known_level = level.last_reported(zone_rows())
        if known_level is None:
            return None
        wanted = ALL_ROWS if known_level >= LEVEL else NO_ROWS
        if store.checked_below == wanted:
            return None
        began = time.perf_counter()
        await store.ready()
        if wanted == ALL_ROWS:
            _check_room(store)
        with store.converting() as txn:
            step(txn, wanted)
        busy_s = time.perf_counter() - began
        await store.durable()
        if store.checked_below == wanted:
            logger.info("the database of this gateway has the format of feature level %d", known_level)
        return Due(_PACE.rest_s(busy_s))

    return Worker(convert, PERIOD_S, retry_on=(StorageFull,))


def _check_room(store: LocalStore) -> None:
    """Raise StorageFull before the conversion takes the space that clients need. It splits pages that were full."""
    store.check_free_space()
    if store.room_bytes < _ROOM_MIN_PART * store.used_bytes():
        raise StorageFull("the rows can't get their checksums: free disk space, or raise limits.store_soft_limit_bytes")


def step(txn: LocalTxn, wanted: bytes) -> None:
    """Rewrite the next rows, and move `txn.checked_below` past them. `wanted` is its goal, ALL_ROWS or NO_ROWS."""
    is_adding = wanted == ALL_ROWS
    current_code = txn.checked_below[:1]
    for table in schema.STORED if is_adding else reversed(schema.STORED):
        code = CODES[table.name]
        is_done = code < current_code if is_adding else code > current_code
        if is_done:
            continue
        key = txn.checked_below[1:] if code == current_code else None
        rows = _first(txn.scan(table, key or b"") if is_adding else txn.scan(table, b"", key, reverse=True))
        if rows:
            txn.checked_below = code + rows[-1][0] + (b"\x00" if is_adding else b"")
            for key, value in rows:
                txn.put(table, key, value)
            return
    txn.checked_below = wanted


def _first(rows: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return as many of the rows as a step rewrites."""
    taken = []
    size = 0
    for row in rows:
        taken.append(row)
        size += len(row[1])
        if len(taken) == STEP_ROWS or size >= _STEP_BYTES:
            break
    return taken
