"""Functions that the Images API's handlers share: the client's identity, JSON bodies and responses, and links.

Handlers raise the errors of `zonegw.errors`; `zonegw.api.refusals` turns them into responses.
"""

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_address
from typing import Any, TypeVar
from urllib.parse import quote

import orjson
from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.listeners.decoding import decode_in_turn, has_small_body_arrived
from raftreg.listeners.request_log import request_id
from zonegw.access.identity import Identity
from zonegw.config.imports import Network
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, BodyTooLarge, UnsupportedMediaType
from zonegw.images.writes import Request
from zonegw.key_manager.barbican import ClientTokens
from zonegw.records import Image

OCTETS = "application/octet-stream"
# How many seconds the client waits for the registry to confirm its write. If unset, this zone's commit is enough.
WAIT_S = web.RequestKey("wait_s", float)
IDENTITY = web.RequestKey("identity", Identity)
# `Links.base` of a request that another gateway of the group has forwarded.
BASE_URL = web.RequestKey("base_url", str)
# Whether the response comes from a gateway that can't reach a majority of its group.
IS_STALE = web.RequestKey("is_stale", bool)
# The changefeed position that the group's leader reported for this request. This gateway's own position may lag.
LEADER_CURSOR = web.RequestKey("leader_cursor", str)
# A long list is sent in pieces of this size, which a piece may exceed by one image.
_PIECE_BYTES = 1 << 16


def identity(request: web.Request) -> Identity:
    who: Identity = request[IDENTITY]
    return who


def caller(request: web.Request) -> Request:
    """Return the request context that use cases take: the client's identity, the request ID, and how long to wait for
    the registry.
    """
    return Request(identity(request), request_id(request), request.get(WAIT_S))


def client_tokens(request: web.Request) -> ClientTokens | None:
    """Return the client's Keystone tokens, with which the gateway calls Barbican on the client's behalf. Return None if
    the client has sent no token, or a static token.
    """
    who = identity(request)
    is_static = who.scope is not None and who.scope.user_domain_id is None
    if is_static or "X-Auth-Token" not in request.headers:
        return None
    return ClientTokens(who.project, request.headers)


