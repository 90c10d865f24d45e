"""The reader: finds image data in the nearest source that has them intact.

The order is: this zone's stores as the locations list them, each at this gateway and then at the others of its group;
then the cache, which fetches from other zones.
"""

from contextlib import suppress
from pathlib import Path

from zonegw.blobs import keys
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.checks import CACHE, Checks, Copy
from zonegw.blobs.data import Data, Stream
from zonegw.blobs.hashes import sha512_of
from zonegw.blobs.ledger import owners
from zonegw.blobs.stores import OwnStores
from zonegw.database.store import Store
from zonegw.errors import DataUnavailable, NotFound, Unavailable
from zonegw.records import Image, Location
from zonegw.stores.disk import File


class Reader:
    """Finds an image's data in the nearest source: this zone's stores, the data cache, or another zone.

    It reads only committed state, so it works at any gateway of a group.
    """

    def __init__(self, store: Store, own: OwnStores, cache: DataCache, checks: Checks) -> None:
        self._store = store
        self._own = own
        self._cache = cache
        self._checks = checks

    def in_this_zone(self, image: Image) -> list[Location]:
        """Return the image's locations in this zone, except those whose owner or sha512 the ledger contradicts."""
        read = self._store.committed()
        return [
            location
            for location in image["locations"]
            if location["zone"] == self._own.zone and owners.owns(read, image, location)
        ]

    async def open(self, image: Image) -> Data:
        """Return the image's data from the nearest source, fetching them from another zone if necessary.

        Raises NotFound if the image has no data, and Unavailable if no source can provide them.
        """
        problem: Unavailable | None = None
        for location in self.in_this_zone(image):
            try:
                if (data := await self.find(location)) is not None:
                    return data
            except Unavailable as error:
                problem = error
        if not image["locations"]:
            raise NotFound("the image has no data")
        try:
            return await self._through_cache(image)
        except Unavailable as error:
            zone = self._own.zone
            if problem is None and all(location["zone"] == zone for location in image["locations"]):
                message = (
                    f"the image's data are lost, or their store is misconfigured: zone {zone} doesn't find them, and "
                    "no other zone has a copy; ask an operator"
                )
                raise DataUnavailable(message, cause=error) from None
            raise problem or error from None

    async def open_in_zone(self, image: Image) -> Data | None:
        """Return the image's data if this zone's stores or caches have them complete; None otherwise.

        No other zone is contacted.
        """
        for location in self.in_this_zone(image):
            with suppress(Unavailable):  # not `find`: a repair must not set off the next search
                data = await self._in_store(location["store"], location["key"], location["size"])
                if data is not None:
                    return data
        # Only a sha512 shows that the cached data under a key are this image's.
        if not sha512_of(image):
            return None
        for location in image["locations"]:
            with suppress(Unavailable):
                cached = await self._cache.find(location["key"]) if keys.is_valid(location["key"]) else None
                if (data := await self._cached(cached)) is not None:
                    return data
        return None

    async def find(self, location: Location) -> Data | None:
        """Return the data at a location in this zone, or None if they are missing or corrupt. Raises Unavailable.

        A result that contradicts the location's status makes the leader search for lost data.
        """
        store = location["store"]
        data = await self._in_store(store, location["key"], location["size"])
        if data is None and self._own.is_absent(store):
            raise DataUnavailable(f"the disk of data store {store} is not mounted")
        contradicted_status = "active" if data is None else "pending"
        if location.get("status") == contradicted_status:
            self._own.misses += 1
        return data

    async def open_for_other_zone(self, key: str) -> Data | None:
        """Return the data under `key` for another zone's request, or None if this zone lacks them.

        Cached data count too, because their home zone may have lost them. Raises Unavailable if a store that may have
        them is down.
        """
        problem: Unavailable | None = None
        known = self._ledger_key(key)
        if known:
            for name in self._own.by_speed():
                try:
                    if (data := await self._in_store(name, known, None)) is not None:
                        return data
                except Unavailable as error:
                    problem = error
            if problem is None and owners.owner(self._store.committed(), known):
                self._own.misses += 1
        data = await self._cached(await self._cache.find(key))
        if data is None and problem is not None:
            raise problem
        return data

    def owner_of(self, key: str) -> str | None:
        """Return the UUID of the image that owns the stored data under a key that another zone requests, or None."""
        known = self._ledger_key(key)
        return owners.owner(self._store.committed(), known) if known else None

    def _ledger_key(self, key: str) -> str:
        """Return the key under which the ledger records the requested data; "" for an unknown object of another
        service.

        The key of such an adopted object may change from `.borrowed.` to `.owned.`, and another zone may learn of that
        earlier or later than this one.
        """
        if not keys.is_adopted(key):
            return key
        either = (f"{key[:32]}.{kind}.{keys.name_of(key)}" for kind in ("owned", "borrowed"))
        return next((candidate for candidate in either if owners.owner(self._store.committed(), candidate)), "")

    async def _in_store(self, name: str, key: str, size: int | None) -> Data | None:
        if not keys.is_valid(key) or owners.is_damaged(self._store.committed(), key):
            return None
        data = await self._own.find_in(name, key, size)
        if data is None or await self._checks.admits(Copy(name, key), data):
            return data
        return await self._own.find_elsewhere(name, key, size)

    async def _through_cache(self, image: Image) -> Data:
        for _ in range(2):  # a corrupt file is fetched again
            if data := await self._cached(await self._cache.open(image["uuid"], image["locations"])):
                return data
        raise DataUnavailable(
            "the image data can't be read now; try again", cause="the cached file was corrupt or missing twice in a row"
        )

    async def _cached(self, source: Path | File | Stream | None) -> Data | None:
        if not isinstance(source, Path | File):
            return None if source is None else Data(source.size, source.read)
        copy = Copy(CACHE, (source if isinstance(source, Path) else source.path).name)
        data = await self._checks.data_of(copy)
        return data if data is not None and await self._checks.admits(copy, data) else None
