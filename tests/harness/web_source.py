"""A web server for tests of `web-download`: serves one blob in several ways and records the requests.

async with web_source(BLOB) as source:
    async with running(tmp_path, more=source.allowed()) as zone: ...
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from aiohttp import web

from zonegw.config.imports import WebRules

# Two loopback addresses. Tests allow the first one.
ALLOWED, INTERNAL = "127.0.0.1", "127.0.0.2"
RULES = WebRules(allowed_ports=(), allow_internal=(ipaddress.ip_network("127.0.0.1"),))


@dataclass
class WebSource:
    """A web server's state: the blob that it serves, and the requests that it has received."""

    blob: bytes
    port: int = 0
    asked: list[web.BaseRequest] = field(default_factory=list)
    # When this is set, a `/held` download continues after its first half.
    released: asyncio.Event = field(default_factory=asyncio.Event)
    half_sent: asyncio.Event = field(default_factory=asyncio.Event)

    def url(self, path: str, host: str = ALLOWED) -> str:
        return f"http://{host}:{self.port}{path}"

    def allowed(self, **more: str) -> str:
        """Return the TOML that allows a gateway to fetch from this server."""
        lines = [f"{name} = {value}" for name, value in more.items()]
        return "\n".join(
            ["[import.web_download]", f"allowed_ports = [{self.port}]", f'allow_internal = ["{ALLOWED}/32"]', *lines]
        )

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(request)
        path = request.path
        if path == "/image":
            return web.Response(body=self.blob)
        if path == "/redirect":
            return web.Response(status=302, headers={"Location": request.query["to"]})
        if path == "/loop":
            return web.Response(status=302, headers={"Location": "/loop"})
        if path in ("/held", "/torn"):
            return await self._send_in_halves(request)
        return web.Response(status=403 if path.startswith("/denied") else 404)

    async def _send_in_halves(self, request: web.Request) -> web.StreamResponse:
        """Send the first half of the blob.

        Then close the connection for /torn, or wait for `released` and send the rest.
        """
        response = web.StreamResponse(headers={"Content-Length": str(len(self.blob))})
        await response.prepare(request)
        half = len(self.blob) // 2
        await response.write(self.blob[:half])
        self.half_sent.set()
        if request.path == "/torn":
            if request.transport is not None:
                request.transport.close()
            return response
        await self.released.wait()
        await response.write(self.blob[half:])
        return response


@contextlib.asynccontextmanager
async def web_source(blob: bytes, tls: ssl.SSLContext | None = None) -> AsyncIterator[WebSource]:
    """Serve `blob` on both loopback addresses during the block, and yield the `WebSource`."""
    source = WebSource(blob)
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", source.answer)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, ALLOWED, 0, ssl_context=tls).start()
    source.port = runner.addresses[0][1]
    await web.TCPSite(runner, INTERNAL, source.port, ssl_context=tls).start()
    try:
        yield source
    finally:
        source.released.set()
        await runner.cleanup()
