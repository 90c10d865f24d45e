"""Cross-origin resource sharing: lets web pages of other origins, like Horizon, use the API from a browser."""

from aiohttp import web

from zonegw.config.cors import CorsRules

# Headers that oslo.middleware always allows.
SIMPLE_HEADERS = frozenset((
    "accept", "accept-language", "content-type", "cache-control", "content-language", "expires", "last-modified",
    "pragma",
))  # fmt: skip


class Cors:
    """The headers by which a browser learns what a page may do. It is used only if some origin is allowed."""

    def __init__(self, rules: CorsRules) -> None:
        self._rules = rules
        self._headers = SIMPLE_HEADERS | {name.lower() for name in rules.allow_headers}

    def preflight(self, request: web.Request) -> web.Response | None:
        """The answer, if this is what a browser asks before the request of a page. That comes without a token."""
        method = request.headers.get("Access-Control-Request-Method")
        names = request.headers.get("Access-Control-Request-Headers", "")
        if request.method != "OPTIONS" or method is None or self._allowed(request) is None:
            return None
        wanted = {name.strip().lower() for name in names.split(",") if name.strip()}
        if method not in self._rules.allow_methods or not wanted <= self._headers:
            return web.Response()  # without permission
        headers = {"Access-Control-Allow-Methods": method, "Access-Control-Max-Age": str(self._rules.max_age)}
        return web.Response(headers=headers | ({"Access-Control-Allow-Headers": names} if wanted else {}))

    def stamp(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the headers that let the page read an answer."""
        origin = self._allowed(request)
        response.headers["Vary"] = "Origin"
        if origin is None:
            return
        response.headers["Access-Control-Allow-Origin"] = origin
        if self._rules.allow_credentials:
            response.headers["Access-Control-Allow-Credentials"] = "true"
        if self._rules.expose_headers:
            response.headers["Access-Control-Expose-Headers"] = ",".join(self._rules.expose_headers)

    def _allowed(self, request: web.Request) -> str | None:
        """The page's origin as the browser must read it; None if the page may do nothing."""
        origin, allowed = request.headers.get("Origin"), self._rules.allowed_origin
        if origin is None:
            return None
        return origin if origin in allowed else "*" if "*" in allowed else None
