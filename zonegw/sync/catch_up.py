"""Catch-up: an incremental resync of a large catalogue, after the registry has compacted the changes that it needs.

This happens after a long bulk copy or outage. The registry sends the images that have changed since the catalogue's
position, and only the numbers of the others. An image whose number it doesn't send no longer exists.
"""

from collections.abc import Callable
from contextlib import aclosing

from zonegw.database import schema
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.quarantine import REGISTRY
from zonegw.database.store import Store, Txn, pages, u64, unpack
from zonegw.database.table import UuidKey
from zonegw.records import Image, Position
from zonegw.sync import bulk_copy
from zonegw.sync.bulk_reads import Batch, OnFailure
from zonegw.sync.intake import Intake
from zonegw.sync.uplink import Uplink


class CatchUp:
    """An incremental resync of a catalogue that holds all tenants' images. It calls `missing` for each image it
    drops.
    """

    def __init__(
        self, store: Store, catalogue: Catalogue, uplink: Uplink, intake: Intake, missing: Callable[[Txn, Image], None]
    ) -> None:
        self._store = store
        self._catalogue = catalogue
        self._uplink = uplink
        self._intake = intake
        self._missing = missing

    async def run(self, on_failure: OnFailure) -> Position | None:
        """Fetch the changed images, drop the removed ones, and return the position from which to follow the changefeed.

        Returns None if a full bootstrap is needed instead.
        """
        read = self._store.read()
        position = self._catalogue.position(read)
        if position is None or self._catalogue.count(read) < bulk_copy.IMAGES_MIN:
            return None
        if any(row["source"] == REGISTRY for row in self._intake.quarantine.listed(read)):
            return None  # only a bootstrap finds out whether a quarantined image still exists
        start = None
        after = 0
        async with aclosing(bulk_copy.batches(self._uplink.bulk, on_failure, after, position[1])) as batches:
            async for batch in batches:
                if batch.start[0] != position[0] or batch.start < position:
                    return None
                await self._apply_batch(batch, after)
                start = start or batch.start
                after = batch.next or 0
        await self._check_overlaid_images()
        return start

    async def _apply_batch(self, batch: Batch, after: int) -> None:
        live = set(map(u64, batch.unchanged))
        for first in range(0, len(batch.images), bulk_copy.STEP_IMAGES):
            images = [unpack(bytes(image)) for image in batch.images[first : first + bulk_copy.STEP_IMAGES]]
            self._intake.store_images(images, batch.start[1])
            live.update(u64(image["number"]) for image in images)
            await self._store.pause()
        end = None if batch.next is None else u64(batch.next + 1)
        for rows in pages(self._store.read, schema.NUMBERS, bulk_copy.STEP_IMAGES, u64(after), end):
            self._forget([(int.from_bytes(number), UuidKey(key)) for number, key in rows if number not in live])
            await self._store.pause()

    async def _check_overlaid_images(self) -> None:
        """Drop the images with an overlay row that the registry no longer reports as live.

        They need their own check, because an image that a pending write hides is missing from the table `numbers`.
        """
        store = self._store
        for rows in pages(store.read, schema.OVERLAY, store.limits.deletions_batch_max):
            stored = [self._catalogue.get_if_intact(store.read(), key) for key, _ in rows]
            images = [image for image in stored if image]
            if images:
                statuses = await self._uplink.deletion_status(
                    [{"number": image["number"], "uuid": image["uuid"]} for image in images]
                )
                gone = (image for image, status in zip(images, statuses, strict=True) if status != "live")
                self._forget([(image["number"], key_of(image["uuid"])) for image in gone])
            await store.pause()

    def _forget(self, images: list[tuple[int | None, UuidKey]]) -> None:
        for number, key in images:
            known = self._catalogue.get_if_intact(self._store.read(), key)
            if known is not None and known["number"] == number:
                with self._store.transaction() as txn:
                    for image in self._catalogue.forget(txn, key):
                        self._missing(txn, image)
