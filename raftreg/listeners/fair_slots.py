"""A concurrency limit that shares its slots fairly between callers."""

import asyncio
from collections import OrderedDict

from raftreg.listeners.shares import Shares


class FairSlots:
    """A semaphore with `places` slots, which callers share fairly.

    A caller may take a slot while more are free than it holds. So a single caller gets half of them, and its long
    requests leave the rest to other callers. Free slots go to the waiting callers round-robin, and within a caller in
    order of arrival. The user of this class bounds the number of waiters, or the time that they wait.
    """

    def __init__(self, places: int) -> None:
        self.running = self.waiting = 0
        self._slots = Shares(places)
        # The waiters of each caller. The caller that is served next comes first.
        self._waiters: dict[str, OrderedDict[asyncio.Future[None], None]] = {}

    def take_if_free(self, caller: str) -> bool:
        """Take a slot if the caller can have one without waiting, and return whether it did.

        This never overtakes a waiter: if a slot is free for the caller, none of its requests is waiting.
        """
        is_taken = self._slots.take_if_free(caller)
        if is_taken:
            self.running += 1
        return is_taken

    async def take(self, caller: str) -> None:
        """Wait for a slot and take it. The caller must release it with `release`."""
        if self.take_if_free(caller):
            return None
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(caller, OrderedDict())[granted] = None
        self.waiting += 1
        try:
            return await granted
        except asyncio.CancelledError:
            if granted.cancelled():
                self._leave(caller, granted)
            else:
                self.release(caller)
            raise
        finally:
            self.waiting -= 1

    def take_beyond_limit(self, caller: str) -> None:
        """Take a slot at once, even if none is free, for work that is already running."""
        self._grant(caller)

    def release(self, caller: str) -> None:
        self._slots.release(caller)
        self.running -= 1
        while self._waiters:
            chosen = next(filter(self._slots.free_for, self._waiters), None)
            if chosen is None:
                break
            granted = next(iter(self._waiters[chosen]))
            if not granted.cancelled():
                self._grant(chosen)
                granted.set_result(None)
                self._waiters[chosen] = self._waiters.pop(chosen)
            self._leave(chosen, granted)

    def _grant(self, caller: str) -> None:
        self._slots.take(caller)
        self.running += 1

    def _leave(self, caller: str, granted: asyncio.Future[None]) -> None:
        if (waiters := self._waiters.get(caller)) is not None:
            waiters.pop(granted, None)
            if not waiters:
                del self._waiters[caller]
