"""Images API v2: administration of the data cache. Unlike Glance's cache, it holds only other zones' image data."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.listeners.request_log import note_effect
from zonegw.api.context import identity, json_response
from zonegw.blobs.cache.cached_images import CachedImages
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.copies.cache_management import CacheManagement
from zonegw.errors import BadRequest, Conflict, NotFound
from zonegw.images.images import Images
from zonegw.records import CachedImage, Image

# Header that chooses what is cleared.
TARGET_HEADER = "x-image-cache-clear-target"
# The pattern matches only UUIDs, so that paths such as /v2/cache/clean are not taken for image IDs.
IMAGE = "/v2/cache/{id:[0-9a-fA-F-]{36}}"


@dataclass(slots=True)
class CacheV2:
    """Handlers of /v2/cache, Glance's API for managing the image cache."""

    images: Images
    cache: DataCache
    cached: CachedImages
    management: CacheManagement

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v2/cache", self.list, allow_head=False),
            web.delete("/v2/cache", self.clear),
            web.post("/v2/cache/clean", self.clean),
            web.post("/v2/cache/prune", self.prune),
            web.get("/v2/cache/nodes/{id}", self.nodes, allow_head=False),
            web.put(IMAGE, self.queue),
            web.delete(IMAGE, self.delete),
        ]

    def _require(self, request: web.Request, action: str) -> None:
        self.images.policy.require(action, identity(request))

    def _image(self, request: web.Request, action: str) -> Image:
        image = self.images.find_committed(identity(request), request.match_info["id"])
        self.images.policy.require(action, identity(request), image)
        return image

    @contextmanager
    def _noting_effect(self) -> Iterator[None]:
        """Tell the request log whether the block has changed the cache's files or queue."""
        before = {*self.cache.files()}, {*self.cached.requested()}
        yield
        note_effect(has_changed=before != ({*self.cache.files()}, {*self.cached.requested()}))

    async def list(self, request: web.Request) -> web.Response:
        self._require(request, "cache_list")
        rows = await time_slices.apply(self._row, self.management.cached())
        return json_response({"cached_images": rows, "queued_images": self.management.queued()})

    def _row(self, cached: tuple[CachedImage, str]) -> dict[str, Any]:
        image, key = cached
        return {
            "image_id": image.uuid,
            "size": image.size,
            "hits": self.cache.hits(key),
            "last_accessed": self.cache.last_used_us(key) / 1e6,
            "last_modified": image.since_us / 1e6,
        }

    async def queue(self, request: web.Request) -> web.Response:
        """Queue an active image, so that its data are fetched into the cache in the background."""
        image = self._image(request, "cache_image")
        if image["status"] != "active":
            raise BadRequest("Only images with status active can be targeted for queueing")
        with self._noting_effect():
            self.management.fetch(image["uuid"])
        await self.cached.durable()
        return web.Response(status=202)

    async def delete(self, request: web.Request) -> web.Response:
        """Remove an image from the data cache, and from the queue of images to cache. Raises Conflict if it is
        pinned, or has no reachable copy.
        """
        uuid = self._image(request, "cache_delete")["uuid"]
        with self._noting_effect(), suppress(NotFound):
            self.cached.cancel_request(uuid)
            await self.management.evict(uuid)
        await self.cached.durable()
        return web.Response(status=204)

    async def clear(self, request: web.Request) -> web.Response:
        """Empty the data cache, the queue of images to cache, or both.

        Images that are pinned, or have no reachable copy, stay cached.
        """
        self._require(request, "cache_delete")
        target = request.headers.get(TARGET_HEADER, "").lower()
        if target not in ("", "cache", "queue"):
            raise BadRequest(f"{TARGET_HEADER} must be cache or queue, or be left out for both, not {target!r:.60}")
        with self._noting_effect():
            if target != "cache":
                for uuid in self.cached.requested():
                    self.cached.cancel_request(uuid)
            if target != "queue":
                await self.management.evict_all()
        await self.cached.durable()
        return web.Response(status=204)

    async def clean(self, request: web.Request) -> web.Response:
        """Drop the cache entries whose files are missing or have the wrong size."""
        self._require(request, "cache_clean")
        with self._noting_effect():
            await self.cache.clean()
        return web.Response()

    async def prune(self, request: web.Request) -> web.Response:
        """Evict unpinned files until the cache is within its size limit, for which pinned images don't count."""
        self._require(request, "cache_prune")
        await self.cache.other_copies.refresh()
        files, size = self.cache.prune()
        note_effect(has_changed=files > 0)
        return json_response({"total_files_pruned": files, "total_bytes_pruned": size})

    async def nodes(self, request: web.Request) -> web.Response:
        """Refuse to list the nodes that cache an image, with 409, as Glance does without centralized caching."""
        self._image(request, "list_cached_nodes")
        raise Conflict("Centralized caching is not enabled: each gateway has a cache of its own")
