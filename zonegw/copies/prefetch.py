"""Prefetch: fetches image data of other zones before a client requests them.

It fetches pinned images and those that match [cache.prefetch]. It finds them by scanning the catalogue at start, after
changes and every `prefetch_scan_s`, so that a crash loses nothing. If the rules name a store, the leader has their
images copied there instead.
"""

import asyncio
import logging
from collections.abc import Iterator

from raftreg.service.backoff import Backoff
from zonegw.blobs.cache.cached_images import POLICY, CachedImage, CachedImages
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.cache.incoming import Fetch
from zonegw.copies.copier import Copier
from zonegw.database import listing
from zonegw.database.quarantine import skipped
from zonegw.database.subsystem import Database
from zonegw.errors import Conflict, GatewayError, OutcomeUnknown, StorageFull, Unavailable
from zonegw.records import Image

logger = logging.getLogger(__name__)

SCOPES = {"public": listing.PUBLIC, "community": listing.COMMUNITY}


class Prefetch:
    """Of the last scan's images, `failed` counts those that could not be fetched, `refused` those without room."""

    def __init__(self, db: Database, cache: DataCache, cached: CachedImages) -> None:
        config, self._store, self._catalogue, self._cache, self._cached = (
            db.config,
            db.store,
            db.catalogue,
            cache,
            cached,
        )
        self._zone, self._limits = config.zone, config.limits
        self._rules, self._into = config.cache.prefetch, config.prefetch_store
        self._queue: asyncio.Queue[str] = asyncio.Queue(config.limits.prefetch_queue_max)
        self._scan_due = cache.scan_due
        self.failed = self.refused = 0

    # What to fetch.

    def want(self, uuid: str, size: int) -> None:
        """Fetch the image for an operator, also after a restart. Raises Unavailable if too many images wait."""
        if self._queue.full():
            raise Unavailable("too many images wait to be fetched (limits.prefetch_queue_max)")
        self._cached.ask(uuid, size)
        self._queue.put_nowait(uuid)

    def scan(self) -> None:
        """Scan the catalogue now."""
        self._scan_due.set()

    def image_changed(self, image: Image) -> None:
        """Fetch the image's data if that is wanted."""
        if not self._is_wanted(image):
            return
        if self._queue.full():
            self.scan()
        else:
            self._queue.put_nowait(image["uuid"])

    def follow(self, uuid: str) -> None:
        """Another gateway of the group has changed the image."""
        known = self._cached.get(uuid)
        if known is None and self._rules is None:
            return
        if known is not None:
            self._settle(known)
        if (image := self._catalogue.get(self._store.read(), uuid)) is not None:
            self.image_changed(image)

    def _is_wanted(self, image: Image) -> bool:
        known = self._cached.get(image["uuid"])
        if (known is not None and known.asked) or self._is_for_store(image):
            return True
        return self._is_far(image) and (self._is_missed(image, known) or self._by_policy(image, known))

    def _is_for_store(self, image: Image) -> bool:
        if self._into is None or self._rules is None or not self._store.is_writable or image["status"] != "active":
            return False
        places = {(at["zone"], at["store"]) for at in image["locations"]}
        is_elsewhere = any(zone != self._zone for zone, _ in places)
        return is_elsewhere and (self._zone, self._into) not in places and self._matches(image)

    def _matches(self, image: Image) -> bool:
        return self._rules is not None and self._rules.match(image) and listing.is_listed(image, self._zone)

    def _is_far(self, image: Image) -> bool:
        zones = [location["zone"] for location in image["locations"]]
        return bool(zones) and self._zone not in zones and image["status"] == "active"

    def _is_missed(self, image: Image, known: CachedImage | None) -> bool:
        return known is not None and known.pinned is not None and not self._cache.has(image["locations"])

    def _by_policy(self, image: Image, known: CachedImage | None) -> bool:
        rules = self._rules
        if rules is None or self._into is not None or not self._matches(image):
            return False
        return known is None or not known.prefetched or (rules.again and not self._cache.has(image["locations"]))

    # Background.

    async def run(self, copier: Copier) -> None:
        """Scan and fetch; never returns."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._store.writer(self._find))
            for _ in range(self._limits.prefetch_running_max):
                group.create_task(self._store.writer(self._work, copier))

    async def _find(self) -> None:
        backoff = Backoff(self._limits.prefetch_retry_min_s, self._limits.prefetch_scan_s)
        while True:
            self._scan_due.clear()
            self.failed = self.refused = 0
            await self._find_all()
            await self._queue.join()
            if not self.failed:
                backoff.reset()
            await self._idle(backoff.next_s() if self.failed else self._limits.prefetch_scan_s)

    async def _idle(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._scan_due.wait()
        except TimeoutError:
            pass

    async def _find_all(self) -> None:
        self._cache.drop_useless_parts()
        for known in self._cached.all():
            with skipped(f"cached image {known.uuid}"):
                self._settle(known)
        pinned = [known.uuid for known in self._cached.all() if known.pinned is not None]
        for uuid in [*self._cached.asked(), *pinned]:
            await self._find_one(uuid)
        for visibility in self._rules.visibility if self._rules else ():
            await self._find_in(SCOPES[visibility])

    def _settle(self, known: CachedImage) -> None:
        """Drop what a crash left in the cache after its image was deleted or changed, and unpin an image that the
        policy pinned and no longer matches. An image that is only missing may come back after a resync."""
        read = self._store.read()
        image = self._catalogue.get(read, known.uuid)
        if self._catalogue.registered(read, known.uuid) is None and self._catalogue.is_used(read, known.uuid):
            return self._cache.forget(known.uuid, [])
        if image is not None and known.key is not None and not self._cached.has_data(known.uuid, known.key):
            self._cache.evict(known.key)
        matches = image is not None and self._rules is not None and self._rules.pin and self._matches(image)
        is_stored = self._into is not None and image is not None and not self._is_far(image)
        if known.pinned == POLICY and (is_stored or not matches):
            self._cache.unpin(known.uuid)
        return None

    async def _find_in(self, scope: bytes) -> None:
        """Scan a bounded number of rows at a time, so that clients are served in between."""
        after: bytes | None = None
        while chunk := list(self._chunk(scope, after)):
            after = chunk[-1][0]
            for _, uuid in chunk:
                await self._find_one(uuid)
            await asyncio.sleep(0)

    def _chunk(self, scope: bytes, after: bytes | None) -> Iterator[tuple[bytes, str]]:
        walker = listing.walk(self._store.read(), [scope], "created_at", reverse=False, after=after)
        return (row for row, _ in zip(walker, range(self._limits.list_chunk_rows), strict=False))

    async def _find_one(self, uuid: str) -> None:
        with skipped(f"image {uuid}"):
            image = self._catalogue.get(self._store.read(), uuid)
            if image is not None and self._is_wanted(image):
                await self._queue.put(uuid)

    async def _work(self, copier: Copier) -> None:
        while True:
            uuid = await self._queue.get()
            try:
                with skipped(f"image {uuid}"):
                    await self._bring(copier, uuid)
                self._cached.ask_no_longer(uuid)
            except (Unavailable, StorageFull, OutcomeUnknown, OSError) as error:
                self.failed += 1
                logger.info("image %s can't be prefetched now, will retry: %s", uuid, error)
            except GatewayError as error:
                self.refused += 1
                logger.warning("image %s is not prefetched: %s", uuid, error)
            finally:
                self._queue.task_done()

    async def _bring(self, copier: Copier, uuid: str) -> None:
        image = self._catalogue.get(self._store.read(), uuid)
        if image is None or not self._is_wanted(image):
            return
        if self._into is not None and self._is_for_store(image):
            await copier.bring(uuid, self._into)
            return
        size = image["size"]
        if size is None:
            raise Conflict("the registry has no size for it")
        known = self._cached.get(uuid)
        asked = known is not None and known.asked
        by_policy = self._by_policy(image, known)
        if by_policy and self._rules is not None and self._rules.pin:
            if known is None or known.pinned is None:
                self._cache.pin(uuid, size, POLICY)
        elif by_policy and not asked and not self._cache.has_room(size):
            raise Conflict("the cache has no free room for it (limits.data_cache_max_bytes)")
        if isinstance(found := await self._cache.open(uuid, image["locations"], wanted=False), Fetch):
            await found.until_verified()
        if by_policy and self._cache.has(image["locations"]):  # else the image lost them meanwhile
            self._cached.mark_prefetched(uuid, size)
