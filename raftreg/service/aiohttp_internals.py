"""All uses of private names of aiohttp's server. After an update of aiohttp, run `test_aiohttp_internals.py`.

A use belongs here if aiohttp has no public way to prevent a fault or an overload, or if it gains at least 10 % of
speed. `make bench ARGS=shortcuts` measures that gain.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import HttpVersion11, hdrs, web
from aiohttp.helpers import rfc822_formatted_time
from aiohttp.http import SERVER_SOFTWARE
from aiohttp.http_writer import _serialize_headers
from aiohttp.typedefs import Handler
from aiohttp.web_protocol import _ErrInfo

# A body of this size fits, with its headers, into any empty socket buffer: sending it never waits for the client.
SHORT_BYTES = 32 * 1024
# Limits of the cache of routed URLs.
_URLS_MAX = 4096
_URL_CHARS_MAX = 256

_Responder = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


# The server's shortcuts.


class RouteCache:
    """Lets requests for a known URL skip the router of `app`.

    Clients poll the same URLs, and routing takes as long as showing an image.
    """

    def __init__(self, app: web.Application) -> None:
        self._urls: dict[tuple[str, str], tuple[web.UrlMappingMatchInfo, Handler]] = {}
        self._through_router = app._handle
        vars(app)["_handle"] = self.handle  # what aiohttp's server calls

    def handle(self, request: web.Request) -> Awaitable[web.StreamResponse]:
        """Serve a request with the handler that is remembered for its URL, or else through router and middlewares."""
        message = request._message
        known = self._urls.get((message.method, message.path))
        if known is None or hdrs.EXPECT in message.headers:
            return self._through_router(request)
        request._match_info, handler = known
        return handler(request)

    def remember(self, request: web.Request, handler: Handler) -> None:
        """Pass later requests with this method and URL to `handler`, which must include the middlewares."""
        match = request.match_info
        url = request._message.path
        # Other URLs with path parameters are used only once, and not worth caching.
        may_recur = request.method == "GET" or not match
        # Requests can share the match, since only a nested application modifies it.
        if may_recur and match.http_exception is None and len(url) <= _URL_CHARS_MAX and len(match.apps) == 1:
            if len(self._urls) >= _URLS_MAX:
                self._urls.clear()
            self._urls[request.method, url] = match, handler


def try_send_directly(
    request: web.Request, response: web.StreamResponse, stamp: Callable[[web.Request, web.StreamResponse], None]
) -> bool:
    """Write a simple response directly to the socket if possible, and return whether it was sent.

    This fast path needs a short body with a Content-Type, and an idle keep-alive connection. It writes the same bytes
    as aiohttp, which would need ten coroutines. `stamp` replaces the signal `on_response_prepare`.
    """
    body = response._body
    headers = response._headers
    message = request._message
    status = response._status
    is_simple = (
        isinstance(body, bytes)
        and len(body) <= SHORT_BYTES
        and status not in (204, 304)
        and response._keep_alive is None  # neither begun nor the last one
        and not (response._cookies or response._chunked or response._compression)
        and hdrs.CONTENT_TYPE in headers
        and hdrs.CONTENT_LENGTH not in headers
        and message.method != "HEAD"
        and message.version == HttpVersion11
        and not message.should_close
    )
    transport = idle_transport(request) if is_simple else None
    if transport is None:
        return False
    assert isinstance(body, bytes)
    headers[hdrs.CONTENT_LENGTH] = str(len(body))
    headers.setdefault(hdrs.DATE, rfc822_formatted_time())
    headers.setdefault(hdrs.SERVER, SERVER_SOFTWARE)
    stamp(request, response)
    transport.write(_serialize_headers(f"HTTP/1.1 {status} {response._reason}", headers) + body)
    response._keep_alive = response._eof_sent = True
    return True


def idle_transport(request: web.Request) -> asyncio.Transport | None:
    """Return the request's transport if it is open and its write buffer is empty, or else None."""
    protocol = request.protocol
    transport = protocol.transport
    if transport is None or transport.is_closing() or protocol.writing_paused or transport.get_write_buffer_size():
        return None
    return transport


# The server's limits and workarounds.


class RefusingInTurns(web.RequestHandler):
    """An aiohttp server protocol that throttles malformed requests, which pass no middleware.

    Before it rejects one, it awaits `turn`, which queues the request like any other of that caller.
    """

    __slots__ = ("_turn",)

    def __init__(self, server: web.Server, turn: Callable[[asyncio.BaseProtocol], Awaitable[None]]) -> None:
        super().__init__(server, loop=server._loop, **server._kwargs)
        self._turn = turn

    def _make_error_handler(self, err_info: _ErrInfo) -> _Responder:
        refuse = super()._make_error_handler(err_info)

        async def refuse_in_turn(request: web.BaseRequest) -> web.StreamResponse:
            await self._turn(self)
            return await refuse(request)

        return refuse_in_turn


def forget_frames(protocol: web.RequestHandler) -> None:
    """Drop the tracebacks of a connection's queued parse errors.

    They form reference cycles that only the garbage collector would free, which blocks all requests.
    """
    for message, _ in protocol._messages:
        if isinstance(message, _ErrInfo):
            message.exc.__traceback__ = None


def cancel_unstarted_request(protocol: web.RequestHandler) -> None:
    """Cancel a request that has arrived but not started when its client disconnects.

    aiohttp would otherwise start it and log a TypeError.
    """
    if protocol._waiter is not None and protocol._waiter.done() and protocol._task_handler is not None:
        protocol._task_handler.cancel()


def current_request(protocol: web.RequestHandler) -> web.BaseRequest | None:
    """Return the request whose handler is running on a connection, if any."""
    return protocol._current_request


def has_paused_reading(protocol: web.RequestHandler) -> bool:
    """Return whether aiohttp has stopped reading a connection, because its handlers lag behind the input."""
    return protocol._reading_paused or protocol._buffer_paused


def close_without_draining(request: web.Request) -> None:
    """Close the connection after the response, instead of reading and discarding the rest of the request's body."""
    request.protocol._lingering_time = 0


def attach_listener(site: web.BaseSite, listener: Any) -> None:
    """Make a site report the `sockets` of `listener`, and call its `close` when the site stops."""
    site._server = listener
