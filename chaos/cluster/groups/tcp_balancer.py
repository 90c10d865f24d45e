"""A balancer for machines without HAProxy. It reads the environment variables of ops/deploy/haproxy.cfg.

It gives each connection to the next healthy gateway. It does not read HTTP, so it repeats no request.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import deque
from functools import partial

import aiohttp
from aiohttp import web

from chaos import config
from chaos.cluster.ports import split

# As in haproxy.cfg.
CHECK_EVERY_S = 0.5
CHECK_MAX_S = 2.0
FAILED_CHECKS_MAX = 2


class TcpBalancer:
    """A round-robin TCP load balancer with health checks, for the gateways numbered 1 to `count`."""

    def __init__(self, count: int) -> None:
        self._order = deque(range(1, count + 1))
        self._failed_checks = dict.fromkeys(self._order, 0)

    async def run(self) -> None:
        """Forward connections, serve the statistics page and check the gateways' health. Runs until cancelled."""
        for kind in ("IMAGES", "INTERZONE"):
            await asyncio.start_server(partial(self._accept, kind), *split(os.environ[f"{kind}_BIND"]))
        runner = web.ServerRunner(web.Server(self._stats))
        await runner.setup()
        await web.TCPSite(runner, *split(os.environ["STATS_BIND"])).start()
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(CHECK_MAX_S)) as http:
            await asyncio.gather(*(self._check(http, number) for number in self._order))

    async def _check(self, http: aiohttp.ClientSession, number: int) -> None:
        while True:
            try:
                async with http.get(f"http://{os.environ[f'IMAGES_{number}']}/healthcheck") as response:
                    is_healthy = response.ok
            except (aiohttp.ClientError, TimeoutError):
                is_healthy = False
            self._failed_checks[number] = 0 if is_healthy else self._failed_checks[number] + 1
            await asyncio.sleep(CHECK_EVERY_S)

    async def _stats(self, _request: web.BaseRequest) -> web.Response:
        rows = [f"gateways,gateway{n},{'DOWN' if failed else 'UP'}" for n, failed in self._failed_checks.items()]
        return web.Response(text="\n".join(["# pxname,svname,status", *rows]))

    async def _accept(self, kind: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._order.rotate()
        with contextlib.closing(writer):
            for number in [number for number in self._order if self._failed_checks[number] < FAILED_CHECKS_MAX]:
                try:
                    responses, requests = await asyncio.open_connection(*split(os.environ[f"{kind}_{number}"]))
                except OSError:
                    continue
                await asyncio.gather(_forward(reader, requests), _forward(responses, writer))
                return


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(config.PROXY_CHUNK_BYTES_MAX):
            writer.write(data)
            await writer.drain()


if __name__ == "__main__":
    asyncio.run(TcpBalancer(sum(name.removeprefix("IMAGES_").isdecimal() for name in os.environ)).run())
