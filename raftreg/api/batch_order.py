"""Puts the batches of a session back in order. Each has its own connection, so one may overtake another.

This only saves retries: apply refuses an operation that comes too early.
"""

import asyncio
from contextlib import suppress
from weakref import WeakValueDictionary

# On a lossy link, one connection can lag far behind the others.
WAIT_MAX_S = 30.0


class BatchOrder:
    """Knows only of requests that are under way."""

    def __init__(self) -> None:
        self._proposed: WeakValueDictionary[tuple[str, int], asyncio.Event] = WeakValueDictionary()

    def proposed(self, session: str, last: int) -> asyncio.Event:
        """To be set when the batch that ends with operation `last` is proposed. Keep it until that has its results."""
        return self._proposed.setdefault((session, last), asyncio.Event())

    async def wait_for(self, session: str, last: int, deadline_s: float) -> None:
        """Hold back a batch until the preceding batch, which ends with operation `last`, is proposed.

        The wait ends after WAIT_MAX_S or half of the caller's deadline, whichever is shorter.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(min(WAIT_MAX_S, deadline_s / 2)):
                await self.proposed(session, last).wait()
