"""Answers to clients that read them, over real sockets."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from raftreg.listeners.connections import Connections
from raftreg.listeners.responses import LongResponse, ResponseSender
from raftreg.service.listener_limits import ListenerLimits

PIECE = 1 << 17


@pytest.mark.parametrize("size", [0, 1, PIECE, PIECE + 1, 3 * PIECE, 3 * PIECE + 5])
async def test_answers_arrive_complete_and_other_work_runs_meanwhile(tmp_path: Path, size: int) -> None:
    body = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
    limits = ListenerLimits()
    answers = ResponseSender(Connections(limits), limits)
    iterations: list[int] = []

    async def answer(request: web.Request) -> web.StreamResponse:
        count = 0

        async def work() -> None:
            nonlocal count
            while True:
                count += 1
                await asyncio.sleep(0)

        others, response = asyncio.create_task(work()), web.Response(body=body)
        await asyncio.sleep(0)
        before = count
        await answers.send(request, response)
        iterations.append(count - before)
        others.cancel()
        return response

    app = web.Application()
    app.router.add_get("/", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.UnixSite(runner, str(tmp_path / "s")).start()
        async with aiohttp.ClientSession("http://x", connector=aiohttp.UnixConnector(str(tmp_path / "s"))) as http:
            async with http.get("/") as got:
                assert (got.headers["Content-Length"], await got.read()) == (str(size), body)
            async with http.head("/") as got:
                assert (got.status, await got.read()) == (200, b"")
            async with http.get("/") as got:
                assert await got.read() == body
    finally:
        await runner.cleanup()
    assert iterations[0] >= (size - 1) // PIECE


async def test_an_idle_connection_does_not_keep_its_last_answer(tmp_path: Path) -> None:
    limits = ListenerLimits()
    answers = ResponseSender(Connections(limits), limits)
    long = LongResponse([bytes(PIECE)] * 5, "application/octet-stream")

    async def answer(request: web.Request) -> web.StreamResponse:
        await answers.send(request, long)
        return long

    app = web.Application()
    app.router.add_get("/", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.UnixSite(runner, str(tmp_path / "s")).start()
        async with aiohttp.ClientSession("http://x", connector=aiohttp.UnixConnector(str(tmp_path / "s"))) as http:
            async with http.get("/") as got:
                assert await got.read() == bytes(5 * PIECE)
            assert long.pieces == []
    finally:
        await runner.cleanup()
