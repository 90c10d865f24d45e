"""Last copies: deleted backups that stay in the trash while this zone lacks a newer, complete recovery point of a
server that still needs one.

Only the registry knows all backups of a server. The retention period of a replicated backup therefore starts only when
the registry has reported that it is not the last copy. Zone and registry both record the copies in the trash, so each
can restore the other's records.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import islice
from typing import NamedTuple, Protocol

from raftreg.model import recovery_points
from raftreg.service.pacing import Pace
from raftreg.service.workers import Due, Worker, Workers
from zonegw.blobs.deletions import DeletionLink as DeletionsRegistry
from zonegw.blobs.deletions import Deletions, process_rows
from zonegw.blobs.ledger import owners, trash
from zonegw.database import replicas, schema
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, pages, u64
from zonegw.database.subsystem import Database
from zonegw.database.table import UuidKey
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.records import Image, Location

logger = logging.getLogger(__name__)

# Reviews take at most this fraction of the time, unless the pause would exceed `deletions_look_s`.
_REVIEW_SHARE = 0.05
_PAUSE_MIN_S = 0.1


class LastCopy(NamedTuple):
    disk: int
    size: int


_BySeries = dict[tuple[str | None, str | None], list[LastCopy]]


class RetainedCopiesLink(DeletionsRegistry, Protocol):
    def retained_copies(self) -> AsyncIterator[list[Image]]: ...


class LastCopies:
    """Asks the registry whether the last copies in the trash are still needed, and probes their home zones.

    `copies` lists the last copies by project and server. `unregistered` counts the last copies that the registry has
    lost, by home zone.
    """

    def __init__(
        self,
        db: Database,
        kept: trash.Trash,
        deletions: Deletions,
        registry: RetainedCopiesLink,
        reaches: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._db = db
        self._store = db.store
        self._limits = db.config.limits
        self._zone = db.config.zone
        self._trash = kept
        self._deletions = deletions
        self._registry = registry
        self._reaches = reaches
        self.copies: _BySeries = {}
        self.unregistered: Counter[str | None] = Counter()
        self._homes: set[str] | None = None
        self._wake = asyncio.Event()
        self._is_resynced = False
        kept.on_last_copy(self._wake.set)

    def wake(self) -> None:
        """Wake the worker, so that it asks the registry whether the last copies are still needed."""
        self._wake.set()

    def is_complete(self) -> bool:
        """Return whether the ledger has caught up with all of this zone's copies that the registry knows of."""
        return self._db.feed_state.has_caught_up and self._is_compared(self._store.read())

    def has_compared(self, epoch: int) -> bool:
        """Return whether the changefeed is current in `epoch`, and the ledger has all copies that the registry knows
        of.
        """
        is_current = self._db.feed_state.is_current and self._db.catalogue.epoch(self._store.read()) == epoch
        return is_current and self.is_complete()

    def backup_changed(self, txn: Txn, image: Image) -> None:
        """Schedule a check whether the last copies are still needed, if the changed or deleted image is a backup of the
        same server as one of them.
        """
        if recovery_points.series(image) in self.copies:
            txn.after_commit(self._wake.set)

    def resynced(self) -> None:
        self._is_resynced = True
        self._wake.set()

    def workers(self) -> Workers:
        """Return the leader's workers, which review the last copies and probe their home zones."""
        limits = self._limits
        pace = Pace(_REVIEW_SHARE, _PAUSE_MIN_S, limits.deletions_look_s)
        return {
            "last copies": Worker(self._reconcile_and_review, limits.deletions_look_s, self._wake, pace=pace),
            "lost zones": Worker(self._probe_homes, limits.store_probe_keep_s),
        }

    async def _reconcile_and_review(self) -> Due | None:
        """Ask the registry whether the last copies are still needed. First compare the trash with the registry's
        records, if either may lack copies.
        """
        try:
            is_reconciled = await self._reconcile()
            await self._review_all()
        except (RegistryAway, RegistryRefused):  # not `retry_on`: this retry is paced, and a wake-up shortens it
            is_reconciled = False
        return None if is_reconciled else Due(min(self._limits.deletions_look_s, self._limits.retry_delay_max_s))

    async def _review_all(self) -> None:
        after = ""
        copies = _BySeries()
        homes = set()
        unregistered = Counter[str | None]()
        batch_max = self._limits.deletions_batch_max
        while rows := list(islice(self._trash.last_copies(self._store.read(), after), batch_max)):
            after = rows[-1]["image"]["uuid"]
            images = [row["image"] for row in rows]
            for image in images:  # for `backup_changed`
                self.copies.setdefault(recovery_points.series(image), [_described(image)])
            if self._registry.up:
                await self._review([key_of(image["uuid"]) for image in images])
            for image in images:
                row = self._trash.get(self._store.read(), image["uuid"])
                if row and trash.is_last(row):
                    copies.setdefault(recovery_points.series(image), []).append(_described(image))
                    homes.add(recovery_points.origin(image) or self._zone)
                    if trash.standing_of(row) == "unknown" and any(
                        location["status"] == "active" for location in row["locations"]
                    ):
                        unregistered[replicas.creator(image)] += 1
            await self._store.pause()
        self.copies = copies
        self._homes = homes - {self._zone}
        self.unregistered = unregistered

    async def _review(self, keys: list[UuidKey]) -> None:
        async def review(batch: list[UuidKey]) -> None:
            await self._deletions.review([row for key in batch if (row := self._store.read().row(schema.GRAVES, key))])

        await process_rows(keys, review, lambda _key: skip_bad_record("a copy in the trash"))

    async def _probe_homes(self) -> None:
        """Record which home zones of last copies are unreachable. Clients may read the last copies from those zones,
        although the images are deleted.
        """
        if self._homes is None:
            return
        homes = sorted(self._homes)
        reachable = await asyncio.gather(*map(self._reaches, homes))
        lost = [home for home, is_reachable in zip(homes, reachable, strict=True) if not is_reachable]
        if lost != trash.lost_zones(self._store.read()):
            with self._store.transaction() as txn:
                trash.set_lost_zones(txn, lost)

    def _history(self, read: Txn) -> list[int]:
        """Return a marker that changes whenever the trash must be compared with the registry again.

        It changes with a resync, and when a lost session or a cancelled removal reveals a rollback.
        """
        session = self._db.queue.session(read)
        return [self._db.catalogue.present_pass(read), session.ordinal if session else 1, trash.revoked_removals(read)]

    def _is_compared(self, read: Txn) -> bool:
        return not self._is_resynced and read.row(schema.TRASH_RECONCILED) == self._history(read)

    async def _reconcile(self) -> bool:
        """Reconcile the whole trash with the registry, if either may lack copies.

        Return False if that must wait for the registry link or the changefeed.
        """
        read = self._store.read()
        present = self._history(read)
        if self._is_compared(read):
            return True
        if not (self._registry.up and self._db.feed_state.is_current):
            return False
        async for images in self._registry.retained_copies():
            for image in images:
                with skip_bad_record("a retained copy"), self._store.transaction() as txn:
                    self._restore_trash_row(txn, image)
            await self._store.pause()
        for rows in pages(self._store.read, schema.GRAVES, self._limits.deletions_batch_max):
            await self._review([key for key, _ in rows])
            await self._store.pause()
        self._is_resynced = False
        with self._store.transaction() as txn:
            txn.set_row(schema.TRASH_RECONCILED, present)
        return True

    def _restore_trash_row(self, txn: Txn, image: Image) -> None:
        """Put a retained copy that the registry lists back into the trash, if this database lacks it."""
        uuid = image["uuid"]
        catalogue = self._db.catalogue
        if catalogue.registered(txn, uuid) or txn.get(schema.CONFIRMATIONS, u64(image["number"] or 0)) is not None:
            return
        known = catalogue.data_keys(txn, uuid)
        lacking = [
            location
            for location in image["locations"]
            if location["key"] not in known and not _is_purged(txn, location)
        ]
        if lacking:
            for location in lacking:
                # An older database still has the transfer that made the copy.
                if owners.owns(txn, image, location) or _is_arriving_for(txn, uuid, location):
                    owners.claim(txn, uuid, location)
            self._deletions.image_deleted(txn, image)
            logger.info("restored the record of the retained copy of deleted image %s from the registry", uuid)


def _described(image: Image) -> LastCopy:
    return LastCopy(recovery_points.disk_of(image)[0], image["size"] or 0)


def _is_arriving_for(txn: Txn, uuid: str, location: Location) -> bool:
    row = txn.row(schema.UPLOADS, location["key"].encode())
    return row is not None and row.get("uuid") == uuid


def _is_purged(txn: Txn, location: Location) -> bool:
    return "keys" in (txn.row(schema.GARBAGE, location["key"].encode()) or ())
