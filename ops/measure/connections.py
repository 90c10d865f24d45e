"""Client connections that cost little CPU time: HTTP/1.1, and unary gRPC calls over HTTP/2.

The load shares the CPUs with the servers. A general client such as aiohttp or grpcio needs more time for a
request than these servers do, so it would be measured instead of them. An HTTP connection has one request at a time.
"""

from __future__ import annotations

import asyncio
import ssl
import struct
from collections import deque
from collections.abc import Callable, Mapping
from typing import TypeVar, cast

from chaos.cluster.ports import split

# Listeners limit the handshakes that are in progress.
_CONNECT_AT_ONCE = 16
_SHOWN_BYTES_MAX = 300


class WrongResponse(Exception):
    """A server refused a request, or its response is not the expected one. The connection can still be used."""


def expect(holds: bool, what: str, response: bytes) -> None:
    """Raise WrongResponse unless `holds`. `what` describes the expected response."""
    if not holds:
        raise WrongResponse(f"expected {what}, got {response[:_SHOWN_BYTES_MAX]!r}")


class Connection(asyncio.Protocol):
    """The base of both protocols. Requests raise WrongResponse, or ConnectionError once the connection is lost."""

    _transport: asyncio.Transport
    _response: asyncio.Future[bytes]

    def __init__(self) -> None:
        self._buffer = b""
        self._loop = asyncio.get_running_loop()
        self._response = self._loop.create_future()
        self._response.cancel()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._end(ConnectionError(f"the server closed the connection: {error or 'no reason given'}"))

    def close(self) -> None:
        self._transport.abort()

    def _begin(self) -> asyncio.Future[bytes]:
        if self._transport.is_closing():
            raise ConnectionError("the server has closed the connection")
        self._response = self._loop.create_future()
        return self._response

    def _end(self, outcome: bytes | Exception) -> None:
        _resolve(self._response, outcome)


def _resolve(response: asyncio.Future[bytes], outcome: bytes | Exception) -> None:
    if response.done():
        return
    if isinstance(outcome, bytes):
        response.set_result(outcome)
    else:
        response.set_exception(outcome)


C = TypeVar("C", bound=Connection)


async def connect(protocol: Callable[[], C], address: str, context: ssl.SSLContext | None, count: int) -> list[C]:
    """Open `count` connections to HOST:PORT, with TLS if there is a context."""
    host, port = split(address)
    semaphore = asyncio.Semaphore(_CONNECT_AT_ONCE)

    async def open_connection() -> C:
        async with semaphore:
            return (await asyncio.get_running_loop().create_connection(protocol, host, port, ssl=context))[1]

    return await asyncio.gather(*(open_connection() for _ in range(count)))


# -- HTTP/1.1 -----------------------------------------------------------------------------------------------------


def http_request(method: str, path: str, headers: Mapping[str, str], body: bytes = b"") -> bytes:
    """Encode an HTTP/1.1 request."""
    lines = {"Host": "localhost", **headers, **({"Content-Length": str(len(body))} if body else {})}
    head = "".join(f"{name}: {value}\r\n" for name, value in lines.items())
    return f"{method} {path} HTTP/1.1\r\n{head}\r\n".encode() + body


class Http(Connection):
    """A keep-alive connection. Responses must have a Content-Length."""

    def request(self, request: bytes) -> asyncio.Future[bytes]:
        """Send a request; the result is the body of a response with status 2xx."""
        response = self._begin()
        self._transport.write(request)
        return response

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head, separator, body = self._buffer.partition(b"\r\n\r\n")
        if not separator:
            return
        length = head.lower().partition(b"\r\ncontent-length:")[2].partition(b"\r\n")[0]
        if not length:
            self._end(ConnectionError(f"an answer has no Content-Length: {head[:_SHOWN_BYTES_MAX]!r}"))
        elif len(body) >= int(length):
            self._buffer = b""
            self._end(
                body if head[9:10] == b"2" else WrongResponse(f"{head[9:12].decode()} {body[:_SHOWN_BYTES_MAX]!r}")
            )


# -- gRPC (RFC 9113 for the frames, RFC 7541 for the headers) -----------------------------------------------------

