"""Requests that can't be parsed fill neither the log nor the memory, and leave the processor to others."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from raftreg.listeners import malformed
from raftreg.listeners.connections import Connections, Site
from raftreg.listeners.intake import Intake, Parsing
from raftreg.service.listener_limits import ListenerLimits
from tests.harness.registry import free_ports

LINES = (
    b"GET /%s HTTP/1.1\r\n\r\n" % (b"x" * 9000), b"GET / HTTP/1.1\r\nA: b\r\nContent-Length: x\r\n\r\n",
    b"GET / HTTP/1.1\r\n: b\r\n\r\n", b"\xff\xfe\r\n\r\n",
)  # fmt: skip


@contextlib.asynccontextmanager
async def listening() -> AsyncIterator[int]:
    (port,) = free_ports(1)
    runner = web.AppRunner(web.Application())
    await runner.setup()
    connections = Connections(ListenerLimits())
    try:
        await Site(runner, connections, ("127.0.0.1", port), None).start()
        yield port
    finally:
        await runner.cleanup()
        connections.close()


async def refused(port: int, line: bytes, source: str = "127.0.0.1") -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(source, 0))
    writer.write(line)
    assert b" 400 " in await reader.readline()
    await reader.read()
    writer.close()


async def test_the_error_of_a_malformed_request_is_freed_without_a_search_for_garbage() -> None:
    """The search holds up all other requests, longer the more it finds."""

    def errors() -> list[HttpProcessingError]:
        return [one for one in gc.get_objects() if isinstance(one, HttpProcessingError)]

    async with listening() as port:
        gc.disable()
        try:
            older = {id(error) for error in errors()}  # of other tests in this process
            for line in LINES:
                await refused(port, line)
            assert not [error for error in errors() if id(error) not in older]
        finally:
            gc.enable()


@pytest.mark.parametrize("line", [*LINES, b"\x16\x03\x01\x02\x00\x01"], ids=range(len(LINES) + 1))
async def test_the_refusals_of_one_address_wait_for_each_other(monkeypatch: pytest.MonkeyPatch, line: bytes) -> None:
    """Otherwise a client that connects again after each one takes all of the processor."""
    monkeypatch.setattr("raftreg.listeners.connections._STRANGER_EVERY_S", 3600.0)
    async with listening() as port:
        await refused(port, line)
        with socket.create_connection(("127.0.0.1", port)) as second:
            second.sendall(line)
            await refused(port, line, "127.0.0.2")
            await refused(port, line, "127.0.0.3")
            with pytest.raises(BlockingIOError):
                second.recv(1, socket.MSG_DONTWAIT)


async def test_many_malformed_requests_are_one_line_a_minute_without_a_traceback(caplog, monkeypatch):
    """The filter belongs to the process, so earlier tests have used it."""
    for name, value in vars(malformed.MalformedRequests()).items():
        monkeypatch.setattr(malformed._FILTER, name, value)
    monkeypatch.setattr(malformed, "time", clock := SimpleNamespace(monotonic=lambda: 0))
    async with listening() as port:
        for line in LINES[:3] * 3:
            await refused(port, line)
        clock.monotonic = lambda: 60
        await refused(port, LINES[1], "127.0.0.2")
    records = [record for record in caplog.records if record.name == "aiohttp.server"]
    assert [(record.levelname, record.exc_info, record.getMessage().rpartition(": ")[0]) for record in records] == [
        ("WARNING", None, "requests that can't be parsed: 1, the last one from 127.0.0.1"),
        ("WARNING", None, "requests that can't be parsed: 9, the last one from 127.0.0.2"),
    ]


@pytest.mark.parametrize("line", [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", LINES[-1]])
async def test_a_client_that_goes_together_with_its_request_raises_no_exception(line: bytes) -> None:
    """Under load, one iteration of the event loop brings both."""
    runner = web.AppRunner(web.Application())
    await runner.setup()
    assert runner.server is not None
    handler = runner.server()
    intake = Intake(handler, Parsing(1), lambda: "client")
    ours, theirs = socket.socketpair()
    with theirs:
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: intake, ours)
        serving = handler._task_handler
        assert serving is not None
        assert handler._waiter is not None
        intake.data_received(line)
        intake.connection_lost(None)
        transport.close()
        await asyncio.wait([serving])
    await runner.cleanup()
    assert serving.cancelled() or serving.exception() is None
