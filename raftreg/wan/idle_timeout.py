"""A timeout that counts only the time without progress."""

import asyncio
import math
from collections.abc import Callable
from types import TracebackType
from typing import Self

_POLLS_PER_LIMIT = 4
_POLL_MAX_S = 1.0
# A retry would repeat what has been transferred. So work may pause for this part of the time that it has made progress,
# up to the maximum: by then TCP retransmits so rarely that a new connection is quicker.
_EARNED_PART = 0.5
_EARNED_MAX_S = 30.0
# Event loops round their timers.
_RESOLUTION_S = 0.001
_LATE_MIN_S = 0.02
_NOT_POLLED = object()


class IdleTimeout:
    """A timeout like `asyncio.timeout` that expires when `progress()` has not changed for `limit_s()` seconds. Work
    that has made progress for a long time may pause for longer, since a retry would repeat it.

    Both functions are polled, so the limit may change meanwhile. The first poll only takes the initial value of
    `progress()`: a block that ends quickly never calls it. The block ends after `total_s` in any case.
    """

    def __init__(
        self,
        limit_s: Callable[[], float],
        progress: Callable[[], object] = lambda: None,
        *,
        total_s: float = math.inf,
        poll_max_s: Callable[[], float] = lambda: _POLL_MAX_S,
    ) -> None:
        self._limit_s = limit_s
        self._progress = progress
        self._poll_max_s = poll_max_s
        self._loop = asyncio.get_running_loop()
        self._timeout = asyncio.timeout(None)
        self._ends_at = self._loop.time() + total_s
        self._timer: asyncio.TimerHandle | None = None
        self.restart()

    async def __aenter__(self) -> Self:
        await self._timeout.__aenter__()
        self._schedule()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._timer is not None:
            self._timer.cancel()
        await self._timeout.__aexit__(kind, error, trace)

    @property
    def is_over(self) -> bool:
        """Whether `total_s` has passed."""
        return self._ends_at - self._loop.time() < _RESOLUTION_S

    def restart(self) -> None:
        """Count the idle time from now on."""
        self._began_at = self._loop.time()
        self._moved_at = self._began_at
        self._seen = _NOT_POLLED

    def expire(self) -> None:
        """End the block now, with TimeoutError."""
        if not self._timeout.expired():
            self._timeout.reschedule(0)

    def _poll(self, due_at: float) -> None:
        # While this process was too busy to poll, it read no responses either. That is no silence of the other end.
        late_s = self._loop.time() - max(due_at, self._moved_at)
        if late_s > _LATE_MIN_S:
            self._began_at += late_s
            self._moved_at += late_s
        progress = self._progress()
        if self._seen is not _NOT_POLLED and progress != self._seen:
            self._moved_at = self._loop.time()
        self._seen = progress
        self._schedule()

    def _schedule(self) -> None:
        earned_s = min(_EARNED_PART * (self._moved_at - self._began_at), _EARNED_MAX_S)
        limit_s = max(self._limit_s(), earned_s)
        left_s = min(self._moved_at + limit_s, self._ends_at) - self._loop.time()
        if left_s < _RESOLUTION_S:
            self.expire()
        else:
            delay_s = min(left_s, limit_s / _POLLS_PER_LIMIT, self._poll_max_s())
            self._timer = self._loop.call_later(delay_s, self._poll, self._loop.time() + delay_s)
