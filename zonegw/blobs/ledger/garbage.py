"""Garbage: image data that no image owns, listed for removal in the transaction that took away their owner.

A crash after that transaction leaks nothing: the list is durable, and `zonegw.blobs.collector` works through it. The
registry is asked first whether an image has the data, since this database may be an older copy, and the registry may
have been restored. Some data are removed without asking, even during a partition: those that the registry can't know
of, prefetched copies, uploads that another zone has withdrawn, and those that `zonegw.blobs.unconfirmed_deletes` has
released.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from zonegw.blobs.ledger import owners
from zonegw.database import schema
from zonegw.database.store import Txn, pack
from zonegw.database.table import DataKey, StoredTable
from zonegw.records import KEY_MAX_BYTES, FarGarbageRow, GarbageRow, Location

GarbageTable = StoredTable[DataKey, Any]
"""One of the two lists of garbage: `schema.GARBAGE` or `schema.FAR_GARBAGE`."""


def copy_of(row_key: bytes) -> tuple[str, str, str]:
    """Split the key of a row in the table `garbage_copies` into gateway, store and data key."""
    gateway, store, key = row_key.decode().split("\x00")
    return gateway, store, key


class Garbage:
    """The ledger's lists of the data that garbage collection must delete.

    The table `garbage` has the keys in this zone, and `far_garbage` the keys that this zone uploaded to another. The
    events `listed` and `far_listed` are set after a commit that adds to them.
    """

    def __init__(self, zone: str, now_us: Callable[[], int], has_caught_up: Callable[[], bool]) -> None:
        """Set up the garbage lists of `zone`.

        `has_caught_up()` returns whether the catalogue has received all that the registry had when this process
        started.
        """
        self._zone = zone
        self._now_us = now_us
        self.has_caught_up = has_caught_up
        self._unsent: set[str] = set()
        self.listed = asyncio.Event()
        self.far_listed = asyncio.Event()

    def note_new(self, key: str) -> None:
        """Remember that the registry doesn't know this new key, so that its data can be deleted without asking."""
        self._unsent.add(key)

    def note_named(self, keys: Iterable[str]) -> None:
        """Remember that writes to the registry now refer to these keys, so that the registry is asked before their data
        are deleted.
        """
        self._unsent.difference_update(keys)

    def note_withdrawn(self, keys: Iterable[str]) -> None:
        """Allow the deletion of these keys' data without asking the registry, as when the pending writes that refer to
        them were dropped before being sent.
        """
        self._unsent.update(keys)

    def is_unsent(self, key: str) -> bool:
        """Return whether the key's data may be deleted without asking the registry, normally because the key was never
        sent there.

        This is tracked only in the memory of this process.
        """
        return key in self._unsent

    def discard(self, txn: Txn, locations: Iterable[Location], ground: str | None = None) -> None:
        """List the data of these locations as garbage. `ground` is the reason to log when local data are removed.

        Locations without a zone, or with an empty or overlong key, hold no data and are skipped.
        """
        for location in locations:
            if not 0 < len(location["key"].encode()) <= KEY_MAX_BYTES:
                continue
            if location["zone"] == self._zone:
                self.add(txn, location["key"], location["store"], placed_by=location.get("placed_by"))
                self.annotate(txn, location["key"], ground)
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
        """List data in this zone as garbage, and drop the record of their owner.

        `placed_by` is the other zone that uploaded them, if any. `number` and `keys` are the number and all local data
        keys of the deleted image that they belonged to.
        """
        listed = txn.row(schema.GARBAGE, key.encode())
        row: GarbageRow = listed or {"since_us": self._now_us(), "store": store}
        if placed_by is not None:
            row["placed_by"] = placed_by
        if (sha512 := owners.measured(txn, key)) is not None:
            row["sha512"] = sha512
        if (uuid := owners.owner(txn, key)) is not None:
            row["image"] = uuid
        if keys is not None:
            row["number"] = number
            row["keys"] = keys
        txn.put_row(schema.GARBAGE, key.encode(), row)
        txn.delete(schema.DEPOSITS, key.encode())
        owners.forget(txn, key)
        txn.after_commit(self.listed.set)

    @staticmethod
    def annotate(txn: Txn, key: str, ground: str | None, image: str | None = None, epoch: int | None = None) -> None:
        """Add the given fields to the key's existing garbage row. `ground` is the reason to log when the data are
        removed.
        """
        if not (ground or image or epoch):
            return
        row = txn.required_row(schema.GARBAGE, key.encode())
        if ground:
            row["ground"] = ground
        if image:
            row["image"] = image
        if epoch:
            row["epoch"] = epoch
        txn.put_row(schema.GARBAGE, key.encode(), row)

    @staticmethod
    def note_spare(txn: Txn, key: str) -> None:
        """Mark listed garbage as a prefetched copy, which is deleted without asking the registry.

        The registry would only repeat what this zone has reported.
        """
        txn.put_row(schema.GARBAGE, key.encode(), txn.required_row(schema.GARBAGE, key.encode()) | {"is_spare": True})

    @staticmethod
    def is_spare(txn: Txn, key: bytes) -> bool:
        return pack("is_spare") + pack(True) in (txn.get(schema.GARBAGE, key) or b"")  # a corrupt row fails later

    def add_orphan(self, txn: Txn, key: str, store: str) -> None:
        """List an orphan, which is an object that belongs to no image, as garbage at an operator's request."""
        self.add(txn, key, store)
        txn.put_row(schema.GARBAGE, key.encode(), txn.required_row(schema.GARBAGE, key.encode()) | {"is_orphan": True})
        self.annotate(txn, key, "an operator has deleted the orphan")

    @staticmethod
    def keep(txn: Txn, table: GarbageTable, key: str, uuid: str) -> None:
        """Remove the key from the garbage `table`, because the registry reports that the image `uuid` owns the data."""
        if table is schema.GARBAGE:
            owners.restore(txn, uuid, key)
        txn.delete(table, key.encode())

    def note_removed(self, txn: Txn, table: GarbageTable, key: str) -> None:
        """Delete the key's row from the garbage `table`, once garbage collection is done with it."""
        txn.delete(table, key.encode())
        self._unsent.discard(key)

    @staticmethod
    def add_copies(txn: Txn, key: str, store: str, gateways: Iterable[str]) -> None:
        """Record that these gateways of the group may still have a copy of deleted data, to be removed later."""
        for gateway in gateways:
            txn.put(schema.GARBAGE_COPIES, f"{gateway}\x00{store}\x00{key}".encode(), b"")

    @staticmethod
    def copy_removed(txn: Txn, row_key: bytes) -> None:
        txn.delete(schema.GARBAGE_COPIES, row_key)

    def add_far(self, txn: Txn, key: str, zone: str) -> None:
        """List data in another zone as garbage. That zone will be asked to delete them, unless an image owns them."""
        txn.put_row(schema.FAR_GARBAGE, key.encode(), FarGarbageRow(zone=zone))
        txn.after_commit(self.far_listed.set)
