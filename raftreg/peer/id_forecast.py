"""Forecasts when the image numbers run out, from how many were issued in the last day while this process ran.

Numbers of ID blocks count as issued; numbers that a new epoch skipped do not.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

from raftreg.model.status import (
    IdLimit,
    IdStatus,
)
from raftreg.state import queries
from raftreg.state.encoding.tables import NUMBER_MAX, View

LAST_NUMBERS: dict[IdLimit, int] = {"int32": 2**31 - 1, "int53": NUMBER_MAX}
"""The highest image number for clients that store it in a signed 32-bit integer, and the highest possible number."""
WINDOW_S = 86_400.0
SAMPLE_PERIOD_S = 300.0
OBSERVED_MIN_S = 6 * 3600.0
"""How long the consumption of image numbers must be observed before it is forecast. Gateways take blocks of thousands
of numbers, which then last for days.
"""
_DAY_S = 86_400.0


class IdForecast:
    """Estimates when the image numbers will run out. Call `sample` after every tick in which entries were applied."""

    def __init__(self, view: Callable[[], View], *, clock: Callable[[], float] = time.monotonic) -> None:
        self._view = view
        self._clock = clock
        # (time, numbers issued until then): those of the window, and one before.
        self._samples: deque[tuple[float, int]] = deque(maxlen=int(WINDOW_S / SAMPLE_PERIOD_S) + 1)

    def sample(self) -> None:
        """Record how many image numbers have been issued, at most once per `SAMPLE_PERIOD_S`."""
        now = self._clock()
        if not self._samples or now - self._samples[-1][0] >= SAMPLE_PERIOD_S:
            self._samples.append((now, self._issued()))

    def status(self) -> IdStatus:
        """Return the forecast for each limit in `LAST_NUMBERS`. It has no rate until OBSERVED_MIN_S have passed."""
        first = queries.counts(self._view())["next_id"]
        remaining = {name: max(0, last - first + 1) for name, last in LAST_NUMBERS.items()}
        per_day = self._per_day()
        days = {name: round(left / per_day, 1) if per_day else None for name, left in remaining.items()}
        return {
            "next": first,
            "remaining": remaining,
            "per_day": None if per_day is None else round(per_day, 1),
            "days": days,
        }

    def _per_day(self) -> float | None:
        now = self._clock()
        # The newest sample that is as old as the window, or the oldest of all.
        while len(self._samples) > 1 and now - self._samples[1][0] >= WINDOW_S:
            self._samples.popleft()
        if not self._samples or now - self._samples[0][0] < OBSERVED_MIN_S:
            return None
        since, issued = self._samples[0]
        return (self._issued() - issued) / (now - since) * _DAY_S

    def _issued(self) -> int:
        view = self._view()
        return queries.counts(view)["next_id"] - queries.numbers_skipped(view)
