"""Restores the order of a gateway's batches of writes. Each has its own connection, so one may overtake another.

This only saves retries: the state machine refuses an operation that comes too early.
"""

import asyncio
from weakref import WeakValueDictionary

from raftreg.service.pacing import is_set_within

# On a lossy link, one connection can lag far behind the others.
WAIT_MAX_S = 30.0


class BatchOrder:
    """Delays a gateway's batch of writes until the preceding batch of its session is proposed.

    It tracks only requests in progress.
    """

    def __init__(self) -> None:
        self._proposed: WeakValueDictionary[tuple[str, int], asyncio.Event] = WeakValueDictionary()

    def proposed(self, session: str, last: int) -> asyncio.Event:
        """Return the event that signals that the batch ending with operation `last` was proposed.

        The event is held weakly, so the proposing request must keep a reference until it has its results.
        """
        return self._proposed.setdefault((session, last), asyncio.Event())

    async def wait_for(self, session: str, last: int, deadline_s: float) -> None:
        """Hold back a batch until the preceding batch, which ends with operation `last`, is proposed.

        The wait ends after WAIT_MAX_S or half of the caller's deadline, whichever is shorter.
        """
        await is_set_within(self.proposed(session, last), min(WAIT_MAX_S, deadline_s / 2))
