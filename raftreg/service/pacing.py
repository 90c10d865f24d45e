"""Waiting and pacing for background work: the one way to wait for an event with a timeout, and to throttle work."""

import asyncio
import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Pace:
    """A throttle for work that is done in pieces, with a rest after each piece.

    The work takes at most `busy_share` of the time, as far as a rest of `rest_max_s` allows. No rest is shorter than
    `rest_min_s`.
    """

    busy_share: float = 1.0
    rest_min_s: float = 0.0
    rest_max_s: float = math.inf

    def rest_s(self, busy_s: float) -> float:
        """Return how long to rest after a piece of work that took `busy_s`."""
        return min(max(busy_s * (1 / self.busy_share - 1), self.rest_min_s), self.rest_max_s)

    async def rest(self, busy_s: float) -> None:
        """Sleep after a piece of work that took `busy_s`. It always lets other tasks run."""
        await asyncio.sleep(self.rest_s(busy_s))


UNPACED = Pace()


async def is_set_within(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait until `event` is set, but at most `timeout_s`, and return whether it is set. None waits without a limit."""
    try:
        async with asyncio.timeout(timeout_s):
            await event.wait()
    except TimeoutError:
        return event.is_set()
    return True
