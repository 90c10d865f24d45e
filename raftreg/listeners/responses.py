"""Sends HTTP responses whose bodies are in memory, with limits on the memory and time that a slow client can take."""

from __future__ import annotations

import asyncio

from aiohttp import web

from raftreg.listeners.connections import Connections
from raftreg.listeners.pace import outgoing
from raftreg.listeners.precedence import give_way
from raftreg.listeners.request_log import note_incomplete
from raftreg.listeners.shares import Shares
from raftreg.service.aiohttp_internals import SHORT_BYTES, idle_transport
from raftreg.service.listener_limits import ListenerLimits

# Size of one write. The kernel would accept megabytes in one call, and other requests would wait meanwhile.
_PIECE_BYTES = 1 << 17
# A response is in memory twice: as its body, and in the buffer of its connection.
_COPIES = 2


class LongResponse(web.StreamResponse):
    """A response whose large body is a list of pieces, because allocating megabytes at once takes milliseconds."""

    def __init__(self, pieces: list[bytes], content_type: str) -> None:
        super().__init__()
        self.content_type = content_type
        self.content_length = sum(map(len, pieces))
        self.pieces = pieces


class ResponseSender:
    """Sends the responses of a process, and accounts for their memory per caller until the clients have read them."""

    def __init__(self, connections: Connections, limits: ListenerLimits) -> None:
        self.connections = connections
        self._limits = limits
        self._bytes = Shares(limits.answers_max_bytes)

    def fits_budget(self, request: web.Request, response: web.StreamResponse) -> bool:
        """Return whether the response fits into its caller's memory budget. A response that has started always fits."""
        owner = self.connections.owner(request.protocol)
        return response.prepared or self._bytes.free_for(owner, _COPIES * (response.content_length or 0))

    async def send(self, request: web.Request, response: web.StreamResponse) -> None:
        """Send a response, unless its handler has already started it. Disconnect a client that reads too slowly."""
        if response.prepared:
            return
        size = response.content_length or 0
        limits = self._limits
        try:
            is_in_memory = isinstance(response, web.Response) and isinstance(response.body, bytes | None)
            if is_in_memory and size <= SHORT_BYTES and idle_transport(request) is not None:
                await response.prepare(request)
                await response.write_eof()
                return
            with self._bytes.taken(self.connections.owner(request.protocol), _COPIES * size):
                async with outgoing(request.transport, limits.answer_idle_max_s, limits.transfer_bytes_per_s_min):
                    await response.prepare(request)
                    if request.method != "HEAD":
                        await _write_in_pieces(response)
                    await response.write_eof()
        except TimeoutError:
            note_incomplete(
                request, f"the client reads a response of {size} bytes too slowly: its connection is closed"
            )
            self.connections.cut(request.protocol, "slow_reader")
        except ConnectionError:  # aiohttp notices it by itself
            note_incomplete(request, "the client closed the connection before it received the response")


async def _write_in_pieces(response: web.StreamResponse) -> None:
    """Write a long body in pieces, and let other requests run between them. `write_eof` sends any remainder."""
    if isinstance(response, LongResponse):
        pieces = response.pieces
        response.pieces = []  # aiohttp keeps the response until the next request
        for piece in pieces:
            await response.write(piece)
            await asyncio.sleep(0)
            await give_way()
    if not isinstance(response, web.Response) or not isinstance(response.body, bytes):
        return
    body = response.body
    offset = 0
    while len(body) - offset > _PIECE_BYTES:
        await response.write(body[offset : offset + _PIECE_BYTES])
        await asyncio.sleep(0)
        await give_way()
        offset += _PIECE_BYTES
    if offset:
        response.body = body[offset:]