_DATA = 0
_HEADERS = 1
_RESET = 3
_SETTINGS = 4
_PING = 6
_GO_AWAY = 7
_WINDOW_UPDATE = 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
# The length has 24 bits and shares a word with the type.
_FRAME = struct.Struct(">IBI")
_FRAME_BYTES_MAX = 16_384
_FIRST_WINDOW_BYTES = 65_535
# Before each message: whether it is compressed, and its length.
_PREFIX = struct.Struct(">BI")
# :method POST and :scheme https from the static table.
_POST = b"\x83\x87"
# The four newest entries of the dynamic table, oldest first.
_INDEXED_HEADERS = b"\xc1\xc0\xbf\xbe"
# More than a connection receives in a turn, so the server never waits for this client.
_RECEIVE_WINDOW_BYTES = 2**31 - 1 - _FIRST_WINDOW_BYTES


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload


def _literal_headers(method: str) -> bytes:
    """Encode the headers of a call as HPACK literals, which the server adds to its dynamic table."""
    headers = {":path": method, ":authority": "localhost", "content-type": "application/grpc", "te": "trailers"}
    return b"".join(
        b"\x40%c%s%c%s" % (len(name), name.encode(), len(value), value.encode()) for name, value in headers.items()
    )


class Grpc(Connection):
    """A connection for unary gRPC calls whose messages fit the first window of a stream (64 KiB).

    Calls may be concurrent; those of one loop iteration are then written together. The server's headers are not
    decoded: a unary call has succeeded if it returns a message.
    """

    def __init__(self) -> None:
        super().__init__()
        self._stream = -1
        self._method = ""
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._messages: dict[int, bytes] = {}
        self._window_bytes = _FIRST_WINDOW_BYTES
        # The frames of each call, and the bytes of the window that they need.
        self._unsent: deque[tuple[bytes, int]] = deque()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        window = _frame(_WINDOW_UPDATE, 0, 0, _RECEIVE_WINDOW_BYTES.to_bytes(4))
        self._transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(_SETTINGS, 0, 0) + window)

    def call(self, method: str, message: bytes) -> asyncio.Future[bytes]:
        """Call /SERVICE/METHOD with an encoded message; the result is the encoded response."""
        response = self._begin()
        headers = _INDEXED_HEADERS if method == self._method else _literal_headers(method)
        self._stream = self._stream + 2
        self._method = method
        self._calls[self._stream] = response
        data = _PREFIX.pack(0, len(message)) + message
        frames = [_frame(_HEADERS, _END_HEADERS, self._stream, _POST + headers)]
        for start in range(0, len(data), _FRAME_BYTES_MAX):
            end = start + _FRAME_BYTES_MAX
            frames.append(_frame(_DATA, _END_STREAM if end >= len(data) else 0, self._stream, data[start:end]))
        self._unsent.append((b"".join(frames), len(data)))
        if len(self._calls) == 1:
            self._send()
        elif len(self._unsent) == 1:
            self._loop.call_soon(self._send)
        return response

    def _send(self) -> None:
        sent = []
        while self._unsent and self._unsent[0][1] <= self._window_bytes:
            frames, size = self._unsent.popleft()
            self._window_bytes -= size
            sent.append(frames)
        if sent and not self._transport.is_closing():
            self._transport.write(b"".join(sent))

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data
        start = 0
        while len(data) - start >= _FRAME.size:
            word, flags, stream = _FRAME.unpack_from(data, start)
            end = start + _FRAME.size + (word >> 8)
            if end > len(data):
                break
            self._handle(word & 0xFF, flags, stream, data[start + _FRAME.size : end])
            start = end
        self._buffer = data[start:]

    def _handle(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _DATA:
            self._messages[stream] = self._messages.get(stream, b"") + payload
        elif kind == _HEADERS and flags & _END_STREAM:
            message = self._messages.pop(stream, b"")
            self._end_call(stream, message[_PREFIX.size :] if message else WrongResponse(f"{self._method} failed"))
        elif kind == _WINDOW_UPDATE and stream == 0:
            self._window_bytes += int.from_bytes(payload)
            self._send()
        elif kind in (_PING, _SETTINGS) and not flags & _ACK:
            self._transport.write(_frame(kind, _ACK, 0, payload if kind == _PING else b""))
        elif kind == _GO_AWAY or (kind == _RESET and stream in self._calls):
            self._end(ConnectionError(f"the server aborted {self._method}: {payload[:_SHOWN_BYTES_MAX]!r}"))

    def _end_call(self, stream: int, outcome: bytes | Exception) -> None:
        if (response := self._calls.pop(stream, None)) is not None:
            _resolve(response, outcome)

    def _end(self, outcome: bytes | Exception) -> None:
        for stream in list(self._calls):
            self._end_call(stream, outcome)
