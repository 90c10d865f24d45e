"""Summarizes the report on servers and their backups for the console."""

from __future__ import annotations

import time
from collections.abc import Callable

from raftreg.client.requests import Document
from raftreg.state.encoding.tables import View
from raftreg.state.schema import ZoneServers
from raftreg.state.servers.report import STALE_S, Report
from raftreg.state.steps import Steps

SERVERS_MAX = 8
ZONES_MAX = 6
REUSE_TIMES = 20
"""How long the console's summary of servers is cached, as a multiple of the time that computing it took.

With 5,000 zones, computing it takes 0.1 s.
"""
REUSE_MAX_S = 15.0
"""The longest time that the console's summary of servers is cached, equal to a zone's default lease.

Without this limit, a process that stalled during a report would keep the result for minutes.
"""


class ServerSummary:
    """Computes the console's summary of servers, and caches it so that it takes a bounded share of the peer's time."""

    def __init__(self, view: Callable[[], View], now_us: Callable[[], int]) -> None:
        self._view = view
        self._now_us = now_us
        self._last: Document = {}
        self._reused_until = float("-inf")

    def document(self) -> Steps[Document]:
        """Return the summary of servers.

        It has "time", "sums" (with only the zones most at risk), "zones_more" (the number of zones left out), and
        "worst" (the servers most at risk).
        """
        began = time.monotonic()
        if began >= self._reused_until:
            self._last = yield from self._compute()
            self._reused_until = began + min((time.monotonic() - began) * REUSE_TIMES, REUSE_MAX_S)
        return self._last

    def _compute(self) -> Steps[Document]:
        now_us = self._now_us()
        report = Report(self._view, now_us)
        sums = yield from report.sums()
        worst, _ = yield from report.page(b"", SERVERS_MAX)
        zones = sorted(sums["zones"].items(), key=lambda zone: _risk(zone[1]), reverse=True)
        return {
            "time": now_us,
            "sums": {**sums, "zones": dict(zones[:ZONES_MAX])},
            "zones_more": len(zones[ZONES_MAX:]),
            "worst": worst,
        }


def _risk(sums: ZoneServers) -> tuple[bool, int, int, int]:
    """Return a sort key that is highest for the zone whose servers are most at risk."""
    at_risk = sums["servers"] - sums["states"]["safe"] - sums["states"]["behind"]
    return (sums["last_run_s"] or 0) > STALE_S, at_risk, sums["without_copy"], sums["oldest_s"] or 0
