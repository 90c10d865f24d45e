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
        # The waiters of each caller, with the slots that they want. The caller that is served next comes first.
        self._waiters: dict[str, OrderedDict[asyncio.Future[None], int]] = {}

    def take_if_free(self, caller: str, count: int = 1) -> bool:
        """Take `count` slots if the caller can have them without waiting, and return whether it did.

        This never overtakes a waiter of the same caller.
        """
        is_free = caller not in self._waiters and self._slots.free_for(caller, count)
        if is_free:
            self._grant(caller, count)
        return is_free

    async def take(self, caller: str, count: int = 1) -> None:
        """Wait for `count` slots and take them. The caller must release them with `release`."""
        if self.take_if_free(caller, count):
            return None
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(caller, OrderedDict())[granted] = count
        self.waiting += 1
        try:
            return await granted
        except asyncio.CancelledError:
            self._leave(caller, granted)
            self.release(caller, 0 if granted.cancelled() else count)
            raise
        finally:
            self.waiting -= 1

    def take_beyond_limit(self, caller: str, count: int = 1) -> None:
        """Take `count` slots at once, even if none is free, for work that is already running."""
        self._grant(caller, count)

    def release(self, caller: str, count: int = 1) -> None:
        self._slots.release(caller, count)
        self.running -= count
        while self._waiters:
            chosen = next(filter(self._is_free_for_first_waiter, self._waiters), None)
            if chosen is None:
                break
            granted, wanted = next(iter(self._waiters[chosen].items()))
            if not granted.cancelled():
                self._grant(chosen, wanted)
                granted.set_result(None)
                self._waiters[chosen] = self._waiters.pop(chosen)
            self._leave(chosen, granted)

    def _is_free_for_first_waiter(self, caller: str) -> bool:
        return self._slots.free_for(caller, next(iter(self._waiters[caller].values())))

    def _grant(self, caller: str, count: int) -> None:
        self._slots.take(caller, count)
        self.running += count

    def _leave(self, caller: str, granted: asyncio.Future[None]) -> None:
        if (waiters := self._waiters.get(caller)) is not None:
            waiters.pop(granted, None)
            if not waiters:
                del self._waiters[caller]
