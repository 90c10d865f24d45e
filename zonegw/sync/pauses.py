"""Decides when the feed consumer and the drainer yield to the event loop.

They work in steps of about a millisecond. With one step per loop iteration, a gateway whose iterations take 0.1 s would
fall behind for as long as it is busy. So after a pause they keep running for a fraction of the pause's duration.
"""

from collections.abc import Callable

from zonegw.database.store import Store

# The run time after a pause, as a fraction of the pause. Each task then has up to a third of the time.
_RUN_FRACTION = 0.5
# A pause may also have waited for a slow disk, which is no reason to hold up reads.
RUN_MAX_S = 0.05


class Pauses:
    """A pacer that lets long work yield to the event loop without being starved. Call `pause` between two steps."""

    def __init__(self, store: Store, clock: Callable[[], float]) -> None:
        self._store = store
        self._clock = clock
        self._due = float("-inf")

    async def pause(self) -> None:
        if (began := self._clock()) >= self._due:
            await self._store.pause()
            now = self._clock()
            self._due = now + min(RUN_MAX_S, _RUN_FRACTION * (now - began))
