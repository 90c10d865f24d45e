"""The data caches of the other gateways of a group."""

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass

from aiohttp import web

from raftreg.listeners.request_log import note
from zonegw.cache.data_cache import DataCache
from zonegw.cache.fetch import Origin
from zonegw.config.limits import Limits
from zonegw.data.file_response import send_file
from zonegw.errors import NotFound
from zonegw.group.peers import PeerAway, Peers
from zonegw.stores.disk import File

CACHED_PATH = "/cached"
_OCTETS = {"Content-Type": "application/octet-stream"}


@dataclass(frozen=True, slots=True)
class _AtPeer:
    """A complete file in the cache of another gateway."""

    peers: Peers
    gateway: str
    key: str
    size: int

    def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        return self.peers.read(self.gateway, f"{CACHED_PATH}/{self.key}", start, end)


async def find_cached(peers: Peers, limits: Limits, key: str) -> _AtPeer | None:
    for gateway in peers.linked():
        with suppress(PeerAway):
            answer = await peers.ask(gateway, "GET", f"{CACHED_PATH}/{key}/size", max_s=limits.store_probe_max_s)
            if answer.status == 200:
                return _AtPeer(peers, gateway, key, int(answer.body))
    return None


@dataclass(frozen=True, slots=True)
class PeerCaches:
    """Data of other zones: from the cache of another gateway of the group, which works while the zone is cut off, and
    else from `origin`."""

    peers: Peers
    origin: Origin

    async def read(self, zone: str, key: str, offset: int) -> AsyncGenerator[bytes]:
        for gateway in self.peers.linked():
            with suppress(NotFound, PeerAway):
                async with aclosing(self.peers.read(gateway, f"{CACHED_PATH}/{key}", offset)) as body:
                    async for piece in body:
                        offset += len(piece)
                        yield piece
                return
        async with aclosing(self.origin.read(zone, key, offset)) as body:
            async for piece in body:
                yield piece


class CacheHandlers:
    """What the other gateways can ask of this one's cache."""

    def __init__(self, cache: DataCache, limits: Limits) -> None:
        self._cache, self._limits = cache, limits

    def routes(self) -> list[web.RouteDef]:
        return [web.get(CACHED_PATH + "/{key}", self.cached), web.get(CACHED_PATH + "/{key}/size", self.cached_size)]

    async def cached(self, request: web.Request) -> web.StreamResponse:
        path = self._cache.path(request.match_info["key"])
        if path is None:
            raise _not_cached(request)
        return await send_file(request, File(path, self._cache.disk), _OCTETS, self._limits)

    async def cached_size(self, request: web.Request) -> web.Response:
        size = self._cache.files().get(request.match_info["key"])
        if size is None:
            raise _not_cached(request)
        return web.Response(text=str(size))


def _not_cached(request: web.Request) -> NotFound:
    note(request, outcome="read")  # the usual answer
    return NotFound("these data are not cached here")
