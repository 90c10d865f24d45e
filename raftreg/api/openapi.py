"""The OpenAPI 3.1 document of this API. Tests compare it with routes and responses.

Its paths are written by hand. `ops.docs.schemas` generates most of its object schemas from Python types.
"""

from __future__ import annotations

import importlib.resources

from aiohttp import web

from raftreg.api.context import Context, Document
from raftreg.protocol import wire

FILE = importlib.resources.files("raftreg.api") / "openapi.json"


def document() -> Document:
    """Read and decode the OpenAPI document."""
    decoded: Document = wire.from_json(FILE.read_bytes())
    return decoded


class OpenApi:
    """Handler of /registry/v1/openapi.json."""

    def __init__(self, context: Context) -> None:
        self._context = context
        # Read at the start: an upgrade may replace the file while this process still runs the older release.
        self._body = FILE.read_bytes()

    def routes(self) -> list[web.RouteDef]:
        return [web.get(f"{wire.PREFIX}/openapi.json", self.show, allow_head=False)]

    async def show(self, _request: web.Request) -> web.Response:
        """Respond with the OpenAPI document, always in JSON."""
        return self._context.respond_encoded(self._body, as_msgpack=False)
