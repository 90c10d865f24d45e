"""Trash: deleted images whose data this zone keeps for `[deletion] delay_h`, so that an operator can undelete them."""

from collections.abc import Iterator
from itertools import islice
from uuid import UUID

from zonegw.config.deletion import DeletionRules
from zonegw.database.running_clock import RunningClock
from zonegw.database.store import Txn, u64, unpack
from zonegw.records import Image, Location, TrashRow

HOUR_MS = 3_600_000


class Trash:
    """`graves` by UUID: {"image", "locations" in this zone, "since_us", "due_ms"}; `graves_due` in the order of due_ms.

    The delay counts only while the gateway runs (`RunningClock`).
    """

    def __init__(self, clock: RunningClock, rules: DeletionRules) -> None:
        self.clock = clock
        self._delay_ms = int(rules.delay_h * HOUR_MS)
        self._strangers_delay_ms = max(self._delay_ms, int(rules.strangers_delay_h * HOUR_MS))

    def put(
        self, txn: Txn, image: Image, own: list[Location], now_us: int, *, by_stranger: bool = False, keep_s: int = 0
    ) -> bool:
        """Keep the data of a deleted image; False if no delay is configured. A second delete of the image does not
        extend the delay, but may know of more data. `by_stranger`: see `DeletionRules`. `keep_s` is the delay of a
        replication rule."""
        key = UUID(image["uuid"]).bytes
        trashed: TrashRow | None = txn.row("graves", key)
        delay_ms = max(self._strangers_delay_ms if by_stranger else self._delay_ms, keep_s * 1000)
        if trashed is None and not delay_ms:
            return False
        if trashed is None:
            due_ms = self.clock.now_ms() + delay_ms
            trashed = {"image": image, "locations": own, "since_us": now_us, "due_ms": due_ms}
            txn.put("graves_due", _due_key(trashed), b"")
            self.clock.save(txn)
        known = {location["key"] for location in trashed["locations"]}
        trashed["locations"] += [location for location in own if location["key"] not in known]
        # An image that was deleted before the registry numbered it may have its number by now.
        trashed["image"]["number"] = image["number"] or trashed["image"]["number"]
        txn.put_row("graves", key, trashed)
        return True

    def get(self, txn: Txn, uuid: str) -> TrashRow | None:
        trashed: TrashRow | None = txn.row("graves", UUID(uuid).bytes)
        return trashed

    def all(self, txn: Txn) -> Iterator[TrashRow]:
        """In the order in which their delays end."""
        for key, _ in txn.scan("graves_due"):
            yield unpack(txn.get("graves", key[8:]) or b"")

    def remove(self, txn: Txn, trashed: TrashRow) -> None:
        """Delete the row; the caller decides what happens to the data."""
        txn.delete("graves", UUID(trashed["image"]["uuid"]).bytes)
        txn.delete("graves_due", _due_key(trashed))

    def expired(self, txn: Txn, rows_max: int) -> list[bytes]:
        """Images whose delay has ended: their keys in `graves_due`."""
        due = txn.scan("graves_due", b"", u64(self.clock.now_ms() + 1))
        return [key for key, _ in islice(due, rows_max)]

    def at(self, txn: Txn, due: bytes) -> TrashRow:
        """The image with this key in `graves_due`."""
        trashed: TrashRow = txn.row("graves", due[8:])
        return trashed

    def left_s(self, trashed: TrashRow) -> float:
        """Seconds until the delay ends, if the gateway keeps running."""
        left_ms = trashed["due_ms"] - self.clock.now_ms()
        return max(0, left_ms) / 1000


def _due_key(trashed: TrashRow) -> bytes:
    return u64(trashed["due_ms"]) + UUID(trashed["image"]["uuid"]).bytes
