"""Staged data: complete image data on this zone's disk that wait for an import to make them the image's own.

The rows are kept in memory too, because every read of an image consults them.
"""

from functools import partial
from typing import cast
from uuid import UUID

from zonegw.blobs.ledger.garbage import Garbage
from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import Quarantine
from zonegw.database.running_clock import RunningClock, Timers
from zonegw.database.store import Store, Txn
from zonegw.database.table import UuidKey
from zonegw.records import StagedRow, StoredLocation


class StagedData:
    """The ledger's record of staged data, which wait for an import.

    The table `staged` maps an image's UUID to a location in this zone, with the time of staging in "since_us".
    """

    def __init__(self, quarantine: Quarantine, garbage: Garbage, limits: Limits, clock: RunningClock) -> None:
        self._garbage = garbage
        self._keep_s = limits.staged_keep_h * 3600
        self._timers = Timers(clock, "staged")
        self._staged = {str(UUID(bytes=key)): row for key, row in quarantine.readable(schema.STAGED, StagedRow)}
        self._committed_sizes = self.sizes()

    def __contains__(self, uuid: str) -> bool:
        return uuid in self._staged

    def __len__(self) -> int:
        return len(self._staged)

    def get(self, uuid: str) -> StoredLocation | None:
        """Return the location of the image's staged data, or None if it has none."""
        row = self._staged.get(uuid)
        if row is None:
            return None
        return cast("StoredLocation", {name: value for name, value in row.items() if name != "since_us"})

    def follow(self, txn: Txn, key: UuidKey) -> None:
        """Update the in-memory copy of the row `key` after another gateway of the group has changed it."""
        uuid = str(UUID(bytes=key))
        row = txn.row(schema.STAGED, key)
        self._staged.pop(uuid, None)
        if row is not None:
            self._staged[uuid] = row
        self._set_committed_size(uuid, row)

    def size(self, uuid: str) -> int | None:
        """Return the size of the image's staged data in bytes, or None. Uncommitted changes are included."""
        row = self._staged.get(uuid)
        return None if row is None else row["size"]

    def committed_size(self, uuid: str) -> int | None:
        """Return the size of the image's staged data as of the last commit, which is what clients see; or None."""
        return self._committed_sizes.get(uuid)

    def committed_sizes(self) -> dict[str, int]:
        """Return the sizes of all staged data by image UUID, as of the last commit, which is what clients see."""
        return dict(self._committed_sizes)

    def _set_committed_size(self, uuid: str, row: StagedRow | None) -> None:
        if row is None:
            self._committed_sizes.pop(uuid, None)
        else:
            self._committed_sizes[uuid] = row["size"]

    def sizes(self) -> dict[str, int]:
        """Return the sizes of all staged data by image UUID. Uncommitted changes are included."""
        return {uuid: row["size"] for uuid, row in self._staged.items()}

    def put(self, txn: Txn, uuid: str, placed: StoredLocation, now_us: int) -> None:
        row: StagedRow = {**placed, "since_us": now_us}
        txn.put_row(schema.STAGED, key_of(uuid), row)
        self._timers.start(txn, row["key"])
        self._staged[uuid] = row
        txn.after_commit(partial(self._set_committed_size, uuid, row))

    def move(self, txn: Txn, uuid: str, heir: str) -> None:
        """Transfer the staged data of the image `uuid`, if it has any, to the image `heir`."""
        row = self._staged.get(uuid)
        if row is not None:
            txn.put_row(schema.STAGED, key_of(heir), row)
            self.take(txn, uuid)
            self._staged[heir] = row
            txn.after_commit(partial(self._set_committed_size, heir, row))

    def take(self, txn: Txn, uuid: str) -> None:
        """Delete the record of the image's staged data, but keep the data, as when the image becomes their owner."""
        txn.delete(schema.STAGED, key_of(uuid))
        self._staged.pop(uuid, None)
        txn.after_commit(partial(self._set_committed_size, uuid, None))

    def discard(self, txn: Txn, uuid: str) -> None:
        """List the image's staged data, if it has any, as garbage."""
        row = txn.row(schema.STAGED, key_of(uuid))  # unlike memory, it survives a failed transaction
        if row is not None:
            self._garbage.discard(txn, [row])
            self.take(txn, uuid)

    def expired(self, store: Store) -> set[str]:
        """Return the UUIDs of the images whose staged data have waited for `staged_keep_h` of the gateway's running
        time. Call this periodically.
        """
        keys = {uuid: row["key"] for uuid, row in self._staged.items()}
        self._timers.retain(store, keys.values())
        if not keys:
            return set()
        with store.transaction() as txn:
            return {uuid for uuid, key in keys.items() if self._timers.elapsed_s(txn, key) >= self._keep_s}
