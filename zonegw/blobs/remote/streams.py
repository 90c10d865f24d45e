"""Limits the parallel streams from a zone after its link has broken.

Each stream costs a handshake after an outage, and loses its last packets in the next one. On a thin link that is up for
seconds, many streams would carry little else. So after an outage one stream begins, and further ones follow as the
link carries data. A fast link has all its streams back within moments, and a link that never breaks has no limit.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from zonegw.blobs.remote.bandwidth import POLL_S
from zonegw.blobs.remote.responses import Interrupted
from zonegw.errors import ZoneDown

# The image data that admit one more stream: about twenty times what an outage costs each stream.
BYTES_PER_STREAM = 512 << 10
# The time that admits one more stream, so that no transfer waits long for one that has paused.
SECONDS_PER_STREAM = 20.0


class Streams:
    """Decides how many transfers may read from one other zone at once."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._broken_at = -math.inf
        self._bytes_since_break = 0
        self._last_outage: ZoneDown | None = None
        # By transfer, its open streams. They count as one, because a transfer may need one to continue another.
        self._open: Counter[object] = Counter()
        self._urgent: set[object] = set()

    async def in_turn(
        self, transfer: object, body: AsyncGenerator[bytes], is_urgent: Callable[[], bool]
    ) -> AsyncGenerator[bytes]:
        """Yield a transfer's data from another zone, but begin only when the link has room for a further stream.

        `body` must not have started. An urgent transfer waits only for other urgent ones. Raises the errors of `body`,
        and ZoneDown if another stream finds the zone unreachable during the wait.
        """
        async with aclosing(body):
            await self._wait_for_turn(transfer, is_urgent)
            self._open[transfer] += 1
            if is_urgent():
                self._urgent.add(transfer)
            try:
                async for piece in body:
                    self._bytes_since_break += len(piece)
                    yield piece
            except (ZoneDown, Interrupted) as error:
                self._note_break(error)
                raise
            finally:
                self._open[transfer] -= 1
                if not self._open[transfer]:
                    del self._open[transfer]
                    self._urgent.discard(transfer)

    async def _wait_for_turn(self, transfer: object, is_urgent: Callable[[], bool]) -> None:
        known_outage = self._last_outage
        while transfer not in self._open and len(self._urgent if is_urgent() else self._open) > self._further_streams():
            await asyncio.sleep(POLL_S)
            outage = self._last_outage
            if outage is not None and outage is not known_outage:
                raise type(outage)(outage.message, cause=outage.cause)

    def _further_streams(self) -> float:
        """Return how many streams may be open beside the first."""
        return self._bytes_since_break / BYTES_PER_STREAM + (self._clock() - self._broken_at) / SECONDS_PER_STREAM

    def _note_break(self, error: ZoneDown | Interrupted) -> None:
        self._broken_at = self._clock()
        self._bytes_since_break = 0
        if isinstance(error, ZoneDown):
            self._last_outage = type(error)(error.message, cause=error.cause)  # without the traceback and its data
