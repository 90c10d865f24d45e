"""An aiohttp server that does nothing: it responds with fixed bytes, drops an upload, and sends DIRECTORY/bare.data.

python -m ops.measure.bare_server PORT DIRECTORY        with mutual TLS if there is DIRECTORY/tls
"""

from __future__ import annotations

import sys
from pathlib import Path

import uvloop
from aiohttp import web

from chaos.cluster.ports import HOST
from raftreg.config import TlsFiles
from raftreg.credentials import certificates

RESPONSE = b"x" * 600  # about as long as an image
FILE = "bare.data"


def serve(port: int, directory: Path) -> None:
    async def respond(_request: web.Request) -> web.Response:
        return web.Response(body=RESPONSE)

    async def drop(request: web.Request) -> web.Response:
        while await request.content.readany():
            pass
        return web.Response(status=204)

    async def send(_request: web.Request) -> web.FileResponse:
        return web.FileResponse(directory / FILE)

    files = TlsFiles(*(directory / "tls" / f"{name}.pem" for name in ("ca", "cert", "key")))
    tls = certificates.server_context(files) if files.ca.exists() else None
    app = web.Application()
    app.add_routes([web.get("/images/{image}", respond), web.put("/", drop), web.get("/", send)])
    web.run_app(app, host=HOST, port=port, ssl_context=tls, access_log=None, loop=uvloop.new_event_loop())


if __name__ == "__main__":
    serve(int(sys.argv[1]), Path(sys.argv[2]))
