"""Forecasts when writes will be refused for lack of space, from the growth that this process saw in the last day."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from raftreg.service.workers import Worker

SAMPLE_PERIOD_S = 300.0
WINDOW_S = 86_400.0
"""The period over which growth is measured. It is a whole day, so that nightly backups and deletes cancel out."""
OBSERVED_MIN_S = 6 * 3600.0


class Full(NamedTuple):
    """A forecast of which resource will be full first, and in how many seconds.

    Both fields are None while nothing is filling up, or there are too few samples.
    """

    first: str | None = None
    in_s: int | None = None


def format_forecast(first: str, in_s: int) -> str:
    """Format a forecast as a phrase to follow the word "full", such as "in 3.0 days at the present growth (disk)"."""
    return f"in {in_s / 86_400:,.1f} days at the present growth ({first})" if in_s else f"now ({first})"


class FreeSpaceForecast:
    """Samples free space, and extrapolates when it will run out.

    `room` returns the free bytes of each resource, by name. The process must run its `worker`.
    """

    def __init__(self, room: Callable[[], Mapping[str, int]], clock: Callable[[], float] = time.monotonic) -> None:
        self._free_bytes = room
        self._clock = clock
        self._samples: deque[tuple[float, Mapping[str, int]]] = deque(maxlen=int(WINDOW_S / SAMPLE_PERIOD_S) + 1)

    def worker(self) -> Worker:
        """Return the worker that samples the free space every `SAMPLE_PERIOD_S`."""

        async def step() -> None:
            self.sample()

        return Worker(step, SAMPLE_PERIOD_S, waits_first=True)

    def sample(self) -> None:
        self._samples.append((self._clock(), self._free_bytes()))

    def full(self) -> Full:
        """Return which resource will be full first, and when, as of the last sample.

        A resource that was full then is read again, so that the forecast ends as soon as space is freed.
        """
        if not self._samples:
            return Full()
        began, before = self._samples[0]
        now, free = self._samples[-1]
        if any(left <= 0 for left in free.values()):
            free = self._free_bytes()
        seconds = {name: 0 for name, left in free.items() if left <= 0}
        if not seconds and now - began >= OBSERVED_MIN_S:
            taken = {name: before.get(name, left) - left for name, left in free.items()}
            seconds = {name: round(free[name] / size * (now - began)) for name, size in taken.items() if size > 0}
        if not seconds:
            return Full()
        first = min(seconds, key=lambda name: seconds[name])
        return Full(first, seconds[first])
