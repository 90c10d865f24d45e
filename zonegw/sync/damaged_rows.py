"""Handles corrupt rows in the tables that all tasks share.

These are the rows that can't be decoded, or that fail their checksum by more than one bit. The operation that finds
such a row fails. What happens next depends on the table:

- `catalogue`, `overlay`: the registry's version of the image is dropped, and the quarantine lists the image until it is
  fetched again, which starts at once. Its queued writes stay, and so do its data: as orphans, if another zone has
  deleted it meanwhile. It counts twice for its project until the `repair` ends.
- `usage`: the project's sums restart at 0, until they are recounted.
- `retained`: the row is quarantined.
- `meta`: the row stays, and operations that need it keep failing with an error that names it. Guessing the session or
  the ID blocks could apply a write twice or issue a number again.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from uuid import UUID

from zonegw.database import overlay, schema, usage
from zonegw.database.catalogue import Catalogue
from zonegw.database.quarantine import REGISTRY, Quarantine
from zonegw.database.store import DamagedRow, Store, Txn
from zonegw.database.table import StoredTable, UuidKey
from zonegw.database.write_queue import PendingWrite, WriteQueue
from zonegw.records import Image

logger = logging.getLogger(__name__)


class CorruptRowHandler:
    """The handler that removes the corrupt rows which readers of the database report.

    It calls `fetch` to have the affected images fetched from the registry again.
    """

    def __init__(
        self, store: Store, catalogue: Catalogue, queue: WriteQueue, quarantine: Quarantine, fetch: Callable[[], None]
    ) -> None:
        self._catalogue = catalogue
        self._queue = queue
        self._store = store
        self._quarantine = quarantine
        self._fetch = fetch
        store.on_corruption(self._schedule_removal)

    def _schedule_removal(self, row: DamagedRow) -> None:
        with suppress(RuntimeError):  # no event loop
            # After the reader's transaction.
            asyncio.get_running_loop().call_soon(self._store.when_ready, partial(self.set_aside, row))

    def set_aside(self, row: DamagedRow) -> bool:
        """Remove a corrupt row from its table if that is safe, and return whether it is gone. Call it outside a
        transaction.
        """
        table = row.table
        if table is schema.META or not isinstance(table, StoredTable):
            return False
        if self._store.read().get(table, row.key) != row.data:
            return True
        is_of_image = table in (schema.CATALOGUE, schema.OVERLAY)
        with self._store.transaction() as txn:
            if is_of_image:
                registered = self._catalogue.get_if_intact(txn, UuidKey(row.key))
                self._catalogue.drop_corrupt(txn, table, UuidKey(row.key))
                if table is schema.OVERLAY:
                    self._rebuild_overlay(txn, str(UUID(bytes=row.key)), registered)
                self._quarantine.put(txn, REGISTRY, row.key, None, row)
            elif table is schema.USAGE:
                logger.error("%s: the quota of one project is not exact until its images are counted again", row)
                txn.delete(schema.USAGE, row.key)
                usage.schedule_recount_hashed(txn, row.key)
            else:
                return self._quarantine.move(txn, table, row.key, row)
        if is_of_image:
            self._fetch()
        return True

    def _rebuild_overlay(self, txn: Txn, uuid: str, registered: Image | None) -> None:
        """Rebuild the image's corrupt overlay row from its pending and parked writes.

        Otherwise readers could see an image that these writes have deleted or made private.
        """
        parked = [PendingWrite(**row["write"]) for row in self._queue.parked_of(txn, uuid)]
        pending = [write for write in self._queue.pending(txn) if write.uuid == uuid]
        for write in sorted(parked + pending, key=lambda write: write.position):
            patch = overlay.patch_of(write.position, write.enqueued_us, write.command)
            is_parked = self._queue.is_parked(txn, write.position)
            is_registered = patch["kind"] == "create" and registered and overlay.same_create(patch["image"], registered)
            if is_parked and is_registered:
                continue  # without the create, the parked writes that depend on it are not shown either
            self._catalogue.add_patch(txn, uuid, patch)
            if is_parked:
                self._catalogue.park(txn, uuid, write.position)
