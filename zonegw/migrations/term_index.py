"""Rebuilds the terms in the listing index (`database.terms`), once the feature level rules out release 0.6.0.

That release leaves stale terms, and omits others. So a first pass deletes all terms, and a second pass adds those of
every image. Writes keep the terms of their images correct meanwhile. Each step commits with its position, which is
the code of the pass and its last key.
"""

import logging
import time
from itertools import islice

from raftreg.service.pacing import Pace
from raftreg.service.workers import Due, Worker
from zonegw.database import level, listing, schema, terms
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import DamagedRow, Txn
from zonegw.database.subsystem import Database
from zonegw.database.table import prefix_end
from zonegw.errors import StorageFull

logger = logging.getLogger(__name__)

# A step takes some milliseconds.
STEP_KEYS = 1000
STEP_IMAGES = 100
_PACE = Pace(busy_share=0.2)
# How often the level is read.
PERIOD_S = 5.0
_DELETING = b"d"
_ADDING = b"a"


def prepare(txn: Txn) -> None:
    """Decide at a leader's start whether the terms need a rebuild. Those of a new database don't."""
    is_new = txn.get(schema.BULK_COPY) is None and not txn.count(schema.LISTING)
    if is_new and txn.get(schema.FEED_POSITION) is None and level.last_reported(txn) is None:
        txn.put(schema.TERM_INDEX, b"", terms.COMPLETE)
    terms.distrust_below_level(txn)


def worker(db: Database) -> Worker:
    """Return the worker that rebuilds the terms in throttled steps, whenever that is due."""
    store = db.store

    async def step_if_due() -> Due | None:
        if not is_due(store.read()):
            return None
        began = time.perf_counter()
        with store.transaction() as txn:
            step(txn, db.catalogue, db.config.zone)
        busy_s = time.perf_counter() - began
        await store.durable()
        if terms.is_complete(store.read()):
            logger.info("the index of tags, checksums and properties is complete")
        return Due(_PACE.rest_s(busy_s))

    return Worker(step_if_due, PERIOD_S, retry_on=(StorageFull, DamagedRow))


def is_due(txn: Txn) -> bool:
    """Return whether the rebuild should take a step. It waits for a bulk copy, which writes terms before images."""
    return level.in_force(txn) >= terms.LEVEL and not terms.is_complete(txn) and txn.get(schema.BULK_COPY) is None


def step(txn: Txn, catalogue: Catalogue, zone: str) -> None:
    """Take the next step of the rebuild."""
    progress = terms.progress(txn)
    after = progress[1:]
    progress = _add(txn, catalogue, zone, after) if progress.startswith(_ADDING) else _delete(txn, after)
    txn.put(schema.TERM_INDEX, b"", progress)


def _delete(txn: Txn, after: bytes) -> bytes:
    for prefix in listing.with_unlisted([terms.PREFIX]):
        rows, _ = txn.page(schema.LISTING, max(after, prefix), STEP_KEYS, prefix_end(prefix))
        for key, _ in rows:
            txn.delete(schema.LISTING, key)
        if rows:
            return _DELETING + rows[-1][0]
    return _ADDING


def _add(txn: Txn, catalogue: Catalogue, zone: str, after: bytes) -> bytes:
    entries = list(islice(listing.walk(txn, listing.EVERY, "id", reverse=False, after=after), STEP_IMAGES))
    for _, uuid in entries:
        if (image := catalogue.get(txn, uuid)) is not None:
            txn.put_keys(schema.LISTING, listing.term_keys(image, zone))
    return _ADDING + entries[-1][0] if len(entries) == STEP_IMAGES else terms.COMPLETE
