"""Limits the log lines of ID allocations without a key. At full speed they would take tens of gigabytes a day."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable

from aiohttp import web

from raftreg.listeners.request_log import note, skip_line
from raftreg.service.logs import FAILURES_OF_CALLER_MAX, FLOOD_S


class AllocationLog:
    """Limits the log lines of each caller's keyless allocations. The caller's next line counts those left out."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._period_ends_at = 0.0
        self._logged: Counter[str] = Counter()
        self._unlogged: Counter[str] = Counter()

    def record(self, request: web.BaseRequest, caller: str) -> None:
        """Decide whether a successful allocation gets a log line."""
        if (now := self._clock()) >= self._period_ends_at:
            self._period_ends_at = now + FLOOD_S
            self._logged.clear()
        if self._logged[caller] < FAILURES_OF_CALLER_MAX:
            self._logged[caller] += 1
            note(request, unlogged=self._unlogged.pop(caller, None))
        else:
            self._unlogged[caller] += 1
            skip_line(request)
