"""The servers' event loop: uvloop, with fixes so that TLS connections deliver all their data before they close.

Two libraries lose the end of a stream if the sender closes while the reader has paused:

- uvloop goes on reading the socket into a buffer of encrypted data, and discards that buffer when it finds the end of
  the socket. So here the socket is read only while the buffer is empty.
- aiohttp's client stops parsing in the middle of what it was given, and discards the rest when the connection ends.
  TLS can deliver data and the end together. So here the client learns of the end only when it reads again.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any

import uvloop

from raftreg.service.aiohttp_client_internals import ClientProtocol, is_body_sender

# A transport doesn't signal that its reader resumes, so a closed transport is polled at this interval.
_RESUMED_CHECK_S = 0.02


class Loop(uvloop.Loop):
    """A uvloop event loop whose TLS connections don't lose buffered data when the other end closes.

    The fix covers outgoing connections, and the listeners of `raftreg.listeners.connections`, which accept their
    sockets themselves.
    """

    async def create_connection(self, *arguments: Any, **options: Any) -> Any:
        transport, protocol = await super().create_connection(*arguments, **options)
        deliver_before_close(transport)
        return transport, protocol

    async def connect_accepted_socket(self, *arguments: Any, **options: Any) -> Any:
        transport, protocol = await super().connect_accepted_socket(*arguments, **options)
        deliver_before_close(transport)
        return transport, protocol

    async def start_tls(self, *arguments: Any, **options: Any) -> Any:
        transport = await super().start_tls(*arguments, **options)
        deliver_before_close(transport)
        return transport

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        if not _is_lost_connection(context):
            super().default_exception_handler(context)


def _is_lost_connection(context: dict[str, Any]) -> bool:
    """Return whether an event loop error only means that TLS or aiohttp's client wrote to a closed socket.

    Such errors need no log line, because the user of the connection gets its own error.
    """
    error = context.get("exception")
    task = context.get("future")
    if isinstance(task, asyncio.Task) and isinstance(error, ConnectionResetError):
        return is_body_sender(task)
    return str(error).endswith("the handler is closed") and context.get("message") == "Fatal error on SSL protocol"


def deliver_before_close(transport: Any) -> None:
    """Make a new TLS connection deliver all received data before it reports its end. Plain connections already do."""
    if transport is None or transport.is_closing() or transport.get_extra_info("ssl_object") is None:
        return
    transport.set_read_buffer_limits(high=1, low=0)
    if isinstance(transport.get_protocol(), ClientProtocol):
        DeferredClose.of(transport)


class DeferredClose(asyncio.Protocol):
    """A wrapper of aiohttp's client protocol that delays the end of a TLS connection while its reader is paused.

    `is_broken` is whether the connection has ended with an error.
    """

    def __init__(self, transport: asyncio.Transport, client: ClientProtocol) -> None:
        self._transport = transport
        self._client = client
        self.tls = transport.get_extra_info("ssl_object")
        self.is_broken = False

    @classmethod
    def of(cls, transport: asyncio.Transport) -> DeferredClose:
        """Return the wrapper of an open aiohttp client connection, and install it first if necessary."""
        protocol = transport.get_protocol()
        if isinstance(protocol, ClientProtocol):
            protocol = cls(transport, protocol)
            transport.set_protocol(protocol)
        assert isinstance(protocol, DeferredClose)
        return protocol

    def data_received(self, data: bytes) -> None:
        self._client.data_received(data)

    def pause_writing(self) -> None:
        self._client.pause_writing()

    def resume_writing(self) -> None:
        self._client.resume_writing()

    def eof_received(self) -> None:
        if self.tls is None:  # libuv reports a reset that follows data as a regular end
            with contextlib.suppress(OSError):
                plain = self._transport.get_extra_info("socket")
                self.is_broken = plain.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0
        self._client.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_broken |= error is not None
        if self.tls is not None and self._client.connected and not self._transport.is_reading():
            asyncio.get_running_loop().call_later(_RESUMED_CHECK_S, self.connection_lost, error)
        else:
            self._client.connection_lost(error)
