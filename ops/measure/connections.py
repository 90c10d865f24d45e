"""Client connections that cost little processor time: HTTP/1.1, and unary gRPC calls over HTTP/2.

The load shares the processors with the servers. A general client such as aiohttp or grpcio needs more time for a
request than these servers do, so it would be measured instead of them. A connection carries one request at a time.
"""

from __future__ import annotations

import asyncio
import ssl
import struct
from collections.abc import Callable, Mapping
from typing import TypeVar, cast

from chaos.cluster.ports import split

# Listeners limit the handshakes that are in progress.
_CONNECT_AT_ONCE = 16
_SHOWN_BYTES_MAX = 300


class WrongAnswer(Exception):
    """A server refused a request, or its answer is not the expected one. The connection can still be used."""


def expect(holds: bool, what: str, answer: bytes) -> None:
    """Raise WrongAnswer unless the answer is `what` was expected."""
    if not holds:
        raise WrongAnswer(f"expected {what}, got {answer[:_SHOWN_BYTES_MAX]!r}")


class Connection(asyncio.Protocol):
    """What both protocols share. Requests raise WrongAnswer, or ConnectionError once the connection is lost."""

    _transport: asyncio.Transport
    _answer: asyncio.Future[bytes]

    def __init__(self) -> None:
        self._buffer = b""
        self._loop = asyncio.get_running_loop()
        self._answer = self._loop.create_future()
        self._answer.cancel()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._end(ConnectionError(f"the server closed the connection: {error or 'no reason given'}"))

    def close(self) -> None:
        self._transport.abort()

    def _begin(self) -> asyncio.Future[bytes]:
        if self._transport.is_closing():
            raise ConnectionError("the server has closed the connection")
        self._answer = self._loop.create_future()
        return self._answer

    def _end(self, outcome: bytes | Exception) -> None:
        if self._answer.done():
            return
        if isinstance(outcome, bytes):
            self._answer.set_result(outcome)
        else:
            self._answer.set_exception(outcome)


C = TypeVar("C", bound=Connection)


async def connect(protocol: Callable[[], C], address: str, context: ssl.SSLContext | None, count: int) -> list[C]:
    """Open `count` connections to HOST:PORT, with TLS if there is a context."""
    host, port = split(address)
    gate = asyncio.Semaphore(_CONNECT_AT_ONCE)

    async def one() -> C:
        async with gate:
            return (await asyncio.get_running_loop().create_connection(protocol, host, port, ssl=context))[1]

    return await asyncio.gather(*(one() for _ in range(count)))


# -- HTTP/1.1 -----------------------------------------------------------------------------------------------------


def http_request(method: str, path: str, headers: Mapping[str, str], body: bytes = b"") -> bytes:
    """The bytes of a request."""
    lines = {"Host": "localhost", **headers, **({"Content-Length": str(len(body))} if body else {})}
    head = "".join(f"{name}: {value}\r\n" for name, value in lines.items())
    return f"{method} {path} HTTP/1.1\r\n{head}\r\n".encode() + body


class Http(Connection):
    """A keep-alive connection. Answers must have a Content-Length."""

    def ask(self, request: bytes) -> asyncio.Future[bytes]:
        """Send a request; the result is the body of an answer with status 2xx."""
        answer = self._begin()
        self._transport.write(request)
        return answer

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
            self._end(body if head[9:10] == b"2" else WrongAnswer(f"{head[9:12].decode()} {body[:_SHOWN_BYTES_MAX]!r}"))


# -- gRPC (RFC 9113 for the frames, RFC 7541 for the headers) -----------------------------------------------------

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GO_AWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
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
_AS_BEFORE = b"\xc1\xc0\xbf\xbe"
# More than a connection receives in a turn, so the server never waits for this client.
_RECEIVE_WINDOW_BYTES = 2**31 - 1 - _FIRST_WINDOW_BYTES


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload


def _indexed_from_now(method: str) -> bytes:
    """The headers of a call as literals that enter the server's table."""
    headers = {":path": method, ":authority": "localhost", "content-type": "application/grpc", "te": "trailers"}
    return b"".join(b"\x40%c%s%c%s" % (len(n), n.encode(), len(v), v.encode()) for n, v in headers.items())


class Grpc(Connection):
    """Unary calls whose messages fit the first window of a stream (64 KiB).

    The server's headers are not decoded: a unary call has succeeded if it returns a message.
    """

    def __init__(self) -> None:
        super().__init__()
        self._stream, self._method, self._message = -1, "", b""
        self._window_bytes, self._unsent, self._unsent_bytes = _FIRST_WINDOW_BYTES, b"", 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        window = _frame(_WINDOW_UPDATE, 0, 0, _RECEIVE_WINDOW_BYTES.to_bytes(4))
        self._transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(_SETTINGS, 0, 0) + window)

    def call(self, method: str, message: bytes) -> asyncio.Future[bytes]:
        """Call /SERVICE/METHOD with an encoded message; the result is the encoded answer."""
        answer = self._begin()
        headers = _AS_BEFORE if method == self._method else _indexed_from_now(method)
        self._stream, self._method, self._message = self._stream + 2, method, b""
        data = _PREFIX.pack(0, len(message)) + message
        frames = [_frame(_HEADERS, _END_HEADERS, self._stream, _POST + headers)]
        for start in range(0, len(data), _FRAME_BYTES_MAX):
            end = start + _FRAME_BYTES_MAX
            frames.append(_frame(_DATA, _END_STREAM if end >= len(data) else 0, self._stream, data[start:end]))
        self._unsent, self._unsent_bytes = b"".join(frames), len(data)
        self._send()
        return answer

    def _send(self) -> None:
        if self._unsent and self._unsent_bytes <= self._window_bytes:
            self._transport.write(self._unsent)
            self._window_bytes -= self._unsent_bytes
            self._unsent = b""

    def data_received(self, data: bytes) -> None:
        data, start = self._buffer + data, 0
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
            self._message += payload
        elif kind == _HEADERS and flags & _END_STREAM:
            self._end(self._message[_PREFIX.size :] if self._message else WrongAnswer(f"{self._method} failed"))
        elif kind == _WINDOW_UPDATE and stream == 0:
            self._window_bytes += int.from_bytes(payload)
            self._send()
        elif kind in (_PING, _SETTINGS) and not flags & _ACK:
            self._transport.write(_frame(kind, _ACK, 0, payload if kind == _PING else b""))
        elif kind == _GO_AWAY or (kind == _RESET and stream == self._stream):
            self._end(ConnectionError(f"the server aborted {self._method}: {payload[:_SHOWN_BYTES_MAX]!r}"))
