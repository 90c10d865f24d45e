"""Forecasts when the image numbers run out, from how many were issued in the last day while this process ran.

Numbers of ID blocks count as issued; numbers that a new epoch skipped do not.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Annotated, TypedDict

from raftreg.service.figures import Figure
from raftreg.state import queries
from raftreg.state.encoding.tables import NUMBER_MAX, View

LAST_NUMBERS = {"int32": 2**31 - 1, "int53": NUMBER_MAX}
"""The highest image number for clients that store it in a signed 32-bit integer, and the highest possible number."""
WINDOW_S = 86_400.0
SAMPLE_PERIOD_S = 300.0
OBSERVED_MIN_S = 6 * 3600.0
"""How long the consumption of image numbers must be observed before it is forecast. Gateways take blocks of thousands
of numbers, which then last for days.
"""
_DAY_S = 86_400.0


class NumbersLeft(TypedDict):
    """How many image numbers are left before each limit."""

    int32: Annotated[int, Figure("The numbers left up to 2^31-1, the limit of clients with signed 32-bit integers.")]
    int53: Annotated[int, Figure("The numbers left up to 2^53-1, the highest that the registry issues.")]


class DaysLeft(TypedDict):
    """How many days the remaining numbers last at the rate `per_day`."""

    int32: Annotated[float | None, Figure("Days until the numbers reach 2^31-1; null if the rate is unknown or 0.")]
    int53: Annotated[float | None, Figure("Days until the numbers reach 2^53-1; null if the rate is unknown or 0.")]


class IdsStatus(TypedDict):
    """How long the image numbers last, at the rate that this process has seen in the last day."""

    next: Annotated[int, Figure("The next image number that the registry will issue.", metric="ids_next")]
    remaining: Annotated[
        NumbersLeft, Figure("How many image numbers are left before each limit.", metric="ids_remaining", label="limit")
    ]
    per_day: Annotated[
        float | None,
        Figure("How many numbers are issued per day; null until the process has run long enough to measure that."),
    ]
    days: Annotated[DaysLeft, Figure("How many days the remaining numbers last at the rate `per_day`.")]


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

    def status(self) -> IdsStatus:
        """Return the forecast for each limit in `LAST_NUMBERS`. It has no rate until OBSERVED_MIN_S have passed."""
        first = queries.counts(self._view())["next_id"]
        remaining = {name: max(0, last - first + 1) for name, last in LAST_NUMBERS.items()}
        per_day = self._per_day()
        days = {name: round(left / per_day, 1) if per_day else None for name, left in remaining.items()}
        return {
            "next": first,
            "remaining": {"int32": remaining["int32"], "int53": remaining["int53"]},
            "per_day": None if per_day is None else round(per_day, 1),
            "days": {"int32": days["int32"], "int53": days["int53"]},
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
