"""The request of a quiet caller goes before the work of busy ones.

Turns bound what a caller does in one iteration of the event loop. But a read needs three iterations and a create six,
and each would have a turn of every busy caller's requests, lists and answers. So these pause for a few iterations.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextvars import ContextVar

# Enough for a create with its commit. Without other work they take microseconds.
_ITERATIONS = 8
# Further quiet callers prolong a pause up to this time. Then busy callers have `_ITERATIONS` without one.
_PAUSE_MAX_S = 0.04
# There are no pauses unless a busy caller has had work within this time.
_CONTENDED_S = 0.1

MUST_PAUSE: ContextVar[Callable[[], bool] | None] = ContextVar("must_pause", default=None)
"""Tells whether the caller of this task's request is a busy one that `Precedence.holds`."""


async def give_way() -> None:
    """Wait while quiet callers go before this task's request. Long work calls it between its pieces."""
    must_pause = MUST_PAUSE.get()
    while must_pause is not None and must_pause():  # noqa: ASYNC110 - a pause is counted in iterations
        await asyncio.sleep(0)


class Precedence:
    """The pauses of one process."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._busy, self._contended_until = "", 0.0  # the last busy caller that had work
        self._first: set[str] = set()  # for whom the others pause now, or next
        self._ends_at: float | None = None  # of the pause under way, at the latest
        self._left = 0  # iterations of the pause, or of the time without one that follows

    def arrived(self, quiet: str) -> None:
        """A request of this quiet caller has come."""
        if quiet == self._busy or self._clock() >= self._contended_until:
            return
        self._first.add(quiet)
        if not self._left:
            self._ends_at = self._clock() + _PAUSE_MAX_S
            asyncio.get_running_loop().call_soon(self._count)
        if self._ends_at is not None:
            self._left = _ITERATIONS

    def holds(self, busy: str) -> bool:
        """Whether work of this busy caller must wait for a later iteration."""
        self._busy, self._contended_until = busy, self._clock() + _CONTENDED_S
        return self._ends_at is not None and busy not in self._first

    def _count(self) -> None:
        self._left -= 1
        if self._ends_at is not None and (not self._left or self._clock() >= self._ends_at):
            self._first.clear()
            self._ends_at, self._left = None, _ITERATIONS if self._left else 1
        elif not self._left and self._first:
            self._ends_at = self._clock() + _PAUSE_MAX_S
            self._left = _ITERATIONS
        if self._left:
            asyncio.get_running_loop().call_soon(self._count)
