"""Work that arrives together begins in turns, so that a flood from one caller holds nobody else up."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable

# Of an iteration that took long, each such time allows one more piece of work of at most a millisecond.
_SPARE_EVERY_S = 0.01
# After each such run of turns without another caller's, a caller may begin `at_once` more in an iteration.
_RUN_TURNS = 64


def spare_turns(since: float) -> int:
    """How many more short pieces of work may begin because none could since this `time.monotonic()`.

    An iteration with a slow commit takes hundreds of milliseconds. With a fixed number in each, clients would give up
    before their turn and queue again, and nobody new would get in. For each queue that asks, they take a tenth of
    that time at most.
    """
    return max(0, int((time.monotonic() - since) / _SPARE_EVERY_S))


class Turns:
    """In each iteration of the event loop, every caller may begin `at_once` pieces of work. The rest waits in order.

    With `every_s` it may begin so many in that time instead. If the pieces are `short`, a millisecond at most, the
    callers also share the `spare_turns`.

    Waiting costs more than a short read. So while a caller stays alone, its number grows up to `alone_max`. The first
    turn of another caller ends that. A caller begins nothing while `holds(caller)`.
    """

    def __init__(
        self,
        at_once: int,
        every_s: float = 0.0,
        *,
        short: bool = False,
        alone_max: int = 0,
        holds: Callable[[str], bool] | None = None,
    ) -> None:
        self._at_once = at_once
        self._every_s = every_s
        self._short = short
        self._alone_max = max(at_once, alone_max)
        self._holds = holds
        self._last, self._run = "", 0  # who had the last turn, and how many in a row
        self._begun: dict[str, int] = {}
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}

    @property
    def is_holding(self) -> bool:
        """Whether any work waits for its turn."""
        return any(self._waiting.values())

    async def begin(self, caller: str) -> None:
        """Wait for a turn of this caller. The first ones need not wait."""
        if (turn := self.queue(caller)) is not None:
            await turn

    def queue(self, caller: str) -> asyncio.Future[None] | None:
        """A turn of this caller to wait for, or None: it has come. One that ends before is skipped."""
        begun = self._begun.get(caller)
        if begun is None:
            self._go_on(caller)
            begun = self._begun[caller] = 0
        is_free = (begun < self._at_once or begun < self._allowed(caller)) and not self._waiting.get(caller)
        if is_free and not (self._holds and self._holds(caller)):
            self._begun[caller] = begun + 1
            self._last, self._run = caller, self._run + 1 if caller == self._last else 1
            return None
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(caller, deque()).append(turn)
        return turn

    def _allowed(self, caller: str) -> int:
        runs = self._run // _RUN_TURNS if caller == self._last else 0
        return min(self._alone_max, self._at_once * (1 + runs))

    def _next(self, caller: str, since: float) -> None:
        """A new iteration, or the next `every_s`."""
        waiting = self._waiting.get(caller)
        if not waiting:
            self._waiting.pop(caller, None)
            del self._begun[caller]
            return
        if self._holds and self._holds(caller):
            asyncio.get_running_loop().call_soon(self._next, caller, since)
            return
        begun = 0
        spare = spare_turns(since + self._every_s) // len(self._begun) if self._short else 0
        allowed = self._allowed(caller) + spare
        while waiting and begun < allowed:
            turn = waiting.popleft()
            if not turn.done():  # its client has not gone
                turn.set_result(None)
                begun += 1
        self._begun[caller] = begun
        self._last, self._run = caller, self._run + begun if caller == self._last else begun
        self._go_on(caller)

    def _go_on(self, caller: str) -> None:
        loop = asyncio.get_running_loop()
        if self._every_s:
            loop.call_later(self._every_s, self._next, caller, time.monotonic())
        else:
            loop.call_soon(self._next, caller, time.monotonic())
