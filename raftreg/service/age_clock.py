"""A clock for measuring the staleness of replicated data, which also counts time in which the machine was suspended.

Monotonic clocks stop during a suspension, so stale data would look fresh afterwards. CLOCK_BOOTTIME covers the
suspension of a physical machine. A virtual machine's pause shows only when its wall clock is corrected, so forward
steps of the wall clock count as elapsed time too. Data may therefore briefly look older than they are.
"""

from __future__ import annotations

import time

_BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_STEP_MIN_S = 0.05  # NTP corrects smaller errors gradually


class AgeClock:
    """A monotonic clock that also counts suspensions of the machine, and forward steps of the wall clock."""

    def __init__(self) -> None:
        self._stepped_s = 0.0
        self._wall_ahead_s = time.time() - time.clock_gettime(_BOOT_CLOCK)

    def __call__(self) -> float:
        """Return the seconds since an arbitrary fixed moment."""
        now = time.clock_gettime(_BOOT_CLOCK)
        wall_ahead_s = time.time() - now
        step_s = wall_ahead_s - self._wall_ahead_s
        self._wall_ahead_s = wall_ahead_s
        if step_s > _STEP_MIN_S:
            self._stepped_s += step_s
        return now + self._stepped_s


age_now = AgeClock()
