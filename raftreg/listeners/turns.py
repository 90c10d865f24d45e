"""Limits the work that each caller starts per loop iteration, so that one caller's flood doesn't delay the others."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable

# A long iteration earns one extra short task (at most a millisecond) per this interval.
_SPARE_EVERY_S = 0.01
# After each run of this many turns without another caller, a caller may start `at_once` more tasks per iteration.
_RUN_TURNS = 64


def spare_turns(since: float) -> int:
    """Return how many tasks a queue may start beyond its limit, because it has waited since the monotonic time `since`.

    A loop iteration with a slow commit takes hundreds of milliseconds. With a fixed number of tasks per iteration,
    clients would time out and queue again, and no new client would get in. For each queue, the extra tasks take at most
    a tenth of the time waited.
    """
    return max(0, int((time.monotonic() - since) / _SPARE_EVERY_S))


class Turns:
    """A fair scheduler that lets each caller start `at_once` tasks per loop iteration, and queues the rest in order.

    A *turn* is the permission to start one task. With `every_s`, the limit applies per interval instead of per
    iteration. If the tasks are `short` (a millisecond at most), the callers also share the `spare_turns`.

    Queueing costs more than a short read, so the limit of a lone caller grows up to `alone_max`, until another caller
    takes a turn. A caller starts nothing while `holds(caller)` is true.

    All callers together start about `overall_max` tasks per iteration. Those that are passed over go first in the next.
    """

    def __init__(
        self,
        at_once: int,
        every_s: float = 0.0,
        *,
        short: bool = False,
        alone_max: int = 0,
        holds: Callable[[str], bool] | None = None,
        overall_max: float = math.inf,
    ) -> None:
        self._at_once = at_once
        self._every_s = every_s
        self._short = short
        self._alone_max = max(at_once, alone_max)
        self._holds = holds
        self._overall_max = overall_max
        self._overall = 0  # the tasks that all callers have started in this iteration
        self._passed_over: deque[tuple[str, float]] = deque()  # the arguments of postponed calls of `_release`
        self._last_caller = ""  # the caller that had the last turn
        self._streak = 0  # the number of its consecutive turns
        self._begun: dict[str, int] = {}
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}

    @property
    def is_holding(self) -> bool:
        """Whether any caller has a task queued."""
        return any(self._waiting.values())

    async def begin(self, caller: str) -> None:
        """Wait until the caller may start another task. If nothing holds it back, this does not yield to the loop."""
        if (turn := self.queue(caller)) is not None:
            await turn

    def queue(self, caller: str) -> asyncio.Future[None] | None:
        """Request permission to start a task. Return None if the caller may start now, or else a future to await.

        A future that is cancelled or fails while it is queued is skipped.
        """
        begun = self._begun.get(caller)
        if begun is None:
            self._schedule_release(caller)
            begun = self._begun[caller] = 0
        is_free = (begun < self._at_once or begun < self._allowed(caller)) and not self._waiting.get(caller)
        if is_free and self._overall < self._overall_max and not (self._holds and self._holds(caller)):
            self._count(1)
            self._begun[caller] = begun + 1
            self._streak = self._streak + 1 if caller == self._last_caller else 1
            self._last_caller = caller
            return None
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(caller, deque()).append(turn)
        return turn

    def _allowed(self, caller: str) -> int:
        runs = self._streak // _RUN_TURNS if caller == self._last_caller else 0
        return min(self._alone_max, self._at_once * (1 + runs))

    def _release(self, caller: str, since: float) -> None:
        """Release the caller's next queued tasks, at the start of a new loop iteration or `every_s` interval."""
        waiting = self._waiting.get(caller)
        if not waiting:
            self._waiting.pop(caller, None)
            del self._begun[caller]
            return
        if self._holds and self._holds(caller):
            asyncio.get_running_loop().call_soon(self._release, caller, since)
            return
        if self._overall >= self._overall_max:
            self._passed_over.append((caller, since))
            return
        begun = 0
        spare = spare_turns(since + self._every_s) // len(self._begun) if self._short else 0
        allowed = self._allowed(caller) + spare
        while waiting and begun < allowed:
            turn = waiting.popleft()
            if not turn.done():  # its client has not gone
                turn.set_result(None)
                begun += 1
        self._count(begun)
        self._begun[caller] = begun
        self._streak = self._streak + begun if caller == self._last_caller else begun
        self._last_caller = caller
        self._schedule_release(caller)

    def _count(self, begun: int) -> None:
        """Count started tasks towards `overall_max`, until the next loop iteration."""
        if begun and self._overall_max < math.inf:
            if not self._overall:
                asyncio.get_running_loop().call_soon(self._begin_iteration)
            self._overall += begun

    def _begin_iteration(self) -> None:
        self._overall = 0
        while self._passed_over and self._overall < self._overall_max:
            self._release(*self._passed_over.popleft())

    def _schedule_release(self, caller: str) -> None:
        loop = asyncio.get_running_loop()
        if self._every_s:
            loop.call_later(self._every_s, self._release, caller, time.monotonic())
        else:
            loop.call_soon(self._release, caller, time.monotonic())
