"""The two monotonic clocks that all consensus code reads, in seconds. A simulation replaces both."""

from __future__ import annotations

import time
from collections.abc import Callable

from raftreg.service.age_clock import age_now as _machine_age


def _machine_clock() -> float:
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)


_clock: Callable[[], float] = _machine_clock


def now() -> float:
    """Return the monotonic time in seconds, for timeouts."""
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW) if _clock is _machine_clock else _clock()


def age_now() -> float:
    """Return the time in seconds for measuring staleness. Its origin differs from that of `now`; see
    `raftreg.service.age_clock`.
    """
    return _machine_age() if _clock is _machine_clock else _clock()


def use_clock(clock: Callable[[], float]) -> Callable[[], float]:
    """Make `now` and `age_now` read `clock`, for simulations. Return the previous clock."""
    global _clock
    before = _clock
    _clock = clock
    return before
