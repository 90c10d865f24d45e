"""All uses of private names of aiohttp's client. The rules of `raftreg.service.aiohttp_internals` apply here too.

They have their own module so that commands need not import aiohttp's server.
"""

import asyncio
import ssl
from collections.abc import Callable, Coroutine
from functools import partial
from http import HTTPStatus
from typing import Any, TypeAlias

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.http import HttpProcessingError, RawResponseMessage

ClientProtocol: TypeAlias = ResponseHandler
OpenConnection = Callable[[aiohttp.ClientTimeout], Coroutine[Any, Any, ClientProtocol]]


def is_body_sender(task: asyncio.Task[Any]) -> bool:
    """Return whether aiohttp's client has started this task to send the body of a request."""
    return getattr(task.get_coro(), "__qualname__", "") == aiohttp.ClientRequest.write_bytes.__qualname__


class _NoticingProtocol(ResponseHandler):
    """A client protocol that reports each response's status, also that of interim responses, which aiohttp skips."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._listeners: list[Callable[[int], None]] = []
        self.awaits_response = False  # whether no reader has taken the final response yet

    def set_response_params(self, **options: Any) -> None:
        super().set_response_params(**options)
        self.awaits_response = True

    async def read(self) -> tuple[RawResponseMessage, aiohttp.StreamReader]:
        message, body = await super().read()
        self.awaits_response = message.code < HTTPStatus.OK
        return message, body

    def on_response(self, listener: Callable[[int], None]) -> None:
        self._listeners.append(listener)

    def feed_data(self, data: tuple[RawResponseMessage, aiohttp.StreamReader], size: int = 0) -> None:
        for listener in self._listeners:
            listener(data[0].code)
        super().feed_data(data, size)


def on_response(protocol: ClientProtocol, listener: Callable[[int], None]) -> None:
    """Call `listener` with the status of each interim or final response on a connection of an `ExtensibleConnector`."""
    assert isinstance(protocol, _NoticingProtocol)
    protocol.on_response(listener)


async def discard_response(protocol: ClientProtocol) -> ClientProtocol:
    """Read the response to a request that has given up, and return its connection. Raises ClientError."""
    try:
        message, body = await protocol.read()
        while message.code < HTTPStatus.OK:
            message, body = await protocol.read()
        while await body.readany():
            pass
        if not protocol.should_close:
            return protocol
    except (aiohttp.ClientError, aiohttp.EofStream, HttpProcessingError, OSError):
        pass
    protocol.abort()
    raise aiohttp.ServerDisconnectedError


class ExtensibleConnector(aiohttp.TCPConnector):
    """A connector that always uses the TLS context `tls`, and lets subclasses control how connections are made."""

    def __init__(self, tls: ssl.SSLContext | None, **options: Any) -> None:
        super().__init__(ssl=True, **options)
        self._tls = tls
        self._factory = partial(_NoticingProtocol, loop=self._loop)  # type: ignore[assignment]  # a subclass

    async def dial(
        self, request: aiohttp.ClientRequest, timeout: aiohttp.ClientTimeout, open_connection: OpenConnection
    ) -> ClientProtocol:
        """Return a new connection for a request that has found no idle connection. A hook for subclasses."""
        return await open_connection(timeout)

    def adopt(self, key: object, protocol: ClientProtocol) -> bool:
        """Return whether to leave a connection open although its request has ended before the response. A hook for
        subclasses, which then own the connection.
        """
        return False

    def adapt_tls(self, tls: ssl.SSLContext) -> ssl.SSLContext:
        """Return the TLS context for the connection that the calling task opens. A hook for subclasses."""
        return tls

    def has_idle_connection(self, request: aiohttp.ClientRequest) -> bool:
        """Return whether the pool has a connection to this request's host."""
        return bool(self._conns.get(request.connection_key))

    def prefer_latest_connection(self, request: aiohttp.ClientRequest) -> None:
        """Make the next `connect` for this request's host take the connection that was used last.

        aiohttp would take the connection that was idle longest, on which TCP starts slowly again.
        """
        if idle := self._conns.get(request.connection_key):
            idle.rotate()

    async def _create_connection(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: aiohttp.ClientTimeout
    ) -> ClientProtocol:
        return await self.dial(req, timeout, partial(super()._create_connection, req, traces))

    def _release(self, key: ConnectionKey, protocol: ClientProtocol, *, should_close: bool = False) -> None:
        is_waiting = should_close and isinstance(protocol, _NoticingProtocol) and protocol.awaits_response
        if is_waiting and not self.closed and protocol.is_connected() and self.adopt(key, protocol):
            self._release_acquired(key, protocol)
        else:
            super()._release(key, protocol, should_close=should_close)

    def _get_ssl_context(self, req: aiohttp.ClientRequest) -> ssl.SSLContext | None:
        # aiohttp turns verification off if a context is no instance of `ssl.SSLContext`, and gevent and eventlet
        # replace that class. So aiohttp's own choice never sees our context.
        tls = self._tls if self._tls and req.is_ssl() else super()._get_ssl_context(req)
        return None if tls is None else self.adapt_tls(tls)
