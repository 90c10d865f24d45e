"""Decodes request bodies so that large ones count as long work, and wait for their caller's share of CPU time.

Decoding holds up all other requests of the process: a megabyte of empty JSON lists takes 30 ms, and the work on what
was decoded can take as long again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from aiohttp import web

from raftreg.listeners import time_slices

Decoded = TypeVar("Decoded")

# Smaller bodies take less time than the rest of a request.
_SMALL_BYTES = 16 * 1024


def has_small_body_arrived(request: web.Request) -> bool:
    """Return whether the request's body is small and complete, so that `request.read` needs no timeout."""
    content = request.content
    return content.is_eof() and content.total_bytes <= min(_SMALL_BYTES, request.client_max_size)


async def decode_in_turn(body: bytes, decode: Callable[[bytes], Decoded]) -> Decoded:
    """Return `decode(body)` once the request has a turn. Raises ConnectionResetError if the client doesn't wait."""
    wait = time_slices.give_way if len(body) > _SMALL_BYTES else time_slices.take_turn
    await wait(may_drop=True)
    return decode(body)
