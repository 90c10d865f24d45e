"""The reader: finds image data in the nearest source that has them intact.

The order is: this zone's stores as the locations list them, each at this gateway and then at the others of its group;
then the cache, which fetches from other zones. A read continues at the next source if it meets corrupt bytes.
"""

from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from zonegw.blobs import keys
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.cache.incoming import Fetch
from zonegw.blobs.checks import CACHE, Checks, Copy
from zonegw.blobs.checksum_files import Content
from zonegw.blobs.data import Data, Stream
from zonegw.blobs.hashes import sha512_of, strongest
from zonegw.blobs.ledger import owners
from zonegw.blobs.remote.expected import expected_of
from zonegw.blobs.stores import OwnStores
from zonegw.blobs.verified import Alternatives, Source, VerifiedData
from zonegw.database.store import Store
from zonegw.errors import DataUnavailable, GatewayError, NotFound, Unavailable
from zonegw.records import Image, Location
from zonegw.stores.checksums import Corrupt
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

    def has_source(self, image: Image) -> bool:
        """Return whether the image has a location, or else this gateway's cache has what is left of its data."""
        return bool(image["locations"]) or self._cache.awaiting_rescue(image["uuid"]) is not None

    async def open(self, image: Image) -> Data:
        """Return the image's data from the nearest source, fetching them from another zone if necessary.

        Each read of the data returns the right bytes, or fails. Raises NotFound if the image has no data, and
        Unavailable if no source can provide them.
        """
        source = await self._nearest(image)
        content = self._content(source, image)
        alternatives = partial(self._alternatives, image, source, content)
        other_keys = [location["key"] for location in self.in_this_zone(image) if keys.is_valid(location["key"])]
        verified = VerifiedData(self._checks, self._own, self._store.limits, content, source, alternatives, other_keys)
        return verified.data()

    async def _nearest(self, image: Image) -> Source:
        problem: Unavailable | None = None
        for location in self.in_this_zone(image):
            try:
                if (data := await self.find(location)) is not None:
                    return Source(Copy(location["store"], location["key"]), data)
            except Unavailable as error:
                problem = error
        if all(location["status"] != "active" for location in image["locations"]):
            file = self._cache.awaiting_rescue(image["uuid"])
            if file and (source := await self._cached(file.path.name, file)):
                return source
        if not image["locations"]:
            raise NotFound("the image has no data")
        try:
            return await self._through_cache(image)
        except Unavailable as error:
            zone = self._own.zone
            if problem is None and all(location["zone"] == zone for location in image["locations"]):
                message = (
                    f"the image's data are lost or corrupt, or their store is misconfigured: zone {zone} doesn't find "
                    "them, and no other zone has a copy; ask an operator"
                )
                raise DataUnavailable(message, cause=error) from None
            raise problem or error from None

    def _content(self, source: Source, image: Image | None = None) -> Content | None:
        """Return the size and the hash that the source's data must have, or None if no hash is known."""
        copy = source.copy
        sha512 = self._checks.expected(copy) if source.data.is_local or copy.store != CACHE else None
        measured = ("sha512", sha512) if sha512 else None
        stated = strongest(image) if image else None
        # Adopted and cached data may have been corrupt already when this zone measured them.
        known = (stated or measured) if copy.store == CACHE or keys.is_adopted(copy.key) else (measured or stated)
        return None if known is None else Content(source.data.size, *known)

    async def _alternatives(
        self, image: Image, failed: Source, content: Content | None, error: GatewayError
    ) -> AsyncGenerator[Source]:
        """Yield the image's other copies, nearest first, after the read of `failed` has raised `error`.

        Other zones are read directly, because a fetch into the cache would begin at the first byte.
        """
        is_remote = failed.copy.store == CACHE and not failed.data.is_local
        if content is None or (is_remote and not isinstance(error, Corrupt)):  # a pull has tried all zones
            return
        sha512 = content.value if content.algorithm == "sha512" else sha512_of(image)
        async for source in self._at_other_gateways(failed, error):
            yield source
        for location in self.in_this_zone(image):
            copy = Copy(location["store"], location["key"])
            if copy != failed.copy and location["sha512"] in (None, sha512):
                with suppress(Unavailable):
                    if (data := await self._in_store(*copy, content.size)) is not None:
                        yield Source(copy, data)
        with suppress(Unavailable):
            expected = expected_of(image["uuid"], image["locations"], image["size"])
            for remote in expected.copies if expected.size == content.size else ():
                if remote.zone == self._own.zone:
                    continue
                cached = Copy(CACHE, remote.key)
                is_usable = cached != failed.copy and self._checks.expected(cached) == sha512
                if is_usable and (data := await self._checks.data_of(cached)) is not None:
                    yield Source(cached, data)
                stream = self._cache.bypass(msgspec.structs.replace(expected, copies=(remote,)))
                yield Source(cached, Data(stream.size, stream.read))

    async def _at_other_gateways(self, failed: Source, _error: GatewayError) -> AsyncGenerator[Source]:
        if failed.data.is_local and failed.copy.store != CACHE:
            with suppress(Unavailable):
                if (data := await self._own.find_elsewhere(*failed.copy, failed.data.size)) is not None:
                    yield Source(failed.copy, data)

    def _for_gateway(self, source: Source, alternatives: Alternatives | None) -> Data:
        """Return the source's data for a reader that compares their hash itself, as each gateway does."""
        limits = self._store.limits
        content = self._content(source)
        verified = VerifiedData(self._checks, self._own, limits, content, source, alternatives, verifies_itself=True)
        return verified.data()

    def _in_zone(self, source: Source) -> Data:
        return self._for_gateway(source, partial(self._at_other_gateways, source))

    async def open_for_group(self, copy: Copy) -> Data | None:
        """Return this gateway's own file of the copy for another gateway of its group, or None. Raises Unavailable."""
        if (data := await self._checks.data_of(copy)) is None:
            return None
        return self._for_gateway(Source(copy, data), None) if keys.is_valid(copy.key) else data

    async def open_in_zone(self, image: Image) -> Data | None:
        """Return the image's data if this zone's stores or caches have them complete; None otherwise.

        No other zone is contacted. A part of data without checksums may be unverified.
        """
        for location in self.in_this_zone(image):
            with suppress(Unavailable):  # not `find`: a repair must not set off the next search
                data = await self._in_store(location["store"], location["key"], location["size"])
                if data is not None:
                    return self._in_zone(Source(Copy(location["store"], location["key"]), data))
        # Only a sha512 shows that the cached data under a key are this image's.
        if not sha512_of(image):
            return None
        for location in image["locations"]:
            with suppress(Unavailable):
                cached = await self._cache.find(location["key"]) if keys.is_valid(location["key"]) else None
                if (source := await self._cached(location["key"], cached)) is not None:
                    return self._in_zone(source)
        return None

    async def find(self, location: Location) -> Data | None:
        """Return the data at a location in this zone, or None if they are missing or marked corrupt.

        The data are unverified: a caller that reads them must compare their hash. A result that contradicts the
        location's status makes the leader search for lost data. Raises Unavailable.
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
                        return self._in_zone(Source(Copy(name, known), data))
                except Unavailable as error:
                    problem = error
            if problem is None and owners.owner(self._store.committed(), known):
                self._own.misses += 1
        if (source := await self._cached(key, await self._cache.find(key))) is not None:
            return self._in_zone(source)
        if problem is not None:
            raise problem
        return None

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
        return await self._own.find_in(name, key, size)

    async def _through_cache(self, image: Image) -> Source:
        opened = await self._cache.open(image["uuid"], image["locations"])
        key = opened.name if isinstance(opened, Path) else opened.expected.key
        if (source := await self._cached(key, opened)) is None:
            raise DataUnavailable(
                "the image data can't be read now; try again", cause="the cached file has disappeared"
            )
        return source

    async def _cached(self, key: str, found: Path | File | Stream | None) -> Source | None:
        copy = Copy(CACHE, key)
        if isinstance(found, Path | File):
            data = await self._checks.data_of(copy)
            return None if data is None else Source(copy, data)
        fetch = found if isinstance(found, Fetch) else None
        return None if found is None else Source(copy, Data(found.size, found.read), fetch)
