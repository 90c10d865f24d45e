"""Limits the total bandwidth of this gateway's fetches from other zones. Fetches that a client waits for have
priority.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable

# How often a fetch without a waiting client checks whether it may continue.
POLL_S = 0.05


class Unpacked(bytes):
    """Decompressed image data from another zone, which keep the compressed `frame` in which they arrived."""

    frame: bytes


def link_bytes(piece: bytes) -> int:
    """Return the size that a received piece had on the link: its compressed size, if it arrived compressed."""
    return len(piece.frame if isinstance(piece, Unpacked) else piece)


class Bandwidth:
    """A rate limiter for fetches from other zones, with priority for urgent ones. A `bytes_per_s` of 0 means no limit.

    Each piece delays the next by the time that its bytes take at that rate.
    """

    def __init__(
        self,
        bytes_per_s: int,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._rate = bytes_per_s
        self._clock = clock
        self._sleep = sleep
        self._free_at = clock()
        self._urgent = 0

    async def take(self, size: int, *, urgent: Callable[[], bool]) -> None:
        """Wait until the rate limit allows `size` more bytes.

        `urgent()` is polled, because a client may start to wait for a fetch that is already running.
        """
        if not self._rate:
            return None
        while not urgent():
            if not self._urgent and self._left_s() <= 0:
                return self._charge(size)
            await self._sleep(max(POLL_S, min(self._left_s(), 1)))
        self._urgent += 1
        try:
            while (left_s := self._left_s()) > 0:
                await self._sleep(left_s)
            return self._charge(size)
        finally:
            self._urgent -= 1

    def _left_s(self) -> float:
        return self._free_at - self._clock()

    def _charge(self, size: int) -> None:
        self._free_at = max(self._free_at, self._clock()) + size / self._rate
