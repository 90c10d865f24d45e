"""Streams of bytes to and from a data store."""

from __future__ import annotations

from collections.abc import AsyncIterator

from zonegw.errors import BadRequest
from zonegw.stores.interface import DataStore


async def pieces(data: bytes, size: int = 300_000) -> AsyncIterator[bytes]:
    for start in range(0, len(data), size):
        yield data[start : start + size]


async def broken(data: bytes) -> AsyncIterator[bytes]:
    """Yield the data, and then fail as an upload does whose client has disconnected."""
    async for piece in pieces(data):
        yield piece
    raise BadRequest("the client is gone")


async def read(store: DataStore, key: str, start: int, end: int) -> bytes:
    return b"".join([piece async for piece in store.read(key, start, end)])


async def evil() -> AsyncIterator[bytes]:
    """Yield the data with which a hostile zone tries to write to another zone's store."""
    yield b"EVIL"
