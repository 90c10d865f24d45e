"""Resolves *unseen* images: they have data here, but left the catalogue without a tombstone, or the registry lost them.

The registry is asked about each. Only its response that the image was deleted moves the data to the trash. A copy that
the registry lacks stays usable (`zonegw.blobs.ledger.unregistered`), and is registered again as soon as possible.
"""

import asyncio
import logging
from collections import Counter
from contextlib import AbstractContextManager
from functools import partial
from typing import Protocol

from raftreg.service.problems import Problem
from raftreg.service.workers import Delays, Due, Worker
from zonegw.blobs import evidence
from zonegw.blobs.deletions import Deletions, process_rows
from zonegw.blobs.evidence import Inquiry
from zonegw.blobs.last_copies import LastCopies
from zonegw.blobs.ledger import deletion_status
from zonegw.blobs.ledger.unregistered import WITH_DATA, Unregistered, row_of
from zonegw.blobs.stores import OwnStores
from zonegw.database import replicas, restrictions, schema
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, pack, pages
from zonegw.database.subsystem import Database
from zonegw.database.table import UuidKey
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.records import CopyStanding, DeletionStatus, Image, UnseenRow
from zonegw.stores.interface import is_key

logger = logging.getLogger(__name__)


class UnseenImagesLink(evidence.CopyStatusLink, Protocol):
    async def image(self, uuid: str) -> Image | None: ...


