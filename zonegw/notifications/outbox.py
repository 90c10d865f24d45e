"""The outbox stores notification events in the zone's database until the broker has confirmed them.

Its rows are in the table `meta`, because gateways of earlier releases replicate that table. The key `outbox` holds the
`Totals`. The key of an `Event` is `outbox/`, the queue position of the latest write, and a sequence number.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import Any
from uuid import uuid4

import msgspec

from zonegw.database.store import Txn, u64
from zonegw.database.write_queue import WriteQueue

logger = logging.getLogger(__name__)

# About 400,000 events of usual images.
OUTBOX_MAX_BYTES = 256 << 20
# The longest time that an event waits for the registry's response to its write, and holds later events back.
HOLD_US = 30_000_000
# How long the status reports dropped events.
LOSS_SHOWN_US = 3_600_000_000
# Only these events may fill the second half of the outbox, because billing starts and ends with them.
_ESSENTIAL = ("image.create", "image.upload", "image.activate", "image.delete")
_TOTALS = b"outbox"
_FIRST = b"outbox/"
_END = b"outbox0"


class Event(msgspec.Struct):
    """One notification event.

    `awaits` is 0, or the queue position of a write whose client waits for the registry. The event is then held back for
    a while, because the registry may refuse that write.
    """

    type: str
    payload: Any
    at_us: int
    priority: str = "info"
    awaits: int = 0
    id: str = msgspec.field(default_factory=lambda: str(uuid4()))


class Totals(msgspec.Struct):
    added: int = 0
    waiting: int = 0
    size: int = 0
    dropped: int = 0
    dropped_us: int = 0


def totals(txn: Txn) -> Totals:
    return msgspec.convert(txn.row("meta", _TOTALS) or {}, Totals)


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
        txn.put("meta", _FIRST + u64(self._queue.highest_position(txn)) + u64(sums.added), row)
        txn.put("meta", _TOTALS, msgspec.msgpack.encode(sums))
        return txn.after_commit(self.filled.set)

    def count_dropped(self, txn: Txn, count: int, reason: str) -> None:
        sums = totals(txn)
        if not self.has_dropped_lately(sums):
            logger.error("notifications are being dropped: %s", reason)
        sums.dropped += count
        sums.dropped_us = self.now_us()
        txn.put("meta", _TOTALS, msgspec.msgpack.encode(sums))

    def has_dropped_lately(self, sums: Totals) -> bool:
        return sums.dropped > 0 and self.now_us() - sums.dropped_us < LOSS_SHOWN_US

    def remove(self, txn: Txn, keys: list[bytes]) -> None:
        sums = totals(txn)
        for key in keys:
            if (row := txn.get("meta", key)) is not None:
                txn.delete("meta", key)
                sums.waiting -= 1
                sums.size -= len(row)
        txn.put("meta", _TOTALS, msgspec.msgpack.encode(sums))

    def retract(self, txn: Txn, position: int) -> bool:
        """Remove the events of the refused write at `position` that are still held back.

        Return whether there were any.
        """
        rows = _events(txn, _FIRST + u64(position), _FIRST + u64(position + 1))
        if keys := [key for key, event in rows if event and self._is_held(event)]:
            self.remove(txn, keys)
        return bool(keys)

    def _is_held(self, event: Event) -> bool:
        return event.awaits > 0 and abs(self.now_us() - event.at_us) < HOLD_US

    def due(self, txn: Txn) -> Iterator[tuple[bytes, Event | None]]:
        """Yield (row key, event) for the events that can be sent now, in order. The event of a corrupt row is None."""
        for key, event in _events(txn, _FIRST, _END):
            if event and self._is_held(event) and self._queue.get(txn, event.awaits) is not None:
                return
            yield key, event

    def oldest_s(self, txn: Txn) -> float:
        first = next((event for _, event in _events(txn, _FIRST, _END) if event), None)
        return 0 if first is None else max(0, self.now_us() - first.at_us) / 1e6


def _events(txn: Txn, start: bytes, end: bytes) -> Iterator[tuple[bytes, Event | None]]:
    for key, row in txn.scan("meta", start, end):
        try:
            yield key, msgspec.msgpack.decode(row, type=Event)
        except (msgspec.DecodeError, ValueError):
            yield key, None
