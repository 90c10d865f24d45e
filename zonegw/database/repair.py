"""Repair of the listing indexes and the usage after the rows of an image were dropped without being read.

It is then unknown under which values the image was indexed, so a pass reads the whole index for its UUID. That takes
minutes with millions of images: it goes in steps, each of which commits with the position of the next. Until its end,
readers check every entry (`Catalogue.walk`). The entries that it finds name the project whose usage is counted again.
"""

import asyncio
import time
from collections.abc import Callable
from itertools import islice

from zonegw.database import listing, usage
from zonegw.database.store import Store, Txn, uuid_text
from zonegw.records import Image

# Rows of `meta`: the pass under way as [next entry, keys of its images], and one row for each image of a later pass.
_PREFIX = b"repair."
_PASS = _PREFIX + b"pass"
_WAITING = _PREFIX + b"waiting."
_PASS_IMAGES_MAX = 256
# Takes a few milliseconds.
STEP_ENTRIES = 4096
# Of the event loop's time.
_BUSY_PART = 0.2

Read = Callable[[Txn, str], Image | None]
"""The image with a UUID as readers see it."""


def note_dropped(txn: Txn, key: bytes) -> None:
    """The image with this key has lost its rows, and its entries and its share of the usage have stayed."""
    txn.put("meta", _WAITING + key, b"")


def is_due(txn: Txn) -> bool:
    """Whether the index may have entries that don't fit their image."""
    return next(txn.scan("meta", _PREFIX, listing.successor(_PREFIX)), None) is not None


def note_left(txn: Txn, image: Image, key: bytes) -> None:
    """The image has left its owner's scope, where a pass would have found it."""
    if txn.get("meta", _WAITING + key) is not None or key in (txn.row("meta", _PASS) or (b"", ()))[1]:
        usage.doubt(txn, image["owner"])


async def run(store: Store, read: Read, zone: str) -> None:
    """The background task; it never returns."""
    while True:
        if not (is_due(store.read()) or usage.is_doubted(store.read())):
            await asyncio.sleep(store.limits.retry_delay_max_s)
            continue
        began = time.perf_counter()
        with store.transaction() as txn:
            step(txn, read, zone)
        busy_s = time.perf_counter() - began
        await store.durable()
        await asyncio.sleep(busy_s * (1 / _BUSY_PART - 1))


def step(txn: Txn, read: Read, zone: str) -> None:
    """Do a bounded part of the work. The usage is counted through the index, so that comes first."""
    if not is_due(txn):
        usage.count_some(txn, read)
        return
    after, keys = txn.row("meta", _PASS) or (b"", _take_waiting(txn))
    entries = [entry for entry, _ in islice(txn.scan("listing", after), STEP_ENTRIES)]
    dropped = set(keys)
    for entry in [entry for entry in entries if entry[-16:] in dropped]:
        if (owner := listing.owner_in(entry)) is not None:
            usage.doubt_hashed(txn, owner)
        if entry not in listing.keys(read(txn, uuid_text(entry[-16:])), zone=zone):
            txn.delete("listing", entry)
    if len(entries) == STEP_ENTRIES:
        txn.put_row("meta", _PASS, [entries[-1] + b"\x00", keys])
    else:
        txn.delete("meta", _PASS)


def _take_waiting(txn: Txn) -> list[bytes]:
    rows = [row for row, _ in islice(txn.scan("meta", _WAITING, listing.successor(_WAITING)), _PASS_IMAGES_MAX)]
    for row in rows:
        txn.delete("meta", row)
    return [row.removeprefix(_WAITING) for row in rows]
