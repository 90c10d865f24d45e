"""Lets operators and administrators inspect, fill and clear the cache of other zones' image data."""

from zonegw.blobs.cache.cached_images import CachedImages
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.copies.prefetch import Prefetch
from zonegw.database import prefetched
from zonegw.errors import Conflict, NotFound
from zonegw.images.images import Images
from zonegw.records import CachedImage, Image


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

    def evict(self, uuid: str) -> int:
        """Remove the image's data from the cache, and return their size in bytes. They can be fetched again.

        Raises Conflict if they are pinned, or NotFound if they are not cached.
        """
        known = self._cached.get(uuid)
        if known is not None and known.pinned is not None:
            raise Conflict(f"image {uuid} is pinned: run `zonegw cache unpin {uuid}` first")
        if known is None or known.key is None:
            raise NotFound(f"image {uuid} is not cached here")
        self._cache.evict(known.key)
        return known.size

    def evict_all(self) -> None:
        """Remove all data that are not pinned from the cache."""
        for image, key in self.cached():
            if image.pinned is None:
                self._cache.evict(key)
