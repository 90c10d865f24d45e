"""Requests that take long to parse, over real sockets."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter

import aiohttp
import pytest
import uvloop
from aiohttp import web

from raftreg.listeners.accepting import ACCEPTS_AT_ONCE
from raftreg.listeners.connections import Connections
from raftreg.listeners.site import Site
from raftreg.service.listener_limits import ListenerLimits

SMALLEST_CHUNKS = b"1\r\nx\r\n" * 40_000 + b"0\r\n\r\n"
GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
HEAD = b"PUT / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"


LOOPS = pytest.mark.parametrize(
    "loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)


@LOOPS
def test_others_are_answered_while_a_body_of_the_smallest_chunks_is_parsed(
    loop_factory: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "perf_counter", itertools.count().__next__)  # each piece takes a second
    received: list[bytes] = []

    async def put(request: web.Request) -> web.Response:
        received.append(await request.read())
        return web.Response()

    async def get(_: web.Request) -> web.Response:
        return web.Response(text=str(len(received)))

    async def test() -> None:
        app, connections = web.Application(), Connections(ListenerLimits())
        app.add_routes([web.put("/", put), web.get("/", get)])
        runner = web.AppRunner(app)
        await runner.setup()
        await Site(runner, connections, ("127.0.0.1", 0), None).start()
        host, port = runner.addresses[0][:2]
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(HEAD + SMALLEST_CHUNKS)
        async with aiohttp.ClientSession() as client, client.get(f"http://{host}:{port}/") as answer:
            assert await answer.text() == "0"
        assert b" 200 " in await reader.readline()
        assert received == [40_000 * b"x"]
        writer.close()
        await runner.cleanup()
        connections.close()

    with asyncio.Runner(loop_factory=loop_factory) as runner:  # type: ignore[arg-type]
        runner.run(asyncio.wait_for(test(), 20))


@LOOPS
def test_requests_of_one_address_that_come_together_begin_in_turns(loop_factory, monkeypatch):
    monkeypatch.setattr("raftreg.listeners.turns._SPARE_EVERY_S", 3600)
    begun: Counter[int] = Counter()
    iteration = 0

    def count(loop: asyncio.AbstractEventLoop) -> None:
        nonlocal iteration
        iteration += 1
        loop.call_soon(count, loop)

    async def get(_: web.Request) -> web.Response:
        begun[iteration] += 1
        return web.Response()

    async def test() -> None:
        app, connections = web.Application(), Connections(ListenerLimits())
        app.add_routes([web.get("/", get)])
        runner = web.AppRunner(app)
        await runner.setup()
        await Site(runner, connections, ("127.0.0.1", 0), None).start()
        clients = [await asyncio.open_connection(*runner.addresses[0][:2]) for _ in range(50)]
        count(asyncio.get_running_loop())
        for at_once in (ACCEPTS_AT_ONCE, 4):  # the first request of a connection, and a later one
            begun.clear()
            for _, writer in clients:
                writer.write(GET)
            for reader, _ in clients:
                assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
            assert (begun.total(), max(begun.values())) == (50, at_once)
        for _, writer in clients:
            writer.close()
        await runner.cleanup()
        connections.close()

    with asyncio.Runner(loop_factory=loop_factory) as runner:  # type: ignore[arg-type]
        runner.run(asyncio.wait_for(test(), 20))
