"""Deletions: remove the data of deleted images from this zone, and confirm that to the registry.

Data are removed only after a confirmed delete: a tombstone of the changefeed, the acknowledgement of this zone's own
delete, or the registry's answer about an image that a resync did not find. If the registry does not know an image, its
data stay: the registry may have been restored from a backup that lacks it for now. Operators see such data as orphans.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Protocol

from zonegw.blobs.keys import is_valid
from zonegw.blobs.ledger import Ledger, fates, owners, trash
from zonegw.database.quarantine import concerns_record
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.records import DataOwner, DeletionStatus, GarbageRow, Image, ImageReference, Location, TrashRow, UnseenRow

logger = logging.getLogger(__name__)


class Registry(Protocol):
    """What the removal of data needs of the registry link."""

    @property
    def up(self) -> bool: ...

    def on_link_change(self, listener: Callable[[bool], None]) -> None: ...

    async def deletion_status(self, images: list[ImageReference]) -> list[DeletionStatus]: ...

    async def images_with_data(self, keys: list[str]) -> dict[str, DataOwner]: ...

    async def confirm_deletions(self, numbers: list[int]) -> None: ...


class Deletions:
    """`unseen` by UUID: {"image", "since_us", "fate": its deletion status}; `confirmations` by image number."""

    def __init__(self, db: Database, ledger: Ledger, registry: Registry) -> None:
        self._store, self._catalogue, self._quarantine, self._feed = (
            db.store,
            db.catalogue,
            db.quarantine,
            db.feed_state,
        )
        self._zone, self._limits, self._now_us = db.config.zone, db.config.limits, db.now_us
        self._garbage, self._trash, self._registry = ledger.garbage, ledger.trash, registry
        self._wake = asyncio.Event()
        self._ask_due = True
        self._asked_at = 0.0
        registry.on_link_change(self._link_changed)

    # In the transaction of a metadata change.

    def image_deleted(self, txn: Txn, image: Image, *, by_stranger: bool = False) -> None:
        """Move the image's data of this zone to the trash, or list them as garbage if no delay is configured. A second
        call for the same image changes nothing."""
        here = [location for location in image["locations"] if location["zone"] == self._zone]
        # An operator can register locations with any key. No store has data under others than data keys.
        own = [location for location in here if is_valid(location["key"]) and owners.owns(txn, image, location)]
        if here and not own:  # they are of an image that was made of this one, or this one never had them
            logger.info("image %s was deleted; the data that it named here are not its own", image["uuid"])
            self.confirm(txn, image["number"])
        if own and not self._trash.put(txn, image, own, self._now_us(), by_stranger=by_stranger):
            self.discard(txn, image, own)

    def begin_delay(self, txn: Txn, uuid: str) -> None:
        """The registry says that the deleted image is no last copy."""
        if (trashed := self._trash.get(txn, uuid)) is not None and trash.is_last(trashed):
            self._trash.begin_delay(txn, trashed)
            txn.after_commit(self._wake.set)

    def purge(self, txn: Txn, trashed: TrashRow) -> None:
        """Take a deleted image out of the trash, and remove its data."""
        self._trash.remove(txn, trashed)
        deleted = trashed["image"]
        # After a restore of the registry the image may exist again; after one of this database, another may have them.
        alive = self._catalogue.data_keys(txn, deleted["uuid"])
        rest = [location for location in trashed["locations"] if owners.owns(txn, deleted, location)]
        if rest:
            self.discard(txn, deleted, [location for location in rest if location["key"] not in alive])
        else:
            self.confirm(txn, deleted["number"])

    def discard(self, txn: Txn, image: Image, own: list[Location]) -> None:
        """List data of a deleted image as garbage. The deletion is confirmed after the last of them is removed."""
        keys = [location["key"] for location in own]
        for location in own:
            placed_by = location.get("placed_by")
            self._garbage.add(txn, location["key"], location["store"], image["number"], keys, placed_by)

    def image_missing(self, txn: Txn, image: Image) -> None:
        """A resync did not find the image: keep its data until the registry reports its deletion status."""
        if any(location["zone"] == self._zone for location in image["locations"]):
            fates.note_unseen(txn, {"image": image, "since_us": self._now_us(), "fate": None})

    def data_removed(self, txn: Txn, key: str, row: GarbageRow) -> None:
        """Garbage was removed; `row` is its row in `garbage`."""
        others = (other for other in row.get("keys", ()) if other != key)
        if not any(txn.get("garbage", other.encode()) is not None for other in others):
            self.confirm(txn, row.get("number"))

    def confirm(self, txn: Txn, number: int | None) -> None:
        """Confirm to the registry that this zone holds no data of a deleted image. Without a number the registry has no
        tombstone yet; when it comes, it leads here again."""
        if number is not None:
            fates.owe_confirmation(txn, number)
            txn.after_commit(self._wake.set)

    # Background.

    def ask(self) -> None:
        """Ask for the deletion status of missing images now."""
        self._ask_due = True
        self._wake.set()

    def _link_changed(self, up: bool) -> None:
        if up:
            self.ask()

    async def run(self) -> None:
        """End delays, ask for the deletion status of missing images, confirm deletions; never returns."""
        while True:
            self._wake.clear()
            self._end_delays()
            try:
                await self._exchange()
            except (RegistryAway, RegistryRefused):
                self._ask_due = True
                await asyncio.sleep(self._limits.retry_delay_max_s)
                continue
            await self._idle()

    async def _idle(self) -> None:
        try:
            async with asyncio.timeout(self._limits.deletions_look_s):
                await self._wake.wait()
        except TimeoutError:
            pass

    def _end_delays(self) -> None:
        if not self._store.read().count("graves"):
            return
        with self._store.transaction() as txn:
            self._trash.clock.save(txn)
        # The registry may come back from a backup in which the images exist. But a gateway without room has no current
        # catalogue before something is removed, and the registry is asked about all data before that.
        if not (self._registry.up and (self._feed.is_current or self._store.problem() is not None)):
            return
        for due in self._trash.expired(self._store.read(), self._limits.prune_batch_max):
            self._wake.set()  # there may be more
            with self._quarantine.row("graves_due", due), self._store.transaction() as txn:
                self.purge(txn, self._trash.at(txn, due))

    async def _exchange(self) -> None:
        if not self._registry.up:
            return
        now = asyncio.get_running_loop().time()
        if self._ask_due or now - self._asked_at > self._limits.fates_ask_s:
            self._ask_due, self._asked_at = False, now
            await self._ask_all()
        await self._confirm_all()

    async def _ask_all(self) -> None:
        after = b""
        while keys := self._keys("unseen", after):
            await self._each("unseen", keys, self._ask)
            after = keys[-1] + b"\x00"

    async def _each(self, table: str, keys: list[bytes], work: Callable[[list[bytes]], Awaitable[None]]) -> None:
        """Do `work` on some rows; if one of them can't be processed, on each alone, and set that one aside."""
        try:
            return await work(keys)
        except Exception as error:
            if not concerns_record(error):
                raise
        for key in keys:
            with self._quarantine.row(table, key):
                await work([key])
        return None

    def _keys(self, table: str, after: bytes = b"") -> list[bytes]:
        rows = self._store.read().scan(table, after)
        return [key for key, _ in islice(rows, self._limits.deletions_batch_max)]

    async def _ask(self, keys: list[bytes]) -> None:
        await self._store.durable()
        read = self._store.read()
        images: list[Image] = [read.row("unseen", key)["image"] for key in keys]
        statuses = await self._registry.deletion_status(
            [{"number": image["number"], "uuid": image["uuid"]} for image in images]
        )
        with self._store.transaction() as txn:
            for key, status in zip(keys, statuses, strict=True):
                self._settle(txn, key, status)

    def _settle(self, txn: Txn, key: bytes, status: DeletionStatus) -> None:
        row: UnseenRow = txn.row("unseen", key)
        uuid = row["image"]["uuid"]
        if status == "deleted":
            logger.info("image %s was deleted while the changefeed did not reach this zone", uuid)
            self.image_deleted(txn, row["image"], by_stranger=True)  # the registry no longer knows by whom
        # An image that clients still see is on its way to a restored registry.
        elif status == "unknown" and row["fate"] is None and self._catalogue.get(txn, uuid) is None:
            logger.warning("the registry does not know image %s: its data are kept (zonegw data orphan list)", uuid)
        # A live image that is missing in the catalogue does not belong to the configured tenants.
        if status == "deleted" or (status == "live" and self._catalogue.get(txn, uuid) is not None):
            fates.forget_unseen(txn, uuid)
        elif row["fate"] != status:
            fates.note_unseen(txn, row | {"fate": status})

    async def _confirm_all(self) -> None:
        while keys := self._keys("confirmations"):
            await self._each("confirmations", keys, self._confirm)

    async def _confirm(self, keys: list[bytes]) -> None:
        await self._store.durable()
        await self._registry.confirm_deletions([int.from_bytes(key, "big") for key in keys])
        with self._store.transaction() as txn:
            for key in keys:
                fates.confirmed(txn, key)
