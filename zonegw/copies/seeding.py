"""Seeding: an operator hands the zone an image's data in a file, which must match the image's hash."""

from collections.abc import AsyncIterator
from contextlib import suppress

import msgspec

from zonegw.blobs.cache.cached_images import OPERATOR
from zonegw.blobs.hashes import sha512_of
from zonegw.blobs.remote.expected import WrongData, expected_of
from zonegw.blobs.subsystem import Blobs
from zonegw.copies.copier import Copier
from zonegw.copies.prefetch import Seeded
from zonegw.database import prefetched
from zonegw.errors import BadRequest, Conflict, GatewayError, NotFound, Unavailable
from zonegw.records import Image

_EXACT = "nothing was kept. Use the file that `openstack image save` writes: an import may have converted the image"


class Seeding:
    """Loads an image's data from an operator's file. It works at any gateway of a group, and during a partition."""

    def __init__(self, blobs: Blobs, copier: Copier) -> None:
        self._blobs = blobs
        self._cache = blobs.cache
        self._cached = blobs.machine.cached
        self._copier = copier

    async def seed(self, uuid: str, size: int | None, body: AsyncIterator[bytes]) -> bool:
        """Verify `body` against the image's hash, and pin it in the data cache.

        Return False if a store already has the data. Prefetch or repair may later move the data into a store. If the
        image has no location left, they go directly to the default store. Raises NotFound, Conflict, StorageFull, or
        BadRequest if the data don't match the image.
        """
        if (image := self._cached.find(uuid)) is None:
            raise NotFound(f"no image has the UUID {uuid} in this zone: publish it first, and wait until it is listed")
        if image["size"] is None or not (sha512_of(image) or image["checksum"]):
            raise Conflict(f"image {uuid} has no hash or no size yet, so a file can't be verified")
        if size not in (None, image["size"]):
            raise BadRequest(f"the file has {size} bytes, but image {uuid} has {image['size']}; {_EXACT}")
        is_stored = await self._is_stored(image)
        was_pinned = self._cached.is_pinned(uuid)
        if not is_stored or prefetched.in_zone(image, self._blobs.own_stores.zone):
            self._cache.pin(uuid, image["size"], OPERATOR)
        if is_stored:
            return False
        try:
            await self._take(image, body)
        except BaseException as error:
            if not was_pinned:
                self._cache.unpin(uuid)
            if isinstance(error, WrongData):
                raise BadRequest(f"the file doesn't match the hash of image {uuid}; {_EXACT}") from None
            raise
        return True

    async def _is_stored(self, image: Image) -> bool:
        for location in self._blobs.reader.in_this_zone(image):
            with suppress(Unavailable):
                if await self._blobs.reader.find(location) is not None:
                    return True
        return False

    async def _take(self, image: Image, body: AsyncIterator[bytes]) -> None:
        if not image["locations"]:  # they were lost with a retired zone, and the cache needs a location's key
            await self._copier.copy_from_stream(image, body)
            return
        expected = expected_of(image["uuid"], image["locations"], image["size"])
        digests = {"sha512": sha512_of(image), "md5": expected.md5 or image["checksum"]}
        await self._cache.take(msgspec.structs.replace(expected, **digests), body)
        with suppress(GatewayError):
            await self._blobs.ingest.ask(Seeded(image["uuid"]))
