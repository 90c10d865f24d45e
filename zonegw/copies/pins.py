"""Keeps this gateway's data cache consistent with the catalogue, without dropping the only data of an image.

*Pinned* data are protected from eviction, by an operator or by the prefetch settings. Cached data, pinned or not, are
*rescued* if their image has lost its last location, as with a retired zone: they become a copy in a store of this zone.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import aclosing, suppress

from raftreg.model.public_images import Why
from zonegw.blobs.cache.cached_images import OPERATOR, POLICY, is_content_of
from zonegw.blobs.remote.expected import WrongData, is_plain_key
from zonegw.blobs.subsystem import Blobs
from zonegw.copies.builds import Place, Target
from zonegw.copies.copier import Copier
from zonegw.database import restrictions
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.subsystem import Database
from zonegw.errors import CopyNotNeeded
from zonegw.records import CachedImage, Image
from zonegw.stores.disk import File

logger = logging.getLogger(__name__)

# Cached data stay this long after they were copied into a store: a download that has just begun knows only the cache.
_OVERLAP_S = 5.0


class Pins:
    """Maintains the pinned and cached images in this gateway's data cache, on behalf of `Prefetch`."""

    def __init__(self, db: Database, blobs: Blobs) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._limits = db.config.limits
        self._zone = db.config.zone
        self._cache = blobs.cache
        self._cached = blobs.machine.cached
        self._predecessors = blobs.predecessors
        self._stored_at: dict[str, float | None] = {}

    def is_due(self, image: Image) -> bool:
        """Return whether prefetch must fetch this image's data into the cache, or copy its cached data into a store.

        That is so if an operator requested the data, if pinned data are missing, or if the image no longer has the
        location from which the data were cached.
        """
        known = self._cached.get(image["uuid"])
        zones = [location["zone"] for location in image["locations"]]
        if known is None:
            return False
        if known.asked or self._cached.is_orphaned(known):
            return True
        is_remote = bool(zones) and self._zone not in zones and image["status"] == "active"
        return is_remote and known.pinned is not None and not self._cache.has(image["locations"])

    def reconcile(self, target_of: Callable[[Image], Target | Why], predecessors: Collection[str]) -> list[str]:
        """Reconcile the cache with the catalogue, and return the UUIDs of the images for which prefetch has work.

        This drops the pins that the prefetch settings no longer want, and the data of deleted images. The data of
        an image that is merely missing stay, because a resync may restore it. A restricted zone drops these too, unless
        an operator has pinned them or they may be the last copy.
        """
        due = []
        self._stored_at = {uuid: time for uuid, time in self._stored_at.items() if self._cached.is_pinned(uuid)}
        for known in self._cached.all():
            with skip_bad_record(f"cached image {known.uuid}"):
                read = self._store.read()
                uuid = known.uuid
                if self._catalogue.registered(read, uuid) is None and self._catalogue.is_used(read, uuid):
                    self._cache.forget(uuid, [])
                elif (image := self._catalogue.get(read, uuid)) is not None:
                    self._reconcile_entry(known, image, Target(Place.PIN) if uuid in predecessors else target_of(image))
                    if self.is_due(image):
                        due.append(uuid)
                elif known.pinned != OPERATOR and restrictions.forbids_cached(read, uuid):
                    self._cache.forget(uuid, [])
                elif known.pinned == POLICY:
                    self._cache.unpin(uuid)
                elif known.key is None and known.pinned is None and not known.asked:
                    self._cached.forget(uuid)  # it only records an earlier prefetch
        return due

    def _reconcile_entry(self, known: CachedImage, image: Image, target: Target | Why) -> None:
        is_stored = self._predecessors.is_stored(self._store.read(), image)
        if not self._settle_orphan(known):
            return  # `rescue` will copy the data into a store
        if isinstance(target, Target) and target.is_store:
            self._evict_once_stored(known, is_stored=is_stored)
        elif known.pinned == POLICY and not (isinstance(target, Target) and target.place is Place.PIN):
            self._cache.unpin(known.uuid)

    def _settle_orphan(self, known: CachedImage) -> bool:
        """Evict or rename a file whose location is gone. Return False if its image has no other active location.

        Only committed state counts, because a crash may undo a newer copy.
        """
        read = self._store.committed()
        if known.key is None or not self._cached.is_orphaned(known):
            return True
        if (image := self._catalogue.get(read, known.uuid)) is None:
            return False
        active = (location for location in image["locations"] if location["status"] == "active")
        keys = [location["key"] for location in active if is_plain_key(location["key"])]
        if self._predecessors.is_stored(read, image) or not is_content_of(image, known.size, known.sha512):
            self._cache.evict(known.key)
        elif keys:  # the file stays, because the remaining copies may be in a zone that is lost too
            with suppress(OSError):  # on a read-only disk, `rescue` takes over
                self._cache.rename(known.key, keys[0])
        else:
            return False
        return True

    def _evict_once_stored(self, known: CachedImage, *, is_stored: bool) -> None:
        """Evict pinned data from the cache soon after they were copied into a data store.

        Data that an operator pinned after the copy existed stay, because they may be meant to repair it.
        """
        loop = asyncio.get_running_loop()
        uuid = known.uuid
        if known.pinned and not is_stored:
            self._stored_at[uuid] = None
        elif (stored_at := self._stored_at.get(uuid)) is not None and loop.time() >= stored_at + _OVERLAP_S:
            del self._stored_at[uuid]
            self._cache.evict(known.key or "")
            if known.pinned == POLICY:
                self._cache.forget(uuid, [])
        elif stored_at is None and is_stored and (uuid in self._stored_at or known.pinned == POLICY):
            self._stored_at[uuid] = loop.time()
            loop.call_later(_OVERLAP_S + 0.1, self._cache.scan_due.set)

    async def rescue(self, copier: Copier, image: Image) -> bool:
        """Copy the image's cached data into a store if their source location is gone, as with a retired zone.

        Returns whether the image had such data. Raises GatewayError; then the cached file stays, unless it is corrupt.
        """
        known = self._cached.get(image["uuid"])
        if not (known and known.key and self._cached.is_orphaned(known)):
            return False
        path = self._cache.path(known.key)
        if not path:
            return False
        body = File(path, self._cache.disk).read(0, known.size, self._limits.data_chunk_bytes)
        try:
            with suppress(CopyNotNeeded):  # another gateway of the group is rescuing the same data
                async with aclosing(body):
                    await copier.copy_from_stream(image, body)
                logger.warning(
                    "image %s had no copy left: its data were copied from the cache into this zone's store", known.uuid
                )
        except WrongData:
            logger.error("image %s has no copy left, and its cached data are corrupt", known.uuid)
            self._cache.discard_damaged(path.name)
        return True

    def unpin_superseded(self, size: int, superseded: list[str]) -> None:
        """Unpin `superseded` builds, in the given order, until a new pin of `size` bytes fits.

        Nothing is unpinned if it wouldn't fit anyway. A build is pinned again if the publisher rolls back to it.
        """
        pinned = [known for known in map(self._cached.get, superseded) if known and known.pinned == POLICY]
        pinned = [known for known in pinned if not self._cached.is_orphaned(known)]
        missing_bytes = self._cached.pinned_bytes + size - self._limits.data_pinned_max_bytes
        if missing_bytes > sum(known.size for known in pinned):
            return
        for known in pinned:
            if missing_bytes > 0:
                known.prefetched = False
                missing_bytes -= known.size
                self._cache.unpin(known.uuid)
