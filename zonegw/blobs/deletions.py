"""Removes the data of deleted images from this zone, and confirms the removal to the registry.

Data enter the trash only once a delete is final: the changefeed has its tombstone, the registry has acknowledged or
reported it, or the registry never got the image. They leave the trash when `zonegw.blobs.retention` finds no more
reason to keep them, or an operator purges or undeletes the image.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import islice
from typing import Protocol

from raftreg.service.workers import Delays, Worker
from zonegw.blobs import evidence, retention
from zonegw.blobs.keys import is_valid
from zonegw.blobs.ledger import Ledger, deletion_status, manifests, owners, trash
from zonegw.blobs.retention import GROUNDS, Evidence
from zonegw.blobs.stores import OwnStores
from zonegw.database import prefetched, replicas, schema
from zonegw.database.quarantine import is_caused_by_record
from zonegw.database.store import Txn, uuid_text
from zonegw.database.subsystem import Database
from zonegw.database.table import Key, NumberKey
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.records import CopyRef, CopyStanding, DataOwner, GarbageRow, Image, Location, Standing, TrashRow

logger = logging.getLogger(__name__)


class DeletionLink(evidence.CopyStatusLink, Protocol):
    """The methods of the registry link that the removal of image data uses."""

    async def images_with_data(self, keys: list[str]) -> dict[str, DataOwner]: ...

    async def confirm_deletions(self, numbers: list[int]) -> None: ...


async def process_rows(
    keys: list[Key],
    work: Callable[[list[Key]], Awaitable[None]],
    guard: Callable[[Key], AbstractContextManager[None]],
) -> None:
    """Run `work` on a batch of row keys. If a bad row makes it fail, rerun it for each key within `guard(key)`."""
    try:
        return await work(keys)
    except Exception as error:
        if not is_caused_by_record(error):
            raise
    for key in keys:
        with guard(key):
            await work([key])
    return None


class Deletions:
    """Moves the data of deleted images through the trash to garbage collection, and confirms their removal to the
    registry. Pending confirmations are in the table `confirmations`, by image number.
    """

    def __init__(self, db: Database, ledger: Ledger, own: OwnStores, registry: DeletionLink) -> None:
        self._db = db
        self._store = db.store
        self._catalogue = db.catalogue
        self._own = own
        self._zone = db.config.zone
        self._limits = db.config.limits
        self._now_us = db.now_us
        self._garbage = ledger.garbage
        self._trash = ledger.trash
        self._registry = registry
        self._feed = db.feed_state
        self._wake = asyncio.Event()
        registry.on_link_change(lambda _is_up: self.wake())

    # In the transaction of a metadata change.

    def image_deleted(self, txn: Txn, image: Image, *, by_stranger: bool = False) -> None:
        """Move a deleted image's data in this zone to the trash, or list them as garbage if nothing retains them.

        A repeated call for the same image is harmless.
        """
        here = [location for location in image["locations"] if location["zone"] == self._zone]
        if not here and prefetched.get(txn, image["uuid"]):  # the registry may not know that the copy is gone
            self.confirm(txn, image["number"])
        # An operator can register a location with any key, but stores hold data only under valid data keys.
        own = [location for location in here if is_valid(location["key"]) and owners.owns(txn, image, location)]
        if here and not own:  # the data have passed to an undeleted image, or never belonged to this one
            logger.info(
                "image %s was deleted; no data are removed, because it owns none at its locations here", image["uuid"]
            )
            self.confirm(txn, image["number"])
        if own and not self._trash.put(txn, image, own, self._now_us(), by_stranger=by_stranger):
            self.discard(txn, image, own, GROUNDS["deleted"])

    def locations_removed(self, txn: Txn, image: Image, locations: list[Location]) -> None:
        """List the data at `locations` in this zone as garbage, because their image, which still exists, has lost
        them.
        """
        if own := [location for location in locations if owners.owns(txn, image, location)]:
            self._garbage.discard(txn, own, "it was removed from its image")

    def purge(self, txn: Txn, trashed: TrashRow, ground: str) -> None:
        """Remove a deleted image from the trash, and list its data as garbage unless a live image uses them.

        `ground` is the reason for the log.
        """
        self._trash.remove(txn, trashed)
        deleted = trashed["image"]
        # After a restore of this database, another image may have them.
        if rest := [location for location in trashed["locations"] if owners.owns(txn, deleted, location)]:
            self.discard(txn, deleted, self.unused(txn, deleted["uuid"], rest), ground)
        else:
            self.confirm(txn, deleted["number"])

    def unused(self, txn: Txn, uuid: str, locations: list[Location]) -> list[Location]:
        """Return the `locations` whose data the image `uuid` doesn't use now, so that they may be removed.

        After a restore of the registry, a deleted image may exist again.
        """
        alive = self._catalogue.data_keys(txn, uuid)
        removable = []
        for location in locations:
            facts = Evidence("live" if location["key"] in alive else "undecided")
            if not retention.reasons(facts, retention.OF_OPERATOR):
                removable.append(location)
        return removable

    def discard(self, txn: Txn, image: Image, own: list[Location], ground: str) -> None:
        """List a deleted image's data at the `own` locations as garbage. `ground` is the reason for the log.

        Once all are removed, this zone confirms the deletion to the registry.
        """
        keys = [location["key"] for location in own]
        for location in own:
            placed_by = location.get("placed_by")
            self._garbage.add(txn, location["key"], location["store"], image["number"], keys, placed_by)
            if self._zone in replicas.of(image) or image["home_zone"] != self._zone:
                self._garbage.annotate(txn, location["key"], ground, image["uuid"])

    def data_removed(self, txn: Txn, key: str, row: GarbageRow) -> None:
        """Note that garbage collection has finished with `key`. If that was the last of a deleted image's data here,
        queue the confirmation to the registry.
        """
        others = (other for other in row.get("keys", ()) if other != key)
        if not any(txn.get(schema.GARBAGE, other.encode()) is not None for other in others):
            self.confirm(txn, row.get("number"), row.get("image") if retention.is_revocable(row) else None)

    def keep(self, txn: Txn, key: str, row: GarbageRow) -> None:
        """Cancel the deletion of garbage that has turned out to be a retained copy, and request its return to the
        trash.
        """
        self._garbage.keep(txn, schema.GARBAGE, key, row["image"])
        self._trash.revoke_removal(txn)

    def keep_manifest(self, txn: Txn, key: str) -> None:
        """Cancel the deletion of a manifest whose image has become a last copy again."""
        manifests.undelete(txn, key)
        self._trash.revoke_removal(txn)
        logger.warning("garbage collection skips data key %s: it has become a server's last copy again", key)

    def confirm(self, txn: Txn, number: int | None, revocable: str | None = None) -> None:
        """Queue the confirmation to the registry that this zone holds no more data of a deleted image.

        Without a `number` this does nothing: the registry has no tombstone yet, and the tombstone's arrival causes
        another call.
        """
        if number is not None:
            deletion_status.queue_confirmation(txn, number, revocable)
            txn.after_commit(self._wake.set)

    # Background.

    def wake(self) -> None:
        """Wake the worker, so that it checks the trash and the pending confirmations now."""
        self._wake.set()

    def worker(self) -> Worker:
        """Return the worker that purges expired images from the trash, and confirms removals to the registry."""
        limits = self._limits
        return Worker(
            self._purge_and_confirm,
            limits.deletions_look_s,
            self._wake,
            retry_on=(RegistryAway, RegistryRefused),
            retry=Delays(limits.retry_delay_max_s, limits.retry_delay_max_s),
        )

    async def _purge_and_confirm(self) -> None:
        await self._purge_expired()
        await self._confirm_all()

    def _is_confirmed(self) -> bool:
        """Return whether deletes can be trusted enough to purge the trash: the registry is up, and the catalogue
        current.

        The registry might have been restored from a backup in which the images exist. A gateway without free space
        needs no current catalogue, since it can't get one before something is removed. Garbage collection still makes
        its own check with the registry.
        """
        return self._registry.up and (self._feed.is_current or self._store.describe_problem() is not None)

    async def _purge_expired(self) -> None:
        if not self._store.read().count(schema.GRAVES):
            return
        with self._store.transaction() as txn:
            self._trash.clock.save(txn)
        batch_max = min(self._limits.prune_batch_max, self._limits.deletions_batch_max)
        if not self._is_confirmed():
            return
        if expired := self._trash.expired(self._store.read(), batch_max):
            await process_rows(expired, self._review_due, partial(self._db.quarantine.guard_row, schema.GRAVES_DUE))
            await self._store.pause()
            self._wake.set()  # there may be more

    async def _review_due(self, keys: list[bytes]) -> None:
        read = self._store.read()
        await self.review(
            [self._trash.get_by_due_key(read, due) for due in keys if read.get(schema.GRAVES_DUE, due) is not None]
        )

    async def review(self, rows: list[TrashRow]) -> None:
        """Reassess these images in the trash, and purge the ones that no longer have a reason to be retained.

        Raises RegistryAway, RegistryRefused.
        """
        inquiry = evidence.Inquiry(self._db, self._own, self._registry)
        backups = {row["image"]["uuid"]: row for row in rows if replicas.may_be_last(row["image"], self._zone)}

        async def examine(image: Image, response: CopyStanding) -> tuple[Standing, Image]:
            row = backups[image["uuid"]]
            if response["standing"] == "unknown" and trash.standing_of(row) == "given_up":
                return "given_up", image  # the registry has lost its earlier decision, but doesn't contradict it
            standing, image = await inquiry.examine_deleted(image, response)
            # A restored registry, or an older database, names copies that were removed long ago.
            is_new = trash.standing_of(row) == "undecided"
            if is_new and retention.reasons(Evidence(standing, self._trash.left_s(row))):
                image = await inquiry.probe_locations(image)
            return standing, image

        results = await inquiry.examine_all([_copy(row) for row in backups.values()], examine)
        examined = dict(zip(backups, results, strict=True))
        is_confirmed = self._is_confirmed()
        for row in rows:
            standing, image = examined.get(row["image"]["uuid"]) or ("deleted", _copy(row))
            is_waiting = (standing, image) == (trash.standing_of(row), _copy(row)) and trash.is_last(row)
            if (standing == "live" or not is_waiting) and self._trash.get(self._store.read(), image["uuid"]) == row:
                with self._store.transaction() as txn:
                    self._apply_review(txn, row, standing, image, is_confirmed=is_confirmed)

    def _apply_review(
        self, txn: Txn, trashed: TrashRow, standing: Standing, examined: Image, *, is_confirmed: bool
    ) -> None:
        if standing == "successor_missing" and trash.standing_of(trashed) != "successor_missing":
            self._own.misses += 1
        trashed = self._trash.set_standing(txn, trashed, standing, examined)
        reasons = retention.reasons(self._trash.evidence(trashed, is_confirmed=is_confirmed))
        if not reasons:
            self.purge(txn, trashed, GROUNDS[standing])
        elif standing == "live" and (image := self._catalogue.registered(txn, examined["uuid"])):
            named = {location["key"] for location in image["locations"]}
            if replicas.may_be_last(image, self._zone) and all(
                location["key"] in named for location in examined["locations"]
            ):
                self._trash.remove(txn, trashed)  # its delete is undone

    async def last_copies(self, images: dict[str, str]) -> set[str] | None:
        """Ask the registry which of these deleted images are last copies, and return their data keys.

        `images` maps data keys to image UUIDs. Returns None if the registry is unreachable or refuses.
        """
        with suppress(RegistryAway, RegistryRefused):
            if self._registry.up:
                responses = await self._registry.standings([{"uuid": uuid} for uuid in images.values()])
                return {key for response in responses if response["standing"] == "last" for key in response["keys"]}
        return None

    async def _confirm_all(self) -> None:
        batch_max = self._limits.deletions_batch_max
        while self._registry.up and (keys := list(islice(self._due_confirmations(), batch_max))):
            await process_rows(keys, self._confirm, partial(self._db.quarantine.guard_row, schema.CONFIRMATIONS))

    def _due_confirmations(self) -> Iterator[NumberKey]:
        read = self._store.read()
        for key, _ in read.scan(schema.CONFIRMATIONS):
            undeleted = deletion_status.undeleted_as(read, key)
            if undeleted is None or self._catalogue.pending_create(read, undeleted) is None:
                yield key

    async def _confirm(self, keys: list[NumberKey]) -> None:
        await self._store.durable()
        rows = {int.from_bytes(key, "big"): self._store.read().get(schema.CONFIRMATIONS, key) for key in keys}
        revocable: list[CopyRef] = [{"uuid": uuid_text(row), "number": number} for number, row in rows.items() if row]
        responses = await self._registry.standings(revocable) if revocable else []
        # A rolled-back store may have these copies again, and a confirmation would delete their only record.
        last = {response["number"] for response in responses if response["standing"] == "last"}
        if numbers := [number for number in rows if number not in last]:
            await self._registry.confirm_deletions(numbers)
        with self._store.transaction() as txn:
            if last:
                self._trash.revoke_removal(txn)
            for key in keys:
                deletion_status.forget_confirmation(txn, key)


def _copy(trashed: TrashRow) -> Image:
    return trashed["image"] | {"locations": trashed["locations"]}
