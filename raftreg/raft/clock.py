"""The clocks of all consensus code, in seconds. A simulation replaces both."""

from __future__ import annotations

import time
from collections.abc import Callable

from raftreg.service.age_clock import age_now as _machine_age


def _machine_clock() -> float:
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)


_clock: Callable[[], float] = _machine_clock


def now() -> float:
    """Seconds since an arbitrary moment, for timeouts."""
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW) if _clock is _machine_clock else _clock()


def age_now() -> float:
    """Seconds since another arbitrary moment, for the age of the state; see `raftreg.service.age_clock`."""
    return _machine_age() if _clock is _machine_clock else _clock()


def use_clock(clock: Callable[[], float]) -> Callable[[], float]:
    """Read this clock from now on, for simulations. Returns the one in use before."""
    global _clock
    before = _clock
    _clock = clock
    return before
