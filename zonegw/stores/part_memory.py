"""Memory for the parts of uploads to S3, shared by all buckets.

An upload gets all that it can ever need before its first byte is read, so that no upload waits while it holds memory.
No caller can take all of it, however slowly it sends.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from raftreg.listeners.shares import Shares
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, DataUnavailable


class PartMemory:
    """At most `s3_memory_max_bytes`, or what one upload needs if that is more."""

    def __init__(self, limits: Limits) -> None:
        self._upload_max_bytes = limits.s3_part_bytes * (limits.s3_parts_at_once_max + 1)
        self._wait_s = limits.store_idle_max_s
        self._shares = Shares(max(limits.s3_memory_max_bytes, self._upload_max_bytes))
        self._freed = asyncio.Event()

    @asynccontextmanager
    async def reserved(
        self, caller: str, body: AsyncIterator[bytes], size: int | None
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Memory for an upload of the announced `size`, during the block. Yields the body, which can't outgrow it.
        Raises DataUnavailable if there is none in time."""
        wanted = self._upload_max_bytes
        if size is not None and size < wanted:
            wanted, body = size, _at_most(body, size)
        try:
            async with asyncio.timeout(self._wait_s):
                while wanted and not self._shares.free_for(caller, wanted):
                    await self._freed.wait()
        except TimeoutError:
            raise DataUnavailable("too many uploads to S3 at once (limits.s3_memory_max_bytes)") from None
        try:
            with self._shares.taken(caller, wanted):
                yield body
        finally:
            self._freed.set()
            self._freed = asyncio.Event()


async def _at_most(body: AsyncIterator[bytes], size: int) -> AsyncIterator[bytes]:
    left = size
    async for piece in body:
        left -= len(piece)
        if left < 0:
            raise BadRequest(f"Size mismatch: {size} bytes were announced, more came; nothing was kept of them")
        yield piece
