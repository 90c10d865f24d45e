"""HTTP clients without retries: they show every failure of the registry that `curl` would see.

Each client uses one peer. Only if the peer refuses the connection, so that nothing was sent, does it try the next peer,
as a load balancer would.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import aiohttp

from chaos.cluster.cluster import Cluster
from ops.measure.connections import expect
from ops.measure.driver import Responses, drive, progress
from raftreg.credentials import certificates
from raftreg.protocol import wire
from raftreg.protocol.http_once import send_once

# Longer than the registry's own deadline for a write.
_TIMEOUT_S = 15.0
_WRITE = ("POST", "ids", {"count": 1})
_READ = ("GET", "images?limit=1", None)
_PACE_S = 0.002


class PlainClients(Responses):
    """Runs `per_peer` clients for each peer during an `async with` block. Every second request is a write."""

    def __init__(self, cluster: Cluster, per_peer: int = 2) -> None:
        super().__init__()
        self.written_at: list[float] = []
        urls = cluster.registry_urls
        self._clients = [partial(self._client, urls[at:] + urls[:at]) for at in range(len(urls))] * per_peer
        self._context = certificates.api_client_context(cluster.wiring.operator_tls())
        self._is_running = True

    async def __aenter__(self) -> PlainClients:
        connector = aiohttp.TCPConnector(ssl=self._context)
        timeout = aiohttp.ClientTimeout(total=_TIMEOUT_S)
        self._session = aiohttp.ClientSession(connector=connector, timeout=timeout, middlewares=(send_once,))
        work = itertools.takewhile(lambda _: self._is_running, itertools.cycle((True, False)))
        self._load = asyncio.create_task(drive(self._clients, work))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_running = False
        async with self._session:
            await self._load

    async def progress(self, writes: int) -> None:
        """Wait until `writes` more writes were acknowledged. Raises TimeoutError."""
        await progress(self.written_at, writes)

    def longest_pause_s(self, since: float, until: float) -> float:
        """Return the longest time between two acknowledged writes of any client."""
        moments = [since, *(at for at in self.written_at if since < at < until), until]
        return max(later - earlier for earlier, later in itertools.pairwise(moments))

    async def _client(self, urls: Sequence[str], writes: bool) -> None:
        method, path, body = _WRITE if writes else _READ
        if await self.record(self._request(urls, method, path, body), f"{method} {path} at {urls[0]}") and writes:
            self.written_at.append(time.monotonic())
        await asyncio.sleep(_PACE_S)

    async def _request(self, urls: Sequence[str], method: str, path: str, body: Any) -> None:
        for url in urls:
            try:
                async with self._session.request(method, f"{url}{wire.PREFIX}/{path}", json=body) as response:
                    return expect(response.status < 300, f"success, not {response.status}", await response.read())
            except aiohttp.ClientConnectorError:
                continue
        raise ConnectionError("no peer accepts a connection")
