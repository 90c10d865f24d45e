"""Rewrites the images of a data store as deduplicated chunks or as whole objects, to match its `deduplicate` setting.

The new form is written under a new key, like any upload. One write to the registry exchanges the locations, and the old
data become garbage only when it succeeds. So an interruption loses nothing, and a second run skips converted images.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import islice

from raftreg.service.workers import Worker
from zonegw.access.identity import Identity
from zonegw.blobs import keys
from zonegw.blobs.data import Data
from zonegw.blobs.ingest import Grant, Ingest
from zonegw.blobs.ledger import manifests
from zonegw.blobs.ledger.arrivals import Arrivals
from zonegw.blobs.reader import Reader
from zonegw.database import listing
from zonegw.errors import BadRequest, Conflict, DataUnavailable, Degraded, GatewayError
from zonegw.images.images import Images
from zonegw.images.writes import Changes, Request
from zonegw.records import Image, Location, UploadRow

logger = logging.getLogger(__name__)

# A conversion stops after this many failures, because their cause is then unlikely to be in the images.
_FAILURES_MAX = 100


@dataclass(slots=True)
class Progress:
    """The progress of one data store's conversion. `failed` maps the UUID of each failed image to the reason."""

    store: str
    deduplicate: bool
    is_running: bool = True
    total_bytes: int = 0
    done_bytes: int = 0
    converted: int = 0
    failed: dict[str, str] = field(default_factory=dict)


class Conversion:
    """Converts one data store at a time to or from deduplicated form, at the zone's leader.

    `progress` describes the latest conversion since this gateway became the leader.
    """

    def __init__(self, images: Images, ingest: Ingest, arrivals: Arrivals, reader: Reader) -> None:
        self._images = images
        self._ingest = ingest
        self._arrivals = arrivals
        self._reader = reader
        self._own = ingest.transfers.own
        self._store = images.store
        self._wake = asyncio.Event()
        self.progress: Progress | None = None

    def begin(self, store: str) -> Progress:
        """Start converting `store` to match its `deduplicate` setting, unless under way, and return the progress.

        Raises BadRequest, Conflict or Degraded.
        """
        if store not in self._own.pack_stores:
            raise BadRequest(
                f"store {store!r:.80} can't be converted; these stores can: {', '.join(self._own.pack_stores)}"
            )
        if self.progress is None or not self.progress.is_running:
            self._check_connected()
            self.progress = Progress(store, self._own.deduplicates(store))
            self._wake.set()
        if self.progress.store != store:
            raise Conflict(f"store {self.progress.store} is being converted: wait until that has finished")
        return self.progress

    def _check_connected(self) -> None:
        if not self._images.is_connected:
            raise Degraded("a conversion needs the registry, which this zone can't reach now: try again later")

    def worker(self) -> Worker:
        """Return the worker that carries out the requested conversions, one after the other."""
        return Worker(self._convert_if_requested, wake=self._wake)

    async def _convert_if_requested(self) -> None:
        progress = self.progress
        if progress is None or not progress.is_running:
            return
        try:
            await self._convert_all(progress)
        finally:
            progress.is_running = False

    async def _convert_all(self, progress: Progress) -> None:
        async for _, location in self._unconverted(progress):
            progress.total_bytes += location["size"] or 0
        async with aclosing(self._unconverted(progress)) as found:
            async for image, location in found:
                try:
                    await self._rewrite(image, location, progress)
                except GatewayError as error:
                    if self._image_with_location(image["uuid"], location) is not None:
                        progress.failed[image["uuid"]] = str(error)
                    if len(progress.failed) >= _FAILURES_MAX:
                        return

    async def _unconverted(self, progress: Progress) -> AsyncGenerator[tuple[Image, Location]]:
        """Yield (image, location) for the store's copies that are still to be converted.

        The oldest image comes first, so that each backup is deduplicated against the previous one. Data that are
        borrowed from another service, or that have no SHA-512 hash, are skipped.
        """
        read = self._store.read
        rows = self._images.limits.list_chunk_rows
        after: bytes | None = None
        while page := list(islice(listing.walk(read(), listing.EVERY, "created_at", reverse=False, after=after), rows)):
            after = page[-1][0]
            for image in filter(None, (self._images.catalogue.get(read(), uuid) for _, uuid in page)):
                for location in self._reader.in_this_zone(image):
                    is_ours = (
                        location["store"] == progress.store
                        and not keys.is_borrowed(location["key"])
                        and location["sha512"]
                    )
                    if (
                        is_ours
                        and manifests.is_written(read(), location["store"], location["key"]) != progress.deduplicate
                    ):
                        yield image, location
            await self._store.pause()

    def _image_with_location(self, uuid: str, location: Location) -> Image | None:
        image = self._images.catalogue.get(self._store.read(), uuid)
        return image if image and any(other["key"] == location["key"] for other in image["locations"]) else None

    async def _rewrite(self, image: Image, old: Location, progress: Progress) -> None:
        images = self._images
        uuid = image["uuid"]
        target = (self._own.zone, old["store"])
        request = Request(Identity("zonegw", "", frozenset({"admin"})), wait_s=images.limits.registry_wait_max_s)
        self._check_connected()
        if (data := await self._reader.find(old)) is None:
            raise DataUnavailable("the image's data in this store are corrupt or missing")
        async with self._ingest.arrival() as arrival:
            with self._store.transaction(grows=True) as txn:
                self._arrivals.begin(txn, arrival.ticket, target, UploadRow(uuid=uuid))
            await self._store.durable()
            arrival.grant = Grant(target, dict(image))
            new = await arrival.write(self._counted(data, progress), "conversion", data.size)
            if new["sha512"] != old["sha512"]:
                raise DataUnavailable("the image's data in this store are corrupt: they don't match their hash")
            if (current := self._image_with_location(uuid, old)) is None:
                raise Conflict("the image's copy in this store was deleted during the conversion")
            with self._store.transaction() as txn:
                images.check_changeable(txn, current)
                self._arrivals.finish(txn, arrival.ticket)
                position = images.append_update(
                    txn,
                    request,
                    current,
                    Changes(),
                    add_locations=[new],
                    remove_locations=[old["key"]],
                    conditional=False,
                )
        await images.settle(current, position, request)
        progress.converted += 1

    async def _counted(self, data: Data, progress: Progress) -> AsyncIterator[bytes]:
        async with aclosing(data.whole(self._images.limits.data_chunk_bytes)) as pieces:
            async for piece in pieces:
                progress.done_bytes += len(piece)
                yield piece
