"""The outbox stores notification events in the zone's database until the broker has confirmed them.

Its rows are in the table `meta`.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator

import msgspec

from raftreg.service.limit_use import Use
from zonegw.database import schema
from zonegw.database.store import Txn, u64
from zonegw.database.write_queue import WriteQueue
from zonegw.records import Event, OutboxTotals

logger = logging.getLogger(__name__)

# About 400,000 events of usual images.
OUTBOX_MAX_BYTES = 256 << 20
# The longest time that an event waits for the registry's response to its write, and holds later events back.
HOLD_US = 30_000_000
# How long the status reports dropped events.
LOSS_SHOWN_US = 3_600_000_000
# Only these events may fill the second half of the outbox, because billing starts and ends with them.
_ESSENTIAL = ("image.create", "image.upload", "image.activate", "image.delete")


def totals(txn: Txn) -> OutboxTotals:
    return txn.row(schema.OUTBOX_TOTALS) or OutboxTotals()


class Outbox:
    """The durable, bounded queue of events for the broker. `filled` is set after each commit that adds events."""

    def __init__(self, queue: WriteQueue, max_bytes: int, now_us: Callable[[], int]) -> None:
        self._queue = queue
        self._max_bytes = min(max_bytes, OUTBOX_MAX_BYTES)
        self.now_us = now_us
        self.filled = asyncio.Event()

    def add(self, txn: Txn, event: Event) -> None:
        """Append an event, or drop it if the outbox has no space, so that a broker's outage never blocks a write.

        Events that billing doesn't depend on are already dropped when the outbox is half full.
        """
        sums = totals(txn)
        row = msgspec.msgpack.encode(event)
        max_bytes = self._max_bytes if event.type in _ESSENTIAL else self._max_bytes // 2
        if sums.size + len(row) > max_bytes:
            return self.count_dropped(txn, 1, "the outbox is full")
        sums.added += 1
        sums.waiting += 1
        sums.size += len(row)
        txn.put(schema.OUTBOX, u64(self._queue.highest_position(txn)) + u64(sums.added), row)
        txn.set_row(schema.OUTBOX_TOTALS, sums)
        return txn.after_commit(self.filled.set)

    def use(self, txn: Txn) -> Use:
        """Return the size of the waiting events, and the size from which `add` begins to drop events."""
        return Use(totals(txn).size, self._max_bytes // 2)

    def count_dropped(self, txn: Txn, count: int, reason: str) -> None:
        sums = totals(txn)
        if not self.has_dropped_lately(sums):
            logger.error("notifications are being dropped: %s", reason)
        sums.dropped += count
        sums.dropped_us = self.now_us()
        txn.set_row(schema.OUTBOX_TOTALS, sums)

    def has_dropped_lately(self, sums: OutboxTotals) -> bool:
        return sums.dropped > 0 and self.now_us() - sums.dropped_us < LOSS_SHOWN_US

    def remove(self, txn: Txn, keys: list[bytes]) -> None:
        sums = totals(txn)
        for key in keys:
            if (row := txn.get(schema.OUTBOX, key)) is not None:
                txn.delete(schema.OUTBOX, key)
                sums.waiting -= 1
                sums.size -= len(row)
        txn.set_row(schema.OUTBOX_TOTALS, sums)

    def retract(self, txn: Txn, position: int) -> bool:
        """Remove the events of the refused write at `position` that are still held back.

        Return whether there were any.
        """
        rows = _events(txn, u64(position), u64(position + 1))
        if keys := [key for key, event in rows if event and self._is_held(event)]:
            self.remove(txn, keys)
        return bool(keys)

    def _is_held(self, event: Event) -> bool:
        return event.awaits > 0 and abs(self.now_us() - event.at_us) < HOLD_US

    def due(self, txn: Txn) -> Iterator[tuple[bytes, Event | None]]:
        """Yield (row key, event) for the events that can be sent now, in order. The event of a corrupt row is None."""
        for key, event in _events(txn):
            if event and self._is_held(event) and self._queue.get(txn, event.awaits) is not None:
                return
            yield key, event

    def oldest_s(self, txn: Txn) -> float:
        first = next((event for _, event in _events(txn) if event), None)
        return 0 if first is None else max(0, self.now_us() - first.at_us) / 1e6


def _events(txn: Txn, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, Event | None]]:
    for key, row in txn.scan(schema.OUTBOX, start, end):
        try:
            yield key, msgspec.msgpack.decode(row, type=Event)
        except (msgspec.DecodeError, ValueError):
            yield key, None
