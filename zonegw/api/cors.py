"""Cross-origin resource sharing: lets web pages of other origins, like Horizon, use the API from a browser."""

from aiohttp import web

from zonegw.config.cors import CorsRules
from zonegw.errors import Forbidden

# Headers that oslo.middleware always allows.
SIMPLE_HEADERS = frozenset(
    (
        "accept",
        "accept-language",
        "content-type",
        "cache-control",
        "content-language",
        "expires",
        "last-modified",
        "pragma",
    )
)
_REQUESTED_METHOD = "Access-Control-Request-Method"


def is_preflight(request: web.Request) -> bool:
    """Return whether an OPTIONS request is a CORS preflight, which browsers send without a token."""
    return "Origin" in request.headers and _REQUESTED_METHOD in request.headers


class Cors:
    """Applies the [cors] settings: responds to preflight requests, and adds CORS headers to responses."""

    def __init__(self, rules: CorsRules) -> None:
        self._rules = rules
        self._headers = SIMPLE_HEADERS | {name.lower() for name in rules.allow_headers}

    def permit(self, preflight: web.Request) -> web.Response:
        """Respond to a CORS preflight request. If it is not allowed, raise Forbidden with a message that names the
        setting to change, because browsers don't show the reason.
        """
        if self._allowed_origin(preflight) is None:
            raise _refusal("origin", preflight.headers["Origin"], "allowed_origin")
        method = preflight.headers[_REQUESTED_METHOD]
        if method not in self._rules.allow_methods:
            raise _refusal("method", method, "allow_methods")
        names = preflight.headers.get("Access-Control-Request-Headers", "")
        wanted = {name.strip().lower() for name in names.split(",") if name.strip()}
        if refused := wanted - self._headers:
            raise _refusal("header", min(refused), "allow_headers")
        headers = {"Access-Control-Allow-Methods": method, "Access-Control-Max-Age": str(self._rules.max_age)}
        if wanted:
            headers["Access-Control-Allow-Headers"] = names
        return web.Response(headers=headers)

    def add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the CORS headers that let a web page of an allowed origin read the response."""
        origin = self._allowed_origin(request)
        response.headers["Vary"] = "Origin"
        if origin is None:
            return
        response.headers["Access-Control-Allow-Origin"] = origin
        if self._rules.allow_credentials:
            response.headers["Access-Control-Allow-Credentials"] = "true"
        if self._rules.expose_headers:
            response.headers["Access-Control-Expose-Headers"] = ",".join(self._rules.expose_headers)

    def _allowed_origin(self, request: web.Request) -> str | None:
        """Return the value for Access-Control-Allow-Origin, or None if the request has no allowed origin."""
        origin = request.headers.get("Origin")
        allowed = self._rules.allowed_origin
        if origin is None:
            return None
        if origin in allowed:
            return origin
        return "*" if "*" in allowed else None


def _refusal(kind: str, value: str, setting: str) -> Forbidden:
    return Forbidden(
        f"CORS preflight refused: the {kind} {value!r:.200} is not allowed. "
        f"If the page is your dashboard, such as Horizon, add this {kind} to cors.{setting} in zonegw.toml"
    )
