"""What the handlers of the Images API share: the client's identity, JSON bodies and answers, links.

Handlers raise the errors of `zonegw.errors`; `zonegw.api.refusals` turns them into answers.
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

from raftreg.listeners.decoding import Decoding, arrived
from raftreg.listeners.request_log import request_id
from zonegw.access.identity import Identity
from zonegw.config.imports import Network
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, BodyTooLarge, UnsupportedMediaType
from zonegw.images.turns import Turns
from zonegw.images.writes import Request
from zonegw.key_manager.barbican import ClientTokens
from zonegw.records import Image

OCTETS = "application/octet-stream"
# Seconds for which the client waits for the registry's answer to its write. Without it this zone's answer is enough.
WAIT_S = web.RequestKey("wait_s", float)
IDENTITY = web.RequestKey("identity", Identity)
# `Links.base` of a request that another gateway of the group has forwarded.
BASE_URL = web.RequestKey("base_url", str)
# The answer is from a gateway that can't reach a majority of its group.
IS_STALE = web.RequestKey("is_stale", bool)
# The feed position of a group's leader when it answered about this request. The gateway's own may lag.
LEADER_CURSOR = web.RequestKey("leader_cursor", str)
DECODING = web.AppKey("decoding", Decoding)
# A long list is sent in pieces of this size and one image more.
_PIECE_BYTES = 1 << 16


def identity(request: web.Request) -> Identity:
    who: Identity = request._state[IDENTITY]  # the request's own methods take much longer
    return who


def caller(request: web.Request) -> Request:
    """The client's identity, request ID and wait, as use cases take them."""
    return Request(identity(request), request_id(request), request._state.get(WAIT_S))


def client_tokens(request: web.Request) -> ClientTokens | None:
    """Return the client's Keystone tokens, for Barbican. A static token is never passed on."""
    who = identity(request)
    is_static = who.scope is not None and who.scope.user_domain_id is None
    if is_static or "X-Auth-Token" not in request.headers:
        return None
    return ClientTokens(who.project, request.headers)