class Unseen:
    """Asks the registry about images that have data here but vanished without a tombstone, and acts on the response.

    `homes` counts the images whose copy the registry has lost, by home zone.
    """

    def __init__(
        self,
        db: Database,
        unregistered: Unregistered,
        deletions: Deletions,
        last_copies: LastCopies,
        own: OwnStores,
        registry: UnseenImagesLink,
    ) -> None:
        self._db = db
        self._store = db.store
        self._catalogue = db.catalogue
        self._limits = db.config.limits
        self._unregistered = unregistered
        self._deletions = deletions
        self._last_copies = last_copies
        self._own = own
        self._registry = registry
        self._wake = asyncio.Event()
        # The images whose data were probed since the stores were last searched for lost data.
        self._probed: set[str] = set()
        self._rechecks = own.rechecks
        self.homes: Counter[str | None] = Counter()
        self.problem = Problem("unregistered", logger, self._describe_problem, of_leader=True)
        evidence.on_evidence_change(db, own, registry, self.wake)

    def lost_by_registry(self) -> Counter[str | None]:
        """Count the images that this zone holds and the registry has lost, by home zone. Last copies are included."""
        return self.homes + self._last_copies.unregistered

    def _describe_problem(self) -> str | None:
        if not (homes := self.lost_by_registry()):
            return None
        counts = ", ".join(f"{count} of zone {home or self._own.zone}" for home, count in homes.most_common(5))
        return (
            f"the registry has lost images that this zone holds and serves ({counts}); `zonegw data deleted list` "
            "shows them. If their zone is lost, `raftreg zone retire` has them registered again; if it runs, see "
            "`zonegw parked list` there, or purge them"
        )

    def image_missing(self, txn: Txn, image: Image, *, in_new_epoch: bool = False) -> None:
        """Record that the image has left the catalogue without a tombstone. Its data here are kept until the registry
        reports it as deleted.
        """
        if (in_new_epoch or row_of(txn, image["uuid"])) and self._unregistered.note_missing(txn, image):
            return
        if any(location["zone"] == self._own.zone for location in image["locations"]):
            deletion_status.note_unseen(txn, {"image": image, "since_us": self._db.now_us(), "fate": None})

    def wake(self) -> None:
        """Wake the worker, so that it asks the registry about the unseen images now."""
        self._wake.set()

    def worker(self) -> Worker:
        """Return the worker that asks the registry, periodically and when woken, about the images that have data here
        but left the catalogue without a tombstone, or that it has lost.
        """
        retry_s = self._limits.retry_delay_max_s
        return Worker(
            self._review_if_up,
            wake=self._wake,
            retry_on=(RegistryAway, RegistryRefused),
            retry=Delays(retry_s, retry_s),
        )

    async def _review_if_up(self) -> Due:
        if self._registry.up:
            await self._review_all()
        return Due(self._limits.deletions_look_s if self.homes else self._limits.fates_ask_s)

    async def _review_all(self) -> None:
        if self._rechecks != self._own.rechecks or not self.homes:
            self._probed = set()
            self._rechecks = self._own.rechecks
        homes = Counter[str | None]()
        for rows in pages(self._store.read, schema.UNSEEN, self._limits.deletions_batch_max):
            keys = [key for key, _ in rows]
            await process_rows(keys, partial(self._review, homes), self._guard)
            self.homes |= homes
        self.homes = homes

    def _guard(self, key: UuidKey) -> AbstractContextManager[None]:
        """Return a context manager that quarantines the row `key` if it can't be processed.

        The row of a copy that the registry has lost is only skipped, because it is the copy's sole record.
        """
        is_unregistered = pack("registered") in (self._store.read().get(schema.UNSEEN, key) or b"")
        return (
            skip_bad_record("an unregistered copy")
            if is_unregistered
            else self._db.quarantine.guard_row(schema.UNSEEN, key)
        )

    async def _review(self, homes: Counter[str | None], keys: list[UuidKey]) -> None:
        await self._store.durable()
        rows: list[UnseenRow] = [row for key in keys if (row := self._store.read().row(schema.UNSEEN, key)) is not None]
        inquiry = Inquiry(self._db, self._own, self._registry)
        responses: dict[str, CopyStanding] = {}

        async def examine(image: Image, response: CopyStanding) -> tuple[DeletionStatus, Image, bool]:
            responses[image["uuid"]] = response
            return await self._examine(inquiry, image, response)

        results = await inquiry.examine_all([row["image"] for row in rows], examine)
        with self._store.transaction() as txn:
            for row, (status, image, is_outside) in zip(rows, results, strict=True):
                if txn.row(schema.UNSEEN, key_of(image["uuid"])) != row:
                    self._probed.discard(image["uuid"])
                    self.wake()
                elif is_outside:
                    self._unregistered.remove(txn, row)
                    self.image_missing(txn, image)
                else:
                    self._apply_status(txn, row, status, image)
                    if status == "live" and restrictions.restricted_zone(txn, self._own.zone):
                        self._release_removed(txn, image["uuid"], responses[image["uuid"]])
                if row_of(txn, image["uuid"]) and any(
                    location["status"] == "active" for location in image["locations"]
                ):
                    homes[replicas.creator(image)] += 1

    async def _examine(
        self, inquiry: Inquiry, image: Image, response: CopyStanding
    ) -> tuple[DeletionStatus, Image, bool]:
        """Evaluate the registry's response about one image, and register a lost copy again if that is possible.

        Return the deletion status, the image with updated location statuses, and whether it now belongs to tenants that
        this zone doesn't serve.
        """
        status: DeletionStatus
        if response["standing"] == "live":
            status = "live"
        elif response["number"]:
            status = "deleted"
        else:
            status = "unknown"
        uuid = image["uuid"]
        read = self._store.committed()
        row = row_of(read, uuid)
        if row is None or status == "deleted":
            return status, image, False
        registered = row["registered"]
        # An offer would make a prefetched copy permanent. That is right only if its home zone is gone.
        is_prefetched = all("prefetched" in location for location in image["locations"])
        is_known = status == "live" and (registered or image)["status"] in WITH_DATA and not is_prefetched
        is_being_sent = self._catalogue.has_pending(read, uuid) or self._catalogue.pending_create(read, uuid)
        may_offer = inquiry.may_offer(image, is_known=is_known) and not is_being_sent
        if may_offer or uuid not in self._probed:
            image = await inquiry.probe_locations(image)
            self._probed.add(uuid)
        if may_offer and await inquiry.offer(image, response, is_deleted=False):
            self.homes -= Counter([replicas.creator(image)])
        is_absent = status == "live" and registered is None and response["keys"]
        present = await self._registry.image(uuid) if is_absent else None
        if is_absent and present is None and restrictions.restricted_zone(self._store.read(), self._own.zone):
            return status, image, True  # the registry hides it
        return status, image, present is not None and not self._catalogue.shows(present)

    def _apply_status(self, txn: Txn, row: UnseenRow, status: DeletionStatus, image: Image) -> None:
        uuid = image["uuid"]
        is_unregistered = "registered" in row
        if status == "deleted" and row.get("registered") is None:  # else the changefeed brings the delete
            logger.info("image %s was deleted while the changefeed did not reach this zone", uuid)
            self._unregistered.remove(txn, row)
            self._deletions.image_deleted(txn, image, by_stranger=True)  # the registry no longer knows by whom
            return
        # A live image that is missing in the catalogue does not belong to the configured tenants.
        if status == "live" and not is_unregistered and self._catalogue.get(txn, uuid) is not None:
            deletion_status.forget_unseen(txn, uuid)
            return
        # An image that clients still see, or have deleted since, is on its way to a restored registry.
        is_lost = status == "unknown" and (is_unregistered or not self._catalogue.is_used(txn, uuid))
        if row["fate"] != status:
            deletion_status.note_unseen(txn, row | {"fate": status})
            if is_lost:
                logger.warning("the registry does not know image %s: its data are retained", uuid)
        if is_unregistered and image != row["image"]:
            self._unregistered.add(txn, image, row["registered"])
        elif (
            is_lost and not is_unregistered and "imported" not in image and self._unregistered.note_missing(txn, image)
        ):
            txn.after_commit(self.wake)

    def _release_removed(self, txn: Txn, uuid: str, response: CopyStanding) -> None:
        """Discard the copies that were removed from a live image which this zone's restriction hides.

        Within one epoch, only a removal takes a location from a live image. So a copy goes only if the registry has
        listed it earlier in the same epoch.
        """
        row = txn.row(schema.UNSEEN, key_of(uuid))
        if row is None or "registered" in row or "epoch" not in response:
            return
        image = row["image"]
        listed = dict.fromkeys(filter(is_key, response["keys"]), response["epoch"])  # adopted keys can be renamed
        gone = {key for key, epoch in row.get("listed", {}).items() if epoch == response["epoch"]} - listed.keys()
        rest = [location for location in image["locations"] if location["key"] not in gone]
        self._deletions.locations_removed(
            txn, image, [location for location in image["locations"] if location not in rest]
        )
        if not any(location["zone"] == self._own.zone for location in rest):
            deletion_status.forget_unseen(txn, uuid)
        elif listed != row.get("listed"):
            deletion_status.note_unseen(txn, row | {"image": image | {"locations": rest}, "listed": listed})
