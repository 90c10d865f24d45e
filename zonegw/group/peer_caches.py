"""Coordinates the data caches of a group's gateways, so that an image crosses the link between zones only once.

A gateway first looks for a complete file at the other gateways. If there is none, the gateway that ranks first for this
image (`fetcher`) pulls the data, and the others read them from there as they arrive. All compute the same ranks and
send requests only to a higher rank, so no two wait for each other, and no leader is needed. If that gateway can't
fetch, each gateway fetches for itself.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from hashlib import blake2b
from uuid import UUID

import msgspec
from aiohttp import web

from raftreg.listeners.request_log import note
from zonegw.api.file_response import send_stream
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.cache.fetch import FETCHES_MAX, Progress
from zonegw.blobs.cache.incoming import Fetch
from zonegw.blobs.data import Stream
from zonegw.blobs.remote.expected import Expected, is_plain_key
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, NotFound
from zonegw.fair_queue import PROJECT, FairQueue
from zonegw.group.peers import PeerAway, Peers
from zonegw.stores.disk import File

CACHED_PATH = "/cached"
_OCTETS = {"Content-Type": "application/octet-stream"}


class _FetchRequest(msgspec.Struct):
    """A request that another gateway of the group fetch an image's data into its cache.

    The response is 200 with the data key once the bytes at `offset` are available, or 202 if they aren't yet.
    """

    expected: Expected
    offset: int
    wanted: bool
    project: str | None


@dataclass(frozen=True, slots=True)
class _PeerCacheFile:
    """A complete file in the cache of another gateway."""

    peers: Peers
    gateway: str
    key: str
    size: int

    def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        return self.peers.read(self.gateway, f"{CACHED_PATH}/{self.key}", start, end)


def fetcher(uuid: str, gateways: list[str]) -> str:
    """Choose the gateway that fetches the image from other zones for the whole group, by rendezvous hashing."""
    return min(gateways, key=lambda name: blake2b(f"{uuid} {name}".encode(), digest_size=8).digest())


class PeerCaches:
    """The client through which a gateway's data cache reads from the caches of the group's other gateways
    (`Siblings`).
    """

    def __init__(self, peers: Peers, limits: Limits) -> None:
        self._peers = peers
        self._limits = limits
        self._slots: dict[str, FairQueue] = defaultdict(lambda: FairQueue(FETCHES_MAX, "fetches"))

    async def find(self, key: str) -> Stream | None:
        if not is_plain_key(key):
            return None
        for gateway in self._peers.linked():
            with suppress(PeerAway):
                path = f"{CACHED_PATH}/{key}/size"
                response = await self._peers.request(gateway, "GET", path, max_s=self._limits.fetch_idle_max_s)
                if response.status == 200:
                    return _PeerCacheFile(self._peers, gateway, key, int(response.body))
        return None

    async def follow(self, progress: Progress) -> AsyncGenerator[bytes]:
        peers = self._peers
        failures = 0
        while not progress.is_complete and failures < self._limits.fetch_attempts_max:
            gateway = fetcher(progress.expected.uuid, [peers.name, *peers.linked(), *peers.recently_disconnected()])
            if gateway == peers.name:
                return
            if gateway in peers.linked():
                failures += 1
            try:
                async with self._slots[gateway].slot(PROJECT.get()):
                    wanted = progress.wanted
                    if (key := await self._request_fetch(gateway, progress)) is None:
                        return
                    async with aclosing(peers.read(gateway, f"{CACHED_PATH}/{key}/arriving", progress.offset)) as body:
                        async for piece in body:
                            failures = 0
                            yield piece
                            if progress.wanted != wanted:  # the gateway must learn that a client waits now
                                break
            except (PeerAway, NotFound):
                await asyncio.sleep(self._limits.retry_delay_min_s)

    async def _request_fetch(self, gateway: str, progress: Progress) -> str | None:
        """Have `gateway` fetch the image, wait until it has the next bytes, and return their data key.

        Returns None if it responds with an error, and raises PeerAway if it doesn't respond.
        """
        while True:
            body = msgspec.json.encode(
                _FetchRequest(progress.expected, progress.offset, progress.wanted, PROJECT.get())
            )
            response = await self._peers.request(
                gateway, "POST", CACHED_PATH, body, max_s=2 * self._limits.fetch_idle_max_s
            )
            if response.status != 202:
                return response.body.decode() if response.status == 200 else None


class CacheHandlers:
    """The handlers through which the group's other gateways look into this gateway's data cache, or follow its fetches.

    `PeerHandlers` serves complete files, because verifying them needs the zone's database.
    """

    def __init__(self, cache: DataCache, limits: Limits) -> None:
        self._cache = cache
        self._limits = limits

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post(CACHED_PATH, self.fetch),
            web.get(CACHED_PATH + "/{key}/size", self.cached_size),
            web.get(CACHED_PATH + "/{key}/arriving", self.arriving),
        ]

    async def fetch(self, request: web.Request) -> web.Response:
        fetch_request = _decode_fetch_request(await request.read())
        note(request, outcome="read")
        PROJECT.set(fetch_request.project)
        source = self._cache.begin(fetch_request.expected, wanted=fetch_request.wanted)
        if source is None:
            raise not_cached(request)
        if not isinstance(source, Fetch):
            return web.Response(text=source.path.name)
        try:
            async with asyncio.timeout(self._limits.fetch_idle_max_s):
                await source.until_available(fetch_request.offset)
        except TimeoutError:
            return web.Response(status=202)
        return web.Response(text=source.expected.key)

    async def arriving(self, request: web.Request) -> web.StreamResponse:
        key = request.match_info["key"]
        if (fetch := self._cache.fetching().get(key)) is not None:
            return await send_stream(request, fetch.size, _OCTETS, fetch.read, self._limits)
        if (entry := self._cache.peek(key)) is None:
            raise not_cached(request)
        return await send_stream(request, entry[1], _OCTETS, File(entry[0], self._cache.disk).read, self._limits)

    async def cached_size(self, request: web.Request) -> web.Response:
        entry = self._cache.peek(request.match_info["key"])
        if entry is None:
            raise not_cached(request)
        return web.Response(text=str(entry[1]))


def _decode_fetch_request(body: bytes) -> _FetchRequest:
    """Decode and validate a fetch request, whose UUID and keys will become file names. Raises BadRequest."""
    with suppress(msgspec.DecodeError, ValueError):
        fetch_request = msgspec.json.decode(body, type=_FetchRequest)
        uuid = fetch_request.expected.uuid
        copies = fetch_request.expected.copies
        if str(UUID(uuid)) == uuid and copies and all(is_plain_key(copy.key) for copy in copies):
            return fetch_request
    raise BadRequest("the body must name an image by its UUID, and its copies by keys that are safe as file names")


def not_cached(request: web.Request) -> NotFound:
    note(request, outcome="read")  # a cache miss is normal, and no failure
    return NotFound("the requested data are not in this gateway's cache")
