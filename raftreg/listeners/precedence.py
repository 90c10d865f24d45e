"""Gives a caller with few requests (quiet) priority over callers with many requests in progress (busy).

The scheduler limits a caller's work in one loop iteration. But a read needs three iterations and a create six, and each
iteration would also include work of every busy caller. So busy callers pause for a few iterations.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

# Loop iterations of a pause: enough for a create with its commit. Without other work they take microseconds.
_ITERATIONS = 8
# Further quiet callers prolong a pause up to this time. Then busy callers get as long, or `_ITERATIONS`, without one.
_PAUSE_MAX_S = 0.04
# There are no pauses unless a busy caller has had work within this time.
_CONTENDED_S = 0.1


class Precedence:
    """Decides when callers with many requests (busy) pause, so that a caller with few (quiet) is served quickly."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._busy = ""  # the last busy caller that had work
        self._contended_until = 0.0
        self._first: set[str] = set()  # the quiet callers that the current or next pause is for
        self._ends_at: float | None = None  # the latest end of the current pause; None outside a pause
        self._next_at = 0.0  # the latest end of the unpaused time that follows a pause
        self._left = 0  # iterations left in the pause, or in the unpaused time that follows it

    def arrived(self, quiet: str) -> None:
        """Start or extend a pause of the busy callers, because a request of the caller `quiet` has arrived.

        Does nothing unless another, busy caller has had work recently. Right after a pause, the next one is deferred.
        """
        if quiet == self._busy or self._clock() >= self._contended_until:
            return
        self._first.add(quiet)
        if not self._left:
            self._ends_at = self._clock() + _PAUSE_MAX_S
            asyncio.get_running_loop().call_soon(self._count)
        if self._ends_at is not None:
            self._left = _ITERATIONS

    def holds(self, busy: str) -> bool:
        """Record that the caller `busy` has work, and return whether that must wait for a later loop iteration."""
        self._busy = busy
        self._contended_until = self._clock() + _CONTENDED_S
        return self._ends_at is not None and busy not in self._first

    def _count(self) -> None:
        now = self._clock()
        self._left = 0 if self._ends_at is None and now >= self._next_at else self._left - 1
        if self._ends_at is not None and (not self._left or now >= self._ends_at):
            self._first.clear()
            self._ends_at = None
            self._next_at = now + _PAUSE_MAX_S
            self._left = _ITERATIONS if self._left else 1
        elif not self._left and self._first:
            self._ends_at = now + _PAUSE_MAX_S
            self._left = _ITERATIONS
        if self._left:
            asyncio.get_running_loop().call_soon(self._count)
