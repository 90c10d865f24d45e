"""Sends HTTP responses whose bodies are in memory, within one memory budget for the whole process.

A handler that builds a large response calls `reserve(size)` first, and waits there if the memory is in use. Half of the
budget is for these reservations. The rest is for responses whose size was not foreseen, so lists can't displace them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.listeners.connections import Connections
from raftreg.listeners.fair_slots import FairSlots
from raftreg.listeners.pace import outgoing
from raftreg.listeners.request_log import note_incomplete
from raftreg.listeners.scheduler import Work
from raftreg.listeners.shares import Shares
from raftreg.service.aiohttp_internals import SHORT_BYTES, idle_transport
from raftreg.service.listener_limits import ListenerLimits

# Size of one write. The kernel would accept megabytes in one call, and other requests would wait meanwhile.
_PIECE_BYTES = 1 << 17
# A response is in memory twice: as its body, and in the buffer of its connection.
_COPIES = 2
# While it is built, its rows are in memory too.
_BUILDING_COPIES = 3
# How long a client may stop reading a response while other requests wait for its memory.
_STALL_MAX_S = 10.0
UNRESERVED_BYTES = 64 * 1024
"""A response of up to this size needs no reservation. The limit on connections bounds the sum of such responses."""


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
        self._pool_bytes = max(1, limits.answers_max_bytes // 2)
        self._reserved = FairSlots(self._pool_bytes)
        self._unforeseen = Shares(self._pool_bytes)

    async def reserve(self, work: Work, size: int) -> None:
        """Wait for the memory to build a response of `size` bytes, and hold it until `release`."""
        # One response always fits into an unused budget.
        count = min(_BUILDING_COPIES * size, self._pool_bytes)
        if not self._reserved.take_if_free(work.caller, count):
            async with time_slices.bounded_wait(work):
                await self._reserved.take(work.caller, count)
            work.reserved = work.caller, count
            await time_slices.give_way()  # many may be woken at once, and their clients may have disconnected
        work.reserved = work.caller, count

    def release(self, caller: str, count: int) -> None:
        """Release the reservation of a request that has ended."""
        self._reserved.release(caller, count)

    def fits_budget(self, request: web.Request, response: web.StreamResponse) -> bool:
        """Return whether the response fits into its caller's memory budget, as it does if its memory was reserved."""
        work = time_slices.current()
        if response.prepared or (work is not None and work.reserved is not None):
            return True
        owner = self.connections.owner(request.protocol)
        return self._unforeseen.free_for(owner, _COPIES * (response.content_length or 0))

    @contextlib.asynccontextmanager
    async def _holding(self, request: web.Request, size: int) -> AsyncIterator[None]:
        """Account for a response of `size` bytes while the block sends it. A reservation is reduced to that.

        Raises TimeoutError if the client stalls while other requests wait for reservations.
        """
        work = time_slices.current()
        if work is None or work.reserved is None:
            with self._unforeseen.taken(self.connections.owner(request.protocol), _COPIES * size):
                yield
            return
        caller, reserved = work.reserved
        self._reserved.take_beyond_limit(caller, _COPIES * size)
        work.reserved = caller, _COPIES * size
        self._reserved.release(caller, reserved)
        bytes_per_s_min = self._limits.transfer_bytes_per_s_min
        async with outgoing(request.transport, _STALL_MAX_S, bytes_per_s_min, lambda: self._reserved.waiting):
            yield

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
            async with (
                self._holding(request, size),
                outgoing(request.transport, limits.answer_idle_max_s, limits.transfer_bytes_per_s_min),
            ):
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


SENDER = web.AppKey("response_sender", ResponseSender)


async def reserve(size: int) -> None:
    """Wait until the running request may build a response of up to `size` bytes. It holds the memory until it ends.

    Only the first reservation of a request counts. Stored data may change meanwhile. Raises as `give_way` does.
    """
    work = time_slices.current()
    if work is None or work.request is None or work.reserved is not None or size <= UNRESERVED_BYTES:
        return
    sender = work.request.config_dict[SENDER]
    if not work.is_long:  # a crowd waits in the scheduler, which knows whose clients give up
        await time_slices.give_way()
    await sender.reserve(work, size)


async def _write_in_pieces(response: web.StreamResponse) -> None:
    """Write a long body in pieces, and let other requests run between them. `write_eof` sends any remainder."""
    if isinstance(response, LongResponse):
        pieces = response.pieces
        response.pieces = []  # aiohttp keeps the response until the next request
        for piece in pieces:
            await response.write(piece)
            await asyncio.sleep(0)
            await time_slices.take_turn()
    if not isinstance(response, web.Response) or not isinstance(response.body, bytes):
        return
    body = response.body
    offset = 0
    while len(body) - offset > _PIECE_BYTES:
        await response.write(body[offset : offset + _PIECE_BYTES])
        await asyncio.sleep(0)
        await time_slices.take_turn()
        offset += _PIECE_BYTES
    if offset:
        response.body = body[offset:]
