"""An HTTP/1.1 connection that takes little CPU time, and reads every kind of response that the two programs send.

`ops.measure.connections.Http` is cheaper still, but knows only small, successful responses with a length.
"""

from __future__ import annotations

import asyncio
import functools
import re
import ssl
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster.ports import split
from raftreg.client import client_ssl_context

_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)")
_BUFFER_BYTES = 1 << 20


@dataclass(frozen=True)
class Request:
    """An encoded request to HOST:PORT. `tls` is the directory of the caller's certificate.

    A response without an end is read until it contains `last`.
    """

    address: str
    tls: Path | None
    data: bytes
    last: bytes = b""


@functools.cache
def _context(directory: Path) -> ssl.SSLContext:
    return client_ssl_context(*(directory / name for name in ("ca.pem", "cert.pem", "key.pem")))


class Exchange:
    """One client's connection. It is opened when needed, and closed when a request fails or is cancelled."""

    def __init__(self) -> None:
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._peer: tuple[str, Path | None] | None = None

    async def open(self, request: Request) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return a connection that suits the request. Raises OSError."""
        if self._streams is None or self._streams[0].at_eof() or self._peer != (request.address, request.tls):
            self.close()
            context = _context(request.tls) if request.tls else None
            self._streams = await asyncio.open_connection(*split(request.address), ssl=context, limit=_BUFFER_BYTES)
            self._peer = request.address, request.tls
        return self._streams

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].transport.abort()
        self._streams = None

    async def send(self, request: Request) -> tuple[int, bytes]:
        """Return the status and the body of the response. Raises OSError."""
        reader, writer = await self.open(request)
        is_reusable = False
        try:
            writer.write(request.data)
            status = 100
            while status < 200:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                status = int(head[9:12])
            body = b"" if request.data.startswith(b"HEAD ") else await _read_body(reader, head, request.last)
            is_reusable = not request.last and b"\r\nconnection: close" not in head
        except asyncio.IncompleteReadError:
            raise ConnectionError("the server closed the connection") from None
        finally:
            if not is_reusable:
                self.close()
        return status, body


async def _read_body(reader: asyncio.StreamReader, head: bytes, last: bytes) -> bytes:
    if length := _LENGTH.search(head):
        return await reader.readexactly(int(length[1]))
    chunks = []
    while b"\r\ntransfer-encoding: chunked" in head:
        size = int(await reader.readuntil(b"\r\n"), 16)
        chunks.append((await reader.readexactly(size + 2))[:-2])
        if not size or (last and last in chunks[-1]):
            break
    return b"".join(chunks)
