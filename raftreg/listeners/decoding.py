"""Throttles the decoding of large request bodies: a caller's bodies are decoded one at a time, with pauses.

Decoding holds up all other requests of the process: a megabyte of empty JSON lists takes 30 ms, and the work on what
was decoded can take as long again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar
from weakref import WeakValueDictionary

from aiohttp import web

from raftreg.listeners.turns import Turns
from raftreg.service.pacing import Pace

Decoded = TypeVar("Decoded")

# Smaller bodies take less time than the rest of a request.
_SMALL_BYTES = 16 * 1024
# Limits the time that is spent on decoding the large bodies of one caller.
_CALLER_PACE = Pace(busy_share=0.2)
# Large bodies decoded per loop iteration, over all callers. After an outage, all zones send their batches at once.
BODIES_AT_ONCE = 4


def has_small_body_arrived(request: web.Request) -> bool:
    """Return whether the request's body is small and complete, so that `request.read` needs no timeout."""
    content = request.content
    return content.is_eof() and content.total_bytes <= min(_SMALL_BYTES, request.client_max_size)


class Decoding:
    """Schedules the decoding of large request bodies, so that no caller monopolizes the event loop."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._turns = Turns(BODIES_AT_ONCE)

    async def decode(self, caller: str, body: bytes, decode: Callable[[bytes], Decoded]) -> Decoded:
        """Return `decode(body)`, after a wait if large bodies must be throttled. Errors of `decode` propagate."""
        if len(body) <= _SMALL_BYTES:
            return decode(body)
        lock = self._locks.setdefault(caller, asyncio.Lock())
        await lock.acquire()
        try:
            await self._turns.begin("all callers")
        except asyncio.CancelledError:
            lock.release()
            raise
        began = time.thread_time()
        try:
            return decode(body)
        finally:
            asyncio.get_running_loop().call_later(_CALLER_PACE.rest_s(time.thread_time() - began), lock.release)
