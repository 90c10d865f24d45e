"""Each use of aiohttp's private names still has its effect. Run this file after an update of aiohttp."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import gc
import itertools
import re
import socket
import ssl
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import aiohttp
import pytest
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.test_utils import TestServer as Server

from chaos.checkout import ROOT
from raftreg.listeners import malformed
from raftreg.listeners.admission import Admission
from raftreg.listeners.connections import Connections
from raftreg.listeners.intake import Intake, Parsing
from raftreg.listeners.request_log import request_id
from raftreg.listeners.responses import ResponseSender
from raftreg.listeners.site import Site
from raftreg.service import aiohttp_client_internals, aiohttp_internals
from raftreg.service.aiohttp_client_internals import ClientProtocol, ExtensibleConnector, is_body_sender
from raftreg.service.aiohttp_internals import RouteCache
from raftreg.service.listener_limits import ListenerLimits
from tests.harness.gateway import until
from tests.harness.registry import free_ports

LINES = (
    b"GET /%s HTTP/1.1\r\n\r\n" % (b"x" * 9000), b"GET / HTTP/1.1\r\nA: b\r\nContent-Length: x\r\n\r\n",
    b"GET / HTTP/1.1\r\n: b\r\n\r\n", b"\xff\xfe\r\n\r\n",
)  # fmt: skip


@contextlib.asynccontextmanager
async def listening(app=None) -> AsyncIterator[int]:
    (port,) = free_ports(1)
    runner = web.AppRunner(web.Application() if app is None else app)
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


KINDS = {
    "plain": lambda response: None,
    "last": lambda response: response.force_close(),
    "chunked": lambda response: response.enable_chunked_encoding(),
    "cookie": lambda response: response.set_cookie("a", "b"),
    "untyped": lambda response: response.headers.clear(),
    "no-content": lambda response: response.set_status(204),
    "refused": lambda response: response.set_status(404),
    "injected": lambda response: response.headers.add("X-Name", "a\r\nX-Other: b"),
}


async def test_answers_have_the_bytes_of_aiohttp_and_requests_have_uuids_of_their_own():
    limits, ids = ListenerLimits(), []

    async def answer(request):
        ids.append(request_id(request).removeprefix("req-"))
        response = web.Response(text="ü", headers={"X-Name": "ö"})
        KINDS[request.match_info["kind"]](response)
        return response

    async def received(server, head):
        reader, writer = await asyncio.open_connection(server.host, server.port)
        writer.write(f"{head}\r\nHost: x\r\n\r\nGET /last HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        text = await reader.read()
        writer.close()
        return re.sub(rb"Date: .* GMT", b"Date", text)

    apps = Admission("test", ResponseSender(Connections(limits), limits)).application(), web.Application()
    for app in apps:
        app.router.add_get("/{kind}", answer)
    async with Server(apps[0]) as ours, Server(apps[1]) as theirs:
        for method, kind, version in itertools.product(
            ("GET", "HEAD"), KINDS, ("1.1", "1.0\r\nConnection: keep-alive")
        ):
            head = f"{method} /{kind} HTTP/{version}"
            if kind == "injected":
                assert b"X-Other" not in await received(ours, head)
            elif kind != "chunked" or version == "1.1":
                assert await received(ours, head) == await received(theirs, head), head
    assert len(set(ids)) == len(ids) > 64
    assert all(str(UUID(one, version=4)) == one for one in ids)


def application(handler):
    app = web.Application()
    app.router.add_route("*", "/{name}", handler)
    return app


async def test_a_short_response_is_sent_directly_and_only_once():
    sent = []

    async def respond(request):
        response = web.Response(text="x" * int(request.match_info["name"]))
        sent.append(aiohttp_internals.try_send_directly(request, response, lambda *_: None))
        return response

    async with listening(application(respond)) as port, aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
        for size in (1, aiohttp_internals.SHORT_BYTES, aiohttp_internals.SHORT_BYTES + 1):
            assert len(await (await http.get(f"/{size}")).read()) == size
    assert sent == [True, True, False]


@pytest.mark.parametrize(
    ("method", "name", "expects", "second"),
    [
        ("GET", "a", False, "cached"),
        ("GET", "a", True, "routed"),
        ("PUT", "a", False, "routed"),
        pytest.param("GET", "a" * 256, False, "routed", id="long"),
    ],
)
async def test_a_recurring_url_skips_the_router_and_keeps_its_parameters(method, name, expects, second):
    async def respond(way, request):
        cache.remember(request, partial(respond, "cached"))
        return web.json_response([way, request.match_info["name"]])

    app = application(partial(respond, "routed"))
    cache = RouteCache(app)
    async with listening(app) as port, aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
        for way, asked in (("routed", name), ("routed", "other"), (second, name)):
            response = await http.request(method, f"/{asked}", expect100=expects)
            assert await response.json() == [way, asked]


async def test_an_unread_body_pauses_its_connection_until_the_handler_reads():
    size = 8 << 20

    async def respond(request):
        assert aiohttp_internals.current_request(request.protocol) is request
        await until(lambda: aiohttp_internals.has_paused_reading(request.protocol), "backpressure")
        assert request.content.total_bytes < size
        received = len(await request.content.read())
        return web.json_response([received, aiohttp_internals.has_paused_reading(request.protocol)])

    async def body():
        yield bytes(size)

    async with listening(application(respond)) as port, aiohttp.ClientSession() as http:
        response = await http.put(f"http://127.0.0.1:{port}/a", data=body())
        assert await response.json() == [size, False]


async def test_a_connection_can_end_without_reading_the_rest_of_a_body():
    async def respond(request):
        aiohttp_internals.close_without_draining(request)
        return web.Response(text="refused")

    async with Server(application(respond)) as server:
        reader, writer = await asyncio.open_connection(server.host, server.port)
        writer.write(b"PUT /a HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n1")
        await reader.readuntil(b"refused")
        writer.write(b"2GET /a HTTP/1.1\r\nHost: x\r\n\r\n")
        with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
            assert await reader.read(1) == b""


async def test_a_stopped_site_accepts_no_connection():
    async with listening() as port:
        await refused(port, LINES[1])
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", port)


async def test_the_task_that_sends_a_body_is_recognized():
    async def body():
        await asyncio.sleep(0)
        yield str(is_body_sender(asyncio.current_task())).encode()

    async def echo(request):
        return web.Response(body=await request.read())

    async with listening(application(echo)) as port, aiohttp.ClientSession() as http:
        assert await (await http.put(f"http://127.0.0.1:{port}/a", data=body())).read() == b"True"
    assert not is_body_sender(asyncio.current_task())


async def test_a_connector_dials_only_without_an_idle_connection_and_can_prefer_the_latest():
    dialled = []

    class Recording(ExtensibleConnector):
        async def dial(self, *arguments):
            dialled.append(await super().dial(*arguments))
            return dialled[-1]

    async with Server(web.Application()) as server, Recording(None) as connector:
        request = aiohttp.ClientRequest("GET", server.make_url("/"), loop=asyncio.get_running_loop())
        connect = partial(connector.connect, request, [], aiohttp.ClientTimeout())
        for connection in [await connect() for _ in range(3)]:
            connection.release()
        connector.prefer_latest_connection(request)
        with contextlib.closing(await connect()) as reused:
            assert dialled[2:] == [reused.protocol]
            assert isinstance(reused.transport.get_protocol(), ClientProtocol)


async def test_a_connector_uses_its_tls_context_after_green_threads_have_replaced_the_class(monkeypatch):
    class Used(Exception):
        pass

    class Context(ssl.SSLContext):
        def wrap_bio(self, *_, **__):
            raise Used

    connector = ExtensibleConnector(Context(ssl.PROTOCOL_TLS_CLIENT))
    monkeypatch.setattr(ssl, "SSLContext", type("Patched", (ssl.SSLContext,), {}))
    async with listening() as port, aiohttp.ClientSession(connector=connector) as http:
        with pytest.raises(Used):
            await http.get(f"https://127.0.0.1:{port}")


@pytest.mark.slow
def test_no_other_module_uses_private_names_of_aiohttp():
    documented = {f"aiohttp{module}" for module in ("", ".abc", ".connector", ".http", ".typedefs")}
    package = Path(aiohttp.__file__).parent
    private = {name for file in package.glob("*.py") for name in re.findall(r"self\.(_[a-z]\w+)", file.read_text())}
    users = set()
    for file in (*ROOT.glob("raftreg/**/*.py"), *ROOT.glob("zonegw/**/*.py")):
        text = file.read_text()
        has_subclass = re.search(r"class \w+\((web\.|aiohttp\.|\w*Connector)", text)
        own = set(re.findall(r"self\.(_\w+)(?::| =)", text))
        for node in ast.walk(ast.parse(text if "aiohttp" in text else "")):
            match node:
                case ast.ImportFrom(module=module) if module.startswith("aiohttp") and module not in documented:
                    users.add(file)
                case ast.Attribute(value=ast.Name(id="self")) if not has_subclass:
                    pass
                case ast.Attribute(attr=name) if name in private - own and f"def {name}(" not in text:
                    users.add(file)
    assert users == {Path(aiohttp_internals.__file__), Path(aiohttp_client_internals.__file__)}
