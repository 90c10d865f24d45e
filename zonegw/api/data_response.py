"""HTTP responses that send image data.

Without TLS, the thread that verifies a block of a file also sends it. Passing each block to the event loop would halve
the throughput. Whatever that thread can't send, for any reason, is left to the ordinary read.
"""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator
from contextlib import aclosing, closing, suppress

from aiohttp import web

from zonegw.api.file_response import create_range_response, read_pieces, send_pieces
from zonegw.blobs.data import Data
from zonegw.config.limits import Limits
from zonegw.errors import NotFound, Unavailable
from zonegw.stores.checksums import BLOCK_BYTES, NoChecksums


async def send_data(
    request: web.Request, data: Data, limits: Limits, headers: dict[str, str] | None = None
) -> web.StreamResponse:
    """Respond with the image data, or with the requested byte range of them."""
    headers = headers or {"Content-Type": "application/octet-stream"}
    response, start, end = create_range_response(request, data.size, headers)
    return await send_pieces(request, response, _unsent_pieces(request, data, start, end, limits), limits)


async def _unsent_pieces(
    request: web.Request, data: Data, start: int, end: int, limits: Limits
) -> AsyncGenerator[bytes]:
    """Send whole blocks of the range directly where that is possible, and yield the other bytes in their turn."""
    transport = request.transport
    blocks_end = end if end == data.size else end - end % BLOCK_BYTES
    has_blocks = start % BLOCK_BYTES == 0 and blocks_end - start > BLOCK_BYTES
    if data.send and has_blocks and transport and _is_plain(transport):
        with closing(_Socket(transport)) as socket, suppress(NoChecksums, NotFound, Unavailable):
            async with aclosing(data.send(socket.send, start, blocks_end)) as pieces:
                async for piece in pieces:
                    start += len(piece)
                    yield piece
                    socket.is_ready = not transport.is_closing() and not transport.get_write_buffer_size()
        start += socket.sent_bytes
    async with aclosing(read_pieces(data.read, start, end, limits)) as pieces:
        async for piece in pieces:
            yield piece


def _is_plain(transport: asyncio.Transport) -> bool:
    return not transport.is_closing() and transport.get_extra_info("sslcontext") is None


class _Socket:
    """Lets a disk's thread send a download's blocks to the client, without the event loop.

    It sends only while `is_ready`, which means that the transport has nothing buffered, so the bytes stay in order.
    After `close`, a thread that returns late from a hanging disk sends nothing, so `sent_bytes` is final.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._handle = os.dup(transport.get_extra_info("socket").fileno())
        self._lock = threading.Lock()
        self.is_ready = False
        self.sent_bytes = 0

    def send(self, block: bytes) -> int:
        """Send as much as the socket takes without waiting, and return the number of those bytes."""
        with self._lock:
            try:
                count = os.write(self._handle, block) if self.is_ready else 0
            except OSError:  # the transport waits while the socket is full, and reports any other error
                return 0
            self.sent_bytes += count
            return count

    def close(self) -> None:
        with self._lock:
            self.is_ready = False
            os.close(self._handle)