def json_response(body: Any, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return encoded_response(orjson.dumps(body), status=status, headers=headers)


def encoded_response(text: bytes, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """An answer with JSON that is encoded already."""
    return web.Response(status=status, body=text, content_type="application/json", headers=headers)


def content_type(request: web.Request) -> str:
    """The type of the body without parameters. aiohttp's own parser takes a second for a header full of semicolons."""
    text = request.headers.get("Content-Type", OCTETS).partition(";")[0].strip().lower()
    return text.encode("ascii", "replace").decode()


class _ImageList:
    """The text `{"images": [...], **others}` in pieces."""

    def __init__(self, encode: Callable[[Image], bytes]) -> None:
        self._encode = encode
        self._pieces: list[bytes] = []
        self._begun = [b'{"images":[']
        self._size = 0

    def add(self, image: Image) -> None:
        encoded = self._encode(image)
        if self._pieces or self._size:
            self._begun.append(b",")
        self._begun.append(encoded)
        self._size += len(encoded)
        if self._size >= _PIECE_BYTES:
            self._pieces.append(b"".join(self._begun))
            self._begun = []
            self._size = 0

    def ended(self, others: dict[str, Any]) -> list[bytes]:
        end = b"]," + orjson.dumps(others)[1:] if others else b"]}"
        return [*self._pieces, b"".join([*self._begun, end])]


async def images_text(
    request: web.Request,
    turns: Turns,
    encode: Callable[[Image], bytes],
    images: list[Image],
    **others: str,
) -> list[bytes]:
    """The pieces of `{"images": [...], **others}`. A large page is encoded image by image: at once it would hold up
    other requests."""
    text = _ImageList(encode)
    await turns.apply(identity(request).project, text.add, images)
    return text.ended(others)


async def whole_body(request: web.Request, limits: Limits) -> bytes:
    """The body, which stays with the request. Raises TimeoutError."""
    if (body := arrived(request)) is not None:
        return body
    async with asyncio.timeout(limits.json_body_max_s):
        return await request.read()


async def json_body(request: web.Request, limits: Limits, *, any_type: bool = False) -> Any:
    """The decoded body, whatever type it claims to have: OpenStack clients send octets, and curl a form. A web page can
    make a browser send such types to any address, so they are refused from there, unless `any_type` accepts all.
    Raises UnsupportedMediaType, BodyTooLarge, BadRequest, TimeoutError."""
    if not any_type and "Origin" in request.headers and content_type(request) not in ("application/json", OCTETS):
        raise UnsupportedMediaType(f"send the body as application/json, not {content_type(request)}")
    if (request.content_length or 0) > limits.json_body_max_bytes:
        raise BodyTooLarge(f"the body is larger than {limits.json_body_max_bytes} bytes")
    body = await whole_body(request, limits)
    try:
        return await request.app[DECODING].decoded(identity(request).project, body, orjson.loads)
    except orjson.JSONDecodeError as error:
        raise BadRequest(f"Malformed JSON in request body: {error}") from None


_Row = TypeVar("_Row")


def page(
    rows: list[_Row], query: Mapping[str, str], default: int, name: Callable[[_Row], str]
) -> tuple[list[_Row], bool]:
    """The rows that `limit` and `marker` ask for, and whether more follow. `name` is what a marker names. Raises
    BadRequest."""
    limit = query.get("limit") or str(default)
    if not (limit.isascii() and limit.isdigit()) or len(limit) > 9:
        raise BadRequest(f"limit must be a whole number, not {limit!r:.60}")
    if marker := query.get("marker"):
        names = [name(row) for row in rows]
        if marker not in names:
            raise BadRequest(f"Marker {marker!r:.60} names nothing in this list that you can see")
        rows = rows[names.index(marker) + 1 :]
    return rows[: int(limit)], 0 < int(limit) < len(rows)


# Peers of connections for which it is remembered whether they are trusted proxies: parsing an address is slow.
_ADDRESSES_KEPT_MAX = 256
# Of one proxy in `Forwarded`, which defines four.
_PARAMETERS_MAX = 16


class Links:
    """The address under which clients reach this API, for links in answers."""

    def __init__(self, public_url: str | None, trusted_proxies: Sequence[Network]) -> None:
        self._public_url = public_url
        self._trusted = trusted_proxies
        self._is_trusted = lru_cache(_ADDRESSES_KEPT_MAX)(self._is_in_networks)

    def base(self, request: web.Request) -> str:
        """Base URL without a trailing slash: the configured one, else that of a trusted proxy's headers, else that of
        the request."""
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
        """The address that a trusted proxy had the request from; None without such a proxy."""
        if not self._is_trusted(request.remote):
            return None
        return _last(request, "X-Forwarded-For") or forwarded_for(request) or None

    def _is_in_networks(self, address: str | None) -> bool:
        if not self._trusted or not address:  # a client of the operator's socket has an empty one
            return False
        return any(ip_address(address) in network for network in self._trusted)


def forwarded_for(request: web.Request) -> str:
    """The client of the last proxy in the header `Forwarded`, without a port; "" if it names none."""
    node = _parameters(_last(request, "Forwarded")).get("for", "")
    found = re.fullmatch(r"\[([^]]*)\](?::\w+)?|([^:]*):\w+", node)
    return node if found is None else found[1] or found[2] or ""


def _parameters(element: str) -> dict[str, str]:
    """What one proxy says in `Forwarded` (RFC 7239). Many leave out the quotes around an address with a port."""
    pairs = (part.partition("=") for part in element.split(";", _PARAMETERS_MAX) if part.isascii())
    return {name.strip().lower(): value.strip().strip('"') for name, _, value in pairs}


def _last(request: web.Request, header: str) -> str:
    """The last value of a forwarding header: that of the proxy before the gateway."""
    return ",".join(request.headers.getall(header, ())).rpartition(",")[2].strip()


def _first(request: web.Request, header: str) -> str:
    """The first value of a forwarding header: that of the proxy which the client reached."""
    return request.headers.get(header, "").partition(",")[0].strip()
