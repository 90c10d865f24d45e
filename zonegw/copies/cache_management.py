"""Lets operators and administrators inspect, fill and clear the cache of other zones' image data."""

from raftreg.listeners import time_slices
from zonegw.blobs.cache.cached_images import CachedImages
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.cache.other_copies import Elsewhere
from zonegw.copies.prefetch import Prefetch
from zonegw.database import prefetched
from zonegw.errors import Conflict, NotFound
from zonegw.images.images import Images
from zonegw.records import CachedImage, Image


class MayBeLastCopy(Conflict):
    """A request would give up cached data of which no other copy is reachable. `loss` describes that to operators."""

    def __init__(self, uuid: str, elsewhere: Elsewhere) -> None:
        if elsewhere is Elsewhere.NONE:
            self.loss = f"this cache has the only data of image {uuid}: no store has a copy yet"
        else:
            self.loss = f"this cache may have the only data of image {uuid}: no other copy can be reached"
        super().__init__(f"{self.loss}. To remove them anyway, run `zonegw cache evict {uuid}`")


class CacheManagement:
    """The use cases that list, fetch and evict the images in this gateway's data cache."""

    def __init__(self, images: Images, cache: DataCache, cached: CachedImages, prefetch: Prefetch) -> None:
        self._images = images
        self._cache = cache
        self._cached = cached
        self._prefetch = prefetch

    def cacheable_image(self, uuid: str) -> tuple[Image, int]:
        """Return the image and its size, after checking that it can be cached.

        Raises NotFound, or Conflict if the image has no data, has no known size, or has a permanent copy in this zone.
        """
        image = self._images.catalogue.get(self._images.store.read(), uuid)
        if image is None:
            raise NotFound(f"no image has the UUID {uuid}")
        if not image["locations"]:
            raise Conflict(f"image {uuid} has no data in any zone")
        if any(
            location["zone"] == self._images.zone and "prefetched" not in location for location in image["locations"]
        ):
            raise Conflict(f"image {uuid} has a copy in a store of this zone, so it needs no cache")
        if image["size"] is None:
            raise Conflict(f"the registry has no size for image {uuid}, so its data can't be fetched")
        return image, image["size"]

    def fetch(self, uuid: str) -> None:
        """Queue a background fetch of the image's data, unless they are already cached or prefetched in this zone.

        The fetch has lower priority than clients' downloads. Raises NotFound, Conflict, or Unavailable if too many
        images are queued.
        """
        image, size = self.cacheable_image(uuid)
        if not (self._cache.has(image["locations"]) or prefetched.in_zone(image, self._images.zone)):
            self._prefetch.request_fetch(uuid, size)

    def queued(self) -> list[str]:
        """Return the UUIDs of the images whose data are queued for fetching or are being fetched."""
        return sorted({*self._cached.requested(), *(fetch.uuid for fetch in self._cache.fetching().values())})

    def cached(self) -> list[tuple[CachedImage, str]]:
        """Return the cached images, each with the key of its data."""
        return [(image, image.key) for image in self._cached.all() if image.key is not None]

    async def other_copies(self, uuid: str) -> Elsewhere:
        """Probe the zones with copies of a cached image, and return whether its data could be fetched again.

        For an image that is not cached, the result is REACHABLE: the cache has nothing to lose.
        """
        await self._cache.other_copies.probe([uuid])
        known = self._cached.get(uuid)
        return Elsewhere.REACHABLE if known is None or known.key is None else self._cache.other_copies.of(known.key)

    def _evictable(self, uuid: str) -> tuple[str, int]:
        known = self._cached.get(uuid)
        if known is not None and known.pinned is not None:
            raise Conflict(f"image {uuid} is pinned: run `zonegw cache unpin {uuid}` first")
        if known is None or known.key is None:
            raise NotFound(f"image {uuid} is not cached here")
        return known.key, known.size

    async def evict(self, uuid: str, *, accepts_loss: bool = False) -> int:
        """Remove the image's data from the cache, and return their size in bytes.

        Raises Conflict if they are pinned, NotFound if they are not cached, and unless the caller `accepts_loss`,
        MayBeLastCopy if they can't be fetched again now.
        """
        self._evictable(uuid)
        elsewhere = Elsewhere.REACHABLE if accepts_loss else await self.other_copies(uuid)
        key, size = self._evictable(uuid)  # it may have changed during the probe
        if elsewhere is not Elsewhere.REACHABLE:
            raise MayBeLastCopy(uuid, elsewhere)
        self._cache.evict(key)
        return size

    async def unpin(self, uuid: str, *, accepts_loss: bool = False) -> None:
        """Let the cache evict the image's data again.

        Raises NotFound if they are not pinned, and unless the caller `accepts_loss`, MayBeLastCopy if an eviction might
        then lose them. Data that await their rescue are not evicted anyway.
        """
        if not self._cached.is_pinned(uuid):
            raise NotFound(f"image {uuid} is not pinned here")
        if not accepts_loss and await self.other_copies(uuid) is Elsewhere.IN_DOUBT:
            raise MayBeLastCopy(uuid, Elsewhere.IN_DOUBT)
        await self._cache.other_copies.refresh()  # a cache that is now too large evicts at once
        self._cache.unpin(uuid)

    async def evict_all(self) -> None:
        """Remove all data from the cache that are not pinned, and that can be fetched again now."""
        other_copies = self._cache.other_copies
        await other_copies.probe([image.uuid for image, _ in self.cached() if image.pinned is None])
        for uuid in [image.uuid for image, _ in self.cached()]:
            image = self._cached.get(uuid)
            if image and image.key and image.pinned is None and other_copies.of(image.key) is Elsewhere.REACHABLE:
                self._cache.evict(image.key)
            if time_slices.is_over():
                await time_slices.give_way()
