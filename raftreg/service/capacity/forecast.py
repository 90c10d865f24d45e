"""Forecasts when writes are refused for lack of room, from the growth in the last day while this process ran."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

WINDOW_S, SAMPLE_PERIOD_S = 86_400.0, 300.0
"""The window is a whole day, so that the backups of a night and the deletes of older ones cancel out."""
OBSERVED_MIN_S = 6 * 3600.0


class Full(NamedTuple):
    """What is full first, and in how many seconds. Both are None while nothing fills, or that is not known yet."""

    first: str | None = None
    in_s: int | None = None


def described(first: str, in_s: int) -> str:
    """A forecast for people, to follow the word "full"."""
    return f"in {in_s / 86_400:,.1f} days at the present growth ({first})" if in_s else f"now ({first})"


class RoomForecast:
    """`room` returns the bytes that are left, by the name of what can be full. `run` is a task of the process."""

    def __init__(self, room: Callable[[], Mapping[str, int]], clock: Callable[[], float] = time.monotonic) -> None:
        self._room = room
        self._clock = clock
        self._samples: deque[tuple[float, Mapping[str, int]]] = deque(maxlen=int(WINDOW_S / SAMPLE_PERIOD_S) + 1)

    async def run(self) -> None:
        """Never returns."""
        while True:
            await asyncio.sleep(SAMPLE_PERIOD_S)
            self.sample()

    def sample(self) -> None:
        self._samples.append((self._clock(), self._room()))

    def full(self) -> Full:
        """As of the last sample."""
        if not self._samples:
            return Full()
        (began, before), (now, room) = self._samples[0], self._samples[-1]
        seconds = {name: 0 for name, left in room.items() if left <= 0}
        if not seconds and now - began >= OBSERVED_MIN_S:
            taken = {name: before.get(name, left) - left for name, left in room.items()}
            seconds = {name: round(room[name] / size * (now - began)) for name, size in taken.items() if size > 0}
        return Full(*min(seconds.items(), key=lambda one: one[1])) if seconds else Full()
