"""Serves the web console on the operator's own machine, so that the browser needs no client certificate.

The server only reads, using the certificate of its registry client, and survives the failure of any peer. Other users
of the machine and other web pages can reach its port, so every request for data needs a token.
"""

from __future__ import annotations

import hmac

from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg import errors
from raftreg.client.client import Client
from raftreg.console import page
from raftreg.console.overview import Overview
from raftreg.protocol import wire

TOKEN_HEADER = "X-Auth-Token"
_READ_MAX_S = 2.5
"""The deadline for reading images from the registry, including failover. The browser waits a little longer."""


def build_local_app(registry: Client, token: str) -> web.Application:
    """Build the application that serves the console's page, and proxies the registry routes that the page reads."""
    overview = Overview(registry)

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        given = request.headers.get(TOKEN_HEADER, "").encode(errors="replace")
        if request.path.startswith(wire.PREFIX) and not hmac.compare_digest(given, token.encode()):
            return _json(
                {"error": {"message": "invalid token: use the address that `raftreg console` has printed"}}, 401
            )
        try:
            return await handler(request)
        except errors.RegistryError as error:
            return _json(error.to_wire(), error.http_status)

    async def show_overview(_request: web.Request) -> web.Response:
        return _json(await overview.document())

    async def read(request: web.Request) -> web.Response:
        params = {name: request.query.getall(name) for name in request.query}
        return _json(await registry.request("GET", request.path, params=params, near=True, deadline_s=_READ_MAX_S))

    files = page.Page("registry")
    app = web.Application(middlewares=[guard])
    app.add_routes(files.routes())
    app.router.add_get("/", files.redirect)
    app.router.add_get(f"{wire.PREFIX}/overview", show_overview)
    app.router.add_get(f"{wire.PREFIX}/images", read)
    app.router.add_get(wire.PREFIX + "/images/{image:[0-9a-fA-F-]+}", read)
    return app


def _json(document: object, status: int = 200) -> web.Response:
    return web.Response(body=wire.to_json(document), status=status, content_type=wire.JSON)
