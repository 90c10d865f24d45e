"""The admission step sends what aiohttp alone would."""

import asyncio
import itertools
import re
from uuid import UUID

from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from raftreg.listeners.admission import Admission
from raftreg.listeners.connections import Connections
from raftreg.listeners.request_log import request_id
from raftreg.listeners.responses import ResponseSender
from raftreg.service.listener_limits import ListenerLimits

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
