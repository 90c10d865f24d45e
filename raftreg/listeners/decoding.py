"""Large bodies of one caller are decoded one after the other, with pauses.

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

Decoded = TypeVar("Decoded")

# Smaller bodies take less time than the rest of a request.
_SMALL_BYTES = 16 * 1024
# How much longer than a body took others have the event loop before the next one of the same caller.
_PAUSE = 4
# Of all callers, in one iteration of the event loop. After an outage, every zone sends its batches at the same moment.
BODIES_AT_ONCE = 4


def arrived(request: web.Request) -> bytes | None:
    """The body, if it is small and all of it is there, as most are. `request.read` returns it again."""
    content = request.content
    is_here = content.is_eof() and content.total_bytes <= min(_SMALL_BYTES, request.client_max_size)
    if request._read_bytes is None and is_here:
        request._read_bytes = content.read_nowait()
    return request._read_bytes


class Decoding:
    """The large bodies of all callers."""

    def __init__(self) -> None:
        self._places: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._turns = Turns(BODIES_AT_ONCE)

    async def decoded(self, caller: str, body: bytes, decode: Callable[[bytes], Decoded]) -> Decoded:
        """Decode a body when it is the caller's turn. Raises what `decode` raises."""
        if len(body) <= _SMALL_BYTES:
            return decode(body)
        place = self._places.setdefault(caller, asyncio.Lock())
        await place.acquire()
        try:
            await self._turns.begin("all callers")
        except asyncio.CancelledError:
            place.release()
            raise
        began = time.thread_time()
        try:
            return decode(body)
        finally:
            asyncio.get_running_loop().call_later(_PAUSE * (time.thread_time() - began), place.release)
