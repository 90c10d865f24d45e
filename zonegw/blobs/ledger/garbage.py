"""Garbage: image data that no image owns, listed for removal in the transaction that took away their owner.

A crash after that transaction leaks nothing: the list is durable, and `zonegw.blobs.collector` works through it.
The registry is asked first whether an image has the data, since this database may be an older copy, and the registry
may have been restored. Without the link, only data are removed of which the registry can't know.
"""

import asyncio
from collections.abc import Callable, Iterable

from zonegw.blobs.ledger import owners
from zonegw.database.store import Txn, pack
from zonegw.records import KEY_MAX_BYTES, GarbageRow, Location

# Copies at gateways of a group that were away when the data were deleted. The key of a row says all (`copy_of`).
COPIES_TABLE = "garbage_copies"


def copy_of(row_key: bytes) -> tuple[str, str, str]:
    """Gateway, store and data key of a row in COPIES_TABLE."""
    gateway, store, key = row_key.decode().split("\x00")
    return gateway, store, key


class Garbage:
    """`garbage` by key: {"since_us", "store"}, and "number" and "keys" of a deleted image. `far_garbage` by key:
    {"zone"}, data that this zone put into another one. The events are set after each commit that lists something."""

    def __init__(self, zone: str, now_us: Callable[[], int], has_caught_up: Callable[[], bool]) -> None:
        """`has_caught_up`: whether the catalogue has had everything that the registry had when this process began."""
        self._zone = zone
        self._now_us = now_us
        self.has_caught_up = has_caught_up
        self._unsent: set[str] = set()
        self.listed = asyncio.Event()
        self.far_listed = asyncio.Event()

    def note_new(self, key: str) -> None:
        """Data are about to be written under this new key."""
        self._unsent.add(key)

    def note_named(self, keys: Iterable[str]) -> None:
        """Writes to the registry name these data from now on."""
        self._unsent.difference_update(keys)

    def note_withdrawn(self, keys: Iterable[str]) -> None:
        """The writes that name these data are withdrawn, and were never sent."""
        self._unsent.update(keys)

    def is_unsent(self, key: str) -> bool:
        """Whether the registry can't know of the data. That is certain only for what this process has written."""
        return key in self._unsent

    def discard(self, txn: Txn, locations: Iterable[Location], ground: str | None = None) -> None:
        """List the data of these locations. The registry's own locations, whose zone is None, hold no data, nor do
        those with other keys than gateways create. `ground`: see `explain`."""
        for location in locations:
            if not 0 < len(location["key"].encode()) <= KEY_MAX_BYTES:
                continue
            if location["zone"] == self._zone:
                self.add(txn, location["key"], location["store"], placed_by=location.get("placed_by"))
                self.explain(txn, location["key"], ground)
            elif location["zone"] is not None:
                self.add_far(txn, location["key"], location["zone"])

    def add(
        self,
        txn: Txn,
        key: str,
        store: str,
        number: int | None = None,
        keys: list[str] | None = None,
        placed_by: str | None = None,
    ) -> None:
        """List data of this zone, which the zone `placed_by` had put here. `number` and all `keys` are those of the
        deleted image that they belonged to."""
        listed: GarbageRow | None = txn.row("garbage", key.encode())
        row: GarbageRow = listed or {"since_us": self._now_us(), "store": store}
        if placed_by is not None:
            row["placed_by"] = placed_by
        if (sha512 := owners.measured(txn, key)) is not None:
            row["sha512"] = sha512
        if (uuid := owners.owner(txn, key)) is not None:
            row["image"] = uuid
        if keys is not None:
            row["number"], row["keys"] = number, keys
        txn.put_row("garbage", key.encode(), row)
        txn.delete("deposits", key.encode())
        owners.forget(txn, key)
        txn.after_commit(self.listed.set)

    @staticmethod
    def explain(txn: Txn, key: str, ground: str | None, image: str | None = None, epoch: int | None = None) -> None:
        """Add what is given to the `GarbageRow` of listed data. With a `ground`, their removal is logged."""
        if more := {name: value for name, value in (("ground", ground), ("image", image), ("epoch", epoch)) if value}:
            txn.put_row("garbage", key.encode(), txn.row("garbage", key.encode()) | more)

    @staticmethod
    def note_spare(txn: Txn, key: str) -> None:
        """The listed data were a prefetched copy. The registry isn't asked: it only repeats what this zone has said."""
        txn.put_row("garbage", key.encode(), txn.row("garbage", key.encode()) | {"is_spare": True})

    @staticmethod
    def is_spare(txn: Txn, key: bytes) -> bool:
        return pack("is_spare") + pack(True) in (txn.get("garbage", key) or b"")  # a damaged row fails later

    def add_orphan(self, txn: Txn, key: str, store: str) -> None:
        """List data of this zone of which nothing is known."""
        self.add(txn, key, store)
        txn.put_row("garbage", key.encode(), txn.row("garbage", key.encode()) | {"is_orphan": True})
        self.explain(txn, key, "an operator has deleted the orphan")

    @staticmethod
    def keep(txn: Txn, table: str, key: str, uuid: str) -> None:
        """The registry says that this image has the data, so they are no garbage."""
        if table == "garbage":
            owners.restore(txn, uuid, key)
        txn.delete(table, key.encode())

    def removed(self, txn: Txn, table: str, key: str) -> None:
        """The data are deleted from their store."""
        txn.delete(table, key.encode())
        self._unsent.discard(key)

    @staticmethod
    def add_copies(txn: Txn, key: str, store: str, gateways: Iterable[str]) -> None:
        """List the copies of deleted data that these gateways may have."""
        for gateway in gateways:
            txn.put(COPIES_TABLE, f"{gateway}\x00{store}\x00{key}".encode(), b"")

    @staticmethod
    def copy_removed(txn: Txn, row_key: bytes) -> None:
        txn.delete(COPIES_TABLE, row_key)

    def add_far(self, txn: Txn, key: str, zone: str) -> None:
        """List data of another zone, which will be asked to remove them unless one of its images owns them."""
        txn.put_row("far_garbage", key.encode(), {"zone": zone})
        txn.after_commit(self.far_listed.set)
