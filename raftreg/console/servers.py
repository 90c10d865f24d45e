"""The report by server, as much of it as the console shows."""

from __future__ import annotations

import time
from collections.abc import Callable

from raftreg.client.requests import Document
from raftreg.state import queries
from raftreg.state.schema import ZoneServers
from raftreg.state.servers import backups
from raftreg.state.servers.report import Report
from raftreg.state.tables import View

SERVERS_MAX = 8
ZONES_MAX = 6
STOPPED_S = 36 * 3600
"""As in the alert BackupRunStopped."""
REUSE_TIMES = 20
"""A result is reused for so many times what it took: 5,000 zones take a tenth of a second."""
REUSE_MAX_S = 15.0
"""As a zone's lease. A process that was stalled during a report must not keep it for minutes."""


class ServerSummary:
    """Makes the summary for all pages, with a bounded part of the peer's time."""

    def __init__(self, view: Callable[[], View], now_us: Callable[[], int]) -> None:
        self._view = view
        self._now_us = now_us
        self._last: Document = {}
        self._reused_until = float("-inf")

    def document(self) -> Document | None:
        """Return {"time", "sums" with the worst zones, "zones_more", "worst"}; None below the level of servers."""
        if queries.level(self._view()) < backups.LEVEL:
            return None
        if (began := time.monotonic()) >= self._reused_until:
            self._last = self._made()
            self._reused_until = began + min((time.monotonic() - began) * REUSE_TIMES, REUSE_MAX_S)
        return self._last

    def _made(self) -> Document:
        report = Report(self._view(), now_us := self._now_us())
        sums = report.sums()
        zones = sorted(sums["zones"].items(), key=lambda zone: _danger(zone[1]), reverse=True)
        return {
            "time": now_us,
            "sums": {**sums, "zones": dict(zones[:ZONES_MAX])},
            "zones_more": len(zones[ZONES_MAX:]),
            "worst": report.page(b"", SERVERS_MAX)[0],
        }


def _danger(sums: ZoneServers) -> tuple[bool, int, int, int]:
    at_risk = sums["servers"] - sums["states"]["safe"] - sums["states"]["behind"]
    return (sums["last_run_s"] or 0) > STOPPED_S, at_risk, sums["without_copy"], sums["oldest_s"] or 0