def json_response(body: Any, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return encoded_response(orjson.dumps(body), status=status, headers=headers)


def encoded_response(text: bytes, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Return a response whose body is the already encoded JSON `text`."""
    return web.Response(status=status, body=text, content_type="application/json", headers=headers)


def content_type(request: web.Request) -> str:
    """Return the request's Content-Type without parameters; by default application/octet-stream.

    aiohttp's own parser is avoided, because it takes a second for a header full of semicolons.
    """
    text = request.headers.get("Content-Type", OCTETS).partition(";")[0].strip().lower()
    return text.encode("ascii", "replace").decode()


class _ImageList:
    """An incremental encoder of the JSON `{"images": [...], **others}`, which it splits into pieces for sending."""

    def __init__(self, encode: Callable[[Image], bytes]) -> None:
        self._encode = encode
        self._pieces: list[bytes] = []
        self._current_piece = [b'{"images":[']
        self._size = 0

    def add(self, image: Image) -> None:
        encoded = self._encode(image)
        if self._pieces or self._size:
            self._current_piece.append(b",")
        self._current_piece.append(encoded)
        self._size += len(encoded)
        if self._size >= _PIECE_BYTES:
            self._pieces.append(b"".join(self._current_piece))
            self._current_piece = []
            self._size = 0

    def finish(self, others: dict[str, Any]) -> list[bytes]:
        end = b"]," + orjson.dumps(others)[1:] if others else b"]}"
        return [*self._pieces, b"".join([*self._current_piece, end])]


async def encode_image_list(encode: Callable[[Image], bytes], images: list[Image], **others: str) -> list[bytes]:
    """Encode `{"images": [...], **others}` as JSON, and return it in pieces.

    The images are encoded in time slices, because encoding a large page at once would block other requests.
    """
    text = _ImageList(encode)
    await time_slices.apply(text.add, images)
    return text.finish(others)


async def whole_body(request: web.Request, limits: Limits) -> bytes:
    """Read and return the request's whole body, which is cached for later calls. Raises TimeoutError."""
    if has_small_body_arrived(request):
        return await request.read()
    async with asyncio.timeout(limits.json_body_max_s):
        return await request.read()


async def json_body(request: web.Request, limits: Limits, *, any_type: bool = False) -> Any:
    """Read the request's body and decode it as JSON.

    The Content-Type is normally ignored, because OpenStack clients declare an octet stream, and curl a form. But a web
    page can make a browser post a form to any address. So a request with an Origin header must declare JSON or an octet
    stream, unless `any_type` is set.

    Raises UnsupportedMediaType, BodyTooLarge, BadRequest, TimeoutError.
    """
    if not any_type and "Origin" in request.headers and content_type(request) not in ("application/json", OCTETS):
        raise UnsupportedMediaType(f"send the body as application/json, not {content_type(request)}")
    if (request.content_length or 0) > limits.json_body_max_bytes:
        raise BodyTooLarge(f"the body is larger than {limits.json_body_max_bytes} bytes")
    body = await whole_body(request, limits)
    try:
        return await decode_in_turn(body, orjson.loads)
    except orjson.JSONDecodeError as error:
        raise BadRequest(f"Malformed JSON in request body: {error}") from None


_Row = TypeVar("_Row")


def page(
    rows: list[_Row], query: Mapping[str, str], default: int, name: Callable[[_Row], str]
) -> tuple[list[_Row], bool]:
    """Return the rows that the query's `limit` and `marker` select, and whether more rows follow.

    `default` is the default limit, and `name` returns the string by which a marker identifies a row. Raises BadRequest.
    """
    limit = query.get("limit") or str(default)
    if not (limit.isascii() and limit.isdigit()) or len(limit) > 9:
        raise BadRequest(f"limit must be a whole number of at most 9 digits, not {limit!r:.60}")
    if marker := query.get("marker"):
        names = [name(row) for row in rows]
        if marker not in names:
            raise BadRequest(f"Marker {marker!r:.60} matches no item of this list that is visible to you")
        rows = rows[names.index(marker) + 1 :]
    return rows[: int(limit)], 0 < int(limit) < len(rows)


# Size of the cache that records whether a remote address is a trusted proxy. Parsing an address is slow.
_ADDRESSES_KEPT_MAX = 256
# The most parameters that are parsed from one proxy's element of `Forwarded`. The standard defines four.
_PARAMETERS_MAX = 16


class Links:
    """Determines the API's public base URL and a client's real address, taking trusted proxies into account."""

    def __init__(self, public_url: str | None, trusted_proxies: Sequence[Network]) -> None:
        self._public_url = public_url
        self._trusted = trusted_proxies
        self._is_trusted = lru_cache(_ADDRESSES_KEPT_MAX)(self._is_in_networks)

    def base(self, request: web.Request) -> str:
        """Return the base URL for links in responses, without a trailing slash.

        It is the configured `public_url`, or else comes from a trusted proxy's headers, or else from the request.
        """
        if BASE_URL in request:
            return request[BASE_URL]
        if self._public_url:
            return self._public_url.rstrip("/")
        if not self._is_trusted(request.remote):
            return f"{request.scheme}://{request.host}"
        forwarded = _parameters(_first(request, "Forwarded"))
        scheme = forwarded.get("proto") or _first(request, "X-Forwarded-Proto") or request.scheme
        host = forwarded.get("host") or _first(request, "X-Forwarded-Host") or request.host
        prefix = quote(_first(request, "X-Forwarded-Prefix").strip("/"), safe="/%:@+=", errors="surrogateescape")
        return f"{scheme}://{host}/{prefix}".rstrip("/")

    def client(self, request: web.Request) -> str | None:
        """Return the client address that a trusted proxy reports, or None if no trusted proxy reports one."""
        if not self._is_trusted(request.remote):
            return None
        return _last(request, "X-Forwarded-For") or forwarded_for(request) or None

    def _is_in_networks(self, address: str | None) -> bool:
        if not self._trusted or not address:  # a client of the operator's socket has an empty address
            return False
        return any(ip_address(address) in network for network in self._trusted)


def forwarded_for(request: web.Request) -> str:
    """Return the client address that the last proxy put into the `Forwarded` header, without a port, or "" if there is
    none.
    """
    node = _parameters(_last(request, "Forwarded")).get("for", "")
    match = re.fullmatch(r"\[([^]]*)\](?::\w+)?|([^:]*):\w+", node)
    if match is None:
        return node
    return match[1] or match[2] or ""


def _parameters(element: str) -> dict[str, str]:
    """Parse one proxy's element of the `Forwarded` header (RFC 7239) into its parameters.

    Quotes are optional here, because many proxies omit them around an address with a port.
    """
    pairs = (part.partition("=") for part in element.split(";", _PARAMETERS_MAX) if part.isascii())
    return {name.strip().lower(): value.strip().strip('"') for name, _, value in pairs}


def _last(request: web.Request, header: str) -> str:
    """Return the last value of a forwarding header, which the proxy nearest to the gateway added."""
    return ",".join(request.headers.getall(header, ())).rpartition(",")[2].strip()


def _first(request: web.Request, header: str) -> str:
    """Return the first value of a forwarding header, which the proxy nearest to the client added."""
    return request.headers.get(header, "").partition(",")[0].strip()
