"""Repairs the listing indexes and the project usage after an image's rows were dropped without being read.

The values under which the image was indexed are then unknown, so a pass scans the whole index for its UUID. That takes
minutes with millions of images, so the pass runs in steps, each of which commits with the position of the next. Until
it ends, readers check every entry (`Catalogue.walk`). The image's entries also identify the project whose usage is
recounted.

An image that must be fetched again keeps its entries until then, so that exactly the lists which would have it fail.
"""

import time
from collections.abc import Callable
from itertools import islice

from raftreg.service.pacing import Pace
from raftreg.service.workers import Due, Worker
from zonegw.database import listing, quarantine, schema, usage
from zonegw.database.store import Store, Txn, uuid_text
from zonegw.database.table import UuidKey
from zonegw.records import Image

_PASS_IMAGES_MAX = 256
# Index entries per step; a step takes a few milliseconds.
STEP_ENTRIES = 4096
# The fraction of the event loop's time that the repair may use.
_PACE = Pace(busy_share=0.2)

Read = Callable[[Txn, str], Image | None]
"""A function that returns the image with a given UUID as readers see it."""


def note_dropped(txn: Txn, key: UuidKey) -> None:
    """Schedule a repair of the listing index and the project usage, which still include an image whose rows were
    dropped.
    """
    txn.put(schema.REPAIR_WAITING, key, b"")


def is_due(txn: Txn) -> bool:
    """Return whether a repair is scheduled or running, so that the listing index may have stale entries."""
    return txn.get(schema.REPAIR_PASS) is not None or next(txn.scan(schema.REPAIR_WAITING), None) is not None


def note_owner_change(txn: Txn, image: Image, key: UuidKey) -> None:
    """Schedule a recount of the former owner's usage if an image that awaits repair was removed or changed owner.

    The repair pass would no longer find the image among that owner's index entries.
    """
    awaits_repair = txn.get(schema.REPAIR_WAITING, key) is not None
    if not awaits_repair:
        running_pass = txn.row(schema.REPAIR_PASS) or (b"", ())
        awaits_repair = key in running_pass[1]
    if awaits_repair:
        usage.schedule_recount(txn, image["owner"])


def worker(store: Store, read: Read, zone: str) -> Worker:
    """Return the worker that repairs the index and recounts usage in throttled steps, whenever either is scheduled."""

    async def step_if_due() -> Due | None:
        if not (_has_work(store.read()) or usage.is_recount_due(store.read())):
            return None
        began = time.perf_counter()
        with store.transaction() as txn:
            step(txn, read, zone)
        busy_s = time.perf_counter() - began  # without the wait for the disk
        await store.durable()
        return Due(_PACE.rest_s(busy_s))

    return Worker(step_if_due, store.limits.retry_delay_max_s)


def step(txn: Txn, read: Read, zone: str) -> None:
    """Run one bounded step of the index repair or, once that is done, of the usage recount, which relies on the
    index.
    """
    if not _has_work(txn):
        usage.recount_step(txn, read)
        return
    start, keys = txn.row(schema.REPAIR_PASS) or (b"", _take_waiting(txn))
    # The row has the lowest key that is left: the last key that was read, and a zero byte.
    entries, last = txn.page(schema.LISTING, start[:-1], STEP_ENTRIES)
    dropped = set(keys)
    for entry in [entry for entry, _ in entries if entry[-16:] in dropped]:
        if (owner := listing.owner_in(entry)) is not None:
            usage.schedule_recount_hashed(txn, owner)
        if entry not in listing.keys(read(txn, uuid_text(entry[-16:])), zone=zone):
            txn.delete(schema.LISTING, entry)
    if last is not None:
        txn.set_row(schema.REPAIR_PASS, (last + b"\x00", keys))
    else:
        txn.delete(schema.REPAIR_PASS)


def _has_work(txn: Txn) -> bool:
    return txn.get(schema.REPAIR_PASS) is not None or bool(_repairable(txn))


def _repairable(txn: Txn) -> list[bytes]:
    """Return the keys of the images for the next pass."""
    keys = (key for key, _ in txn.scan(schema.REPAIR_WAITING) if not quarantine.awaits_fetch(txn, key))
    return list(islice(keys, _PASS_IMAGES_MAX))


def _take_waiting(txn: Txn) -> list[bytes]:
    keys = _repairable(txn)
    for key in keys:
        txn.delete(schema.REPAIR_WAITING, UuidKey(key))
    return keys
