"""Operator socket: the cache of other zones' image data."""

from typing import Any
from uuid import UUID

from aiohttp import web

from raftreg.listeners.request_log import note_effect
from zonegw.blobs.cache.cached_images import OPERATOR, CachedImages
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.copies.cache_management import MayBeLastCopy
from zonegw.copies.subsystem import Copies
from zonegw.database import prefetched
from zonegw.errors import BadRequest, NotFound
from zonegw.images.images import Images
from zonegw.operators.app import encoded_rows, json_response


class CacheHandlers:
    """Handlers with which `zonegw cache` lists, pins, prefetches and evicts the images in the data cache."""

    def __init__(self, images: Images, cache: DataCache, cached: CachedImages, copies: Copies) -> None:
        self._images = images
        self._cache = cache
        self._cached = cached
        self._management = copies.cache_management
        self._seeding = copies.seeding
        self._held = copies.held

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/cache", self.list),
            web.post("/cache/{image}/pin", self.pin),
            web.post("/cache/{image}/unpin", self.unpin),
            web.post("/cache/{image}/evict", self.evict),
            web.post("/cache/{image}/prefetch", self.prefetch),
            web.put("/cache/{image}/file", self.seed),
            web.get("/public-images", self.public_images),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """List the images that are cached, pinned or being fetched, followed by the cache files that belong to no known
        image.
        """
        fetching = {fetch.uuid: fetch.received for fetch in self._cache.fetching().values()}
        known = {image.uuid: image for image in self._cached.all()}
        uuids = [*known, *(uuid for uuid in fetching if uuid not in known)]
        unknown = [(key, size) for key, size in self._cache.files().items() if self._cached.by_key(key) is None]
        files = [
            _cache_entry(None, size, "cached", last_used_us=self._cache.last_used_us(key)) for key, size in unknown
        ]
        rows = [*await encoded_rows(lambda uuid: self._row(uuid, fetching.get(uuid)), uuids), *files]
        return json_response(
            {"images": rows, "used_bytes": self._cache.used_bytes, "pinned_bytes": self._cached.pinned_bytes}
        )

    def _row(self, uuid: str, received: int | None) -> dict[str, Any]:
        image = self._images.catalogue.get(self._images.store.read(), uuid)
        known = self._cached.get(uuid)
        key = known.key if known else None
        is_stored = image and prefetched.in_zone(image, self._images.zone)
        if received is not None:
            state = "fetching"
        elif key:
            state = "cached"
        else:
            state = "stored" if is_stored else "missing"
        size = image["size"] if image else None
        if known:
            size = known.size
        return _cache_entry(
            uuid,
            size,
            state,
            name=image["name"] if image else None,
            gone=image is None,
            only_copy=self._cache.awaiting_rescue(uuid) is not None,
            received=received,
            pinned=known.pinned if known else None,
            prefetched=bool(known and known.prefetched),
            last_used_us=self._cache.last_used_us(key) if key and self._cache.files().get(key) is not None else None,
        )

    async def pin(self, request: web.Request) -> web.Response:
        """Pin an image: fetch its data, and keep them until it is unpinned or deleted."""
        image, size = self._management.cacheable_image(self._uuid(request))
        note_effect(has_changed=not self._cached.is_pinned(image["uuid"]))
        self._cache.pin(image["uuid"], size, OPERATOR)
        self._fetch(image["uuid"])
        await self._cached.durable()
        return json_response(self._row(image["uuid"], None))

    async def seed(self, request: web.Request) -> web.Response:
        """Pin an image, taking its data from the request's body instead of another zone. The query may give their
        `size`.
        """
        uuid = self._uuid(request)
        size = request.query.get("size", "")
        try:
            is_taken = await self._seeding.seed(
                uuid, int(size) if size.isdecimal() else None, request.content.iter_any()
            )
        except OSError as error:
            raise BadRequest(f"the file could not be stored, and was discarded: {error}") from None
        await self._cached.durable()
        return json_response(self._row(uuid, None) | {"taken": is_taken})

    async def public_images(self, request: web.Request) -> web.Response:
        return json_response(self._held.details())

    async def unpin(self, request: web.Request) -> web.Response:
        """Unpin an image. If that may lose its data, and the query lacks `accept_loss`, only respond with {"loss"}."""
        uuid = self._uuid(request)
        try:
            await self._management.unpin(uuid, accepts_loss="accept_loss" in request.query)
        except MayBeLastCopy as refusal:
            note_effect(has_changed=False)
            return json_response({"image": uuid, "loss": refusal.loss})
        await self._cached.durable()
        return json_response({"image": uuid, "pinned": None})

    async def evict(self, request: web.Request) -> web.Response:
        """Remove an unpinned image's data from the cache.

        If they can't be fetched again, and the query lacks `accept_loss`, only respond with {"loss"}.
        """
        uuid = self._uuid(request)
        try:
            size = await self._management.evict(uuid, accepts_loss="accept_loss" in request.query)
        except MayBeLastCopy as refusal:
            note_effect(has_changed=False)
            return json_response({"image": uuid, "loss": refusal.loss})
        await self._cached.durable()
        return json_response({"image": uuid, "bytes": size})

    async def prefetch(self, request: web.Request) -> web.Response:
        """Fetch an image's data in the background, at a lower priority than fetches that clients wait for."""
        uuid = self._uuid(request)
        self._fetch(uuid)
        await self._cached.durable()
        return json_response(self._row(uuid, None))

    def _fetch(self, uuid: str) -> None:
        was_queued = uuid in self._management.queued()
        self._management.fetch(uuid)
        note_effect(has_changed=not was_queued and uuid in self._management.queued())

    def _uuid(self, request: web.Request) -> str:
        text = request.match_info["image"]
        try:
            return str(UUID(text))
        except ValueError:
            raise NotFound(f"{text!r:.60} is not a UUID") from None


def _cache_entry(uuid: str | None, size: int | None, state: str, **more: Any) -> dict[str, Any]:
    default = {
        "name": None,
        "gone": False,
        "only_copy": False,
        "received": None,
        "pinned": None,
        "prefetched": False,
        "last_used_us": None,
    }
    return {"image": uuid, "bytes": size, "state": state} | default | more
