"""Serves the static files of the web console. They hold no data, so they need no token."""

from __future__ import annotations

import importlib.resources
from pathlib import PurePath
from typing import Literal

from aiohttp import web

PATH = "/console/"
ROUTES = (PATH.rstrip("/"), PATH, PATH + "{file}")
"""The path patterns of the console's routes, in aiohttp's canonical form."""
Source = Literal["registry", "gateway"]

_FILES = importlib.resources.files("raftreg.console") / "static"
_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
# Nothing from another origin, no inline code, no string that becomes markup, no frame around the page.
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS = {
    "Content-Security-Policy": _POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


class Page:
    """Serves the console's static files at /console/.

    The page imports `source.js`, which is an alias of `registry.js` or `gateway.js`, depending on `source`.
    """

    def __init__(self, source: Source) -> None:
        # Read at the start: an upgrade may replace the files while this process still runs the older release.
        self._files = {
            file.name: file.read_bytes() for file in _FILES.iterdir() if PurePath(file.name).suffix in _TYPES
        }
        self._files["source.js"] = self._files[f"{source}.js"]

    def routes(self) -> list[web.RouteDef]:
        bare, *files = ROUTES
        return [
            web.get(bare, self.redirect, allow_head=False),
            *(web.get(path, self.file, allow_head=False) for path in files),
        ]

    async def redirect(self, _request: web.Request) -> web.Response:
        """Redirect to the console's page. The location is relative, since a proxy may have added a path prefix."""
        return web.Response(status=302, headers={"Location": PATH.lstrip("/")})

    async def file(self, request: web.Request) -> web.Response:
        name = request.match_info.get("file", "index.html")
        if name not in self._files:
            raise web.HTTPNotFound
        kind = _TYPES[PurePath(name).suffix]
        return web.Response(body=self._files[name], content_type=kind, charset="utf-8", headers=_HEADERS)
