"""Aborts transfers whose other end is too slow.

The other end may pause for `idle_max_s`, and must transfer `bytes_per_s_min` on average. Only the time spent waiting
for it counts, not the time that local disks take.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable

from aiohttp import web

from raftreg.wan import tcp
from raftreg.wan.paths import extend_for_connection


async def incoming(
    read: Callable[[], Awaitable[bytes]], idle_max_s: float, bytes_per_s_min: int
) -> AsyncGenerator[bytes]:
    """Yield the pieces that `read` returns, until it returns b"". Raises TimeoutError if the sender is too slow.

    Waiting uses up a time budget of `idle_max_s`, and each byte received restores a part of it.
    """
    clock = asyncio.get_running_loop().time
    left_s = idle_max_s
    while True:
        began = clock()
        async with asyncio.timeout(left_s):
            piece = await read()
        if not piece:
            return
        left_s = min(idle_max_s, left_s - (clock() - began) + len(piece) / bytes_per_s_min)
        yield piece


async def read_body(request: web.Request, idle_max_s: float, bytes_per_s_min: int) -> bytes:
    """Read a request's whole body, and raise TimeoutError if the sender is too slow.

    `idle_max_s` is extended on a connection with a long round trip.
    """
    idle_max_s = extend_for_connection(idle_max_s, request.transport)
    body = bytearray()
    async for piece in incoming(request.content.readany, idle_max_s, bytes_per_s_min):
        body += piece
        if len(body) > request.client_max_size:
            raise web.HTTPRequestEntityTooLarge(request.client_max_size, len(body))
    return bytes(body)


@contextlib.asynccontextmanager
async def outgoing(
    transport: asyncio.BaseTransport | None,
    idle_max_s: float,
    bytes_per_s_min: int,
    only_while: Callable[[], object] = lambda: True,
) -> AsyncIterator[None]:
    """Enforce a minimum throughput on the data that the block sends.

    Raises TimeoutError if the receiver reads less than `bytes_per_s_min` on average over a period of `idle_max_s`,
    and `only_while()` is true at its end.
    """
    async with asyncio.timeout(None) as limit:
        watch = _Watch(transport, limit, idle_max_s, idle_max_s * bytes_per_s_min, only_while)
        try:
            yield
        finally:
            watch.timer.cancel()


class _Watch:
    """A watchdog that expires the timeout `limit` after a period in which the receiver read less than `bytes_min`.

    It is a class because a self-scheduling closure would leave a reference cycle for every response.
    """

    def __init__(
        self,
        transport: asyncio.BaseTransport | None,
        limit: asyncio.Timeout,
        period_s: float,
        bytes_min: float,
        only_while: Callable[[], object],
    ) -> None:
        self._transport = transport
        self._limit = limit
        self._period_s = period_s
        self._bytes_min = bytes_min
        self._only_while = only_while
        self._acked = _acked(transport)
        self.timer = asyncio.get_running_loop().call_later(period_s, self._check)

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        before = self._acked
        self._acked = _acked(self._transport)
        if self._acked - before < self._bytes_min and self._only_while():
            self._limit.reschedule(loop.time())
        else:
            self.timer = loop.call_later(self._period_s, self._check)


def _acked(transport: asyncio.BaseTransport | None) -> int:
    """Return the number of bytes that the other end has acknowledged by TCP.

    Returns 0 on systems that don't report it. There, `idle_max_s` limits the whole block of `outgoing`.
    """
    info = tcp.read_info(tcp.socket_of(transport))
    return 0 if info is None else info.acked_bytes
