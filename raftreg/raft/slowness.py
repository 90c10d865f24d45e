"""Compares the voters by the share of time in which their event loops are blocked.

An event loop is blocked while it is late without computing: it waits for a CPU, for its disk or for swap. Computing
doesn't count, because a leader's load would move to its successor.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from raftreg.raft.clock import now

SAMPLE_S = 0.25
"""The interval between two calls of `Slowness.sample`."""
# A voter is slow after so many mostly blocked samples in a row. With fewer, a burst of load on a shared machine could
# make the leader slow before its followers have reported that they are slow too.
_SAMPLES = 6
# A starved voter takes samples rarely, so a longer one counts twice. A single pause still isn't enough.
_LONG_SAMPLE_S = 1.5 * SAMPLE_S
# A slow voter runs for less than a quarter of the time, a quick voter for more than three quarters. The gap is wide
# because on an evenly overloaded machine the leader, with more to do, waits longer than its followers.
_SLOW_SHARE = 0.75
_QUICK_SHARE = 0.25
RESIGNED_S = 60.0
"""How long a voter is avoided as leader after it gave up leadership for a fault of its own. It may look healthy only
because it has less to do.
"""


class Blocking(NamedTuple):
    """Shows whether a voter is too slow to lead: how long its event loop was observed, and how long it was blocked.

    Both are measured at the same moment, since a starved process may read the result a second later.
    """

    observed_s: float = 0.0
    blocked_s: float = 0.0


class Report(NamedTuple):
    """A voter's report of its fitness to lead. `blocked_share` is the fraction of time for which its event loop was
    blocked in its worst recent sample.
    """

    blocked_share: float
    has_resigned: bool


class Slowness:
    """Tracks for what fraction of the time the event loops of this voter and of the others are blocked."""

    def __init__(self) -> None:
        self._shares = deque([0.0] * _SAMPLES, maxlen=_SAMPLES)
        self._sampled = Blocking()
        self._resigned_until = float("-inf")
        self._reports: dict[str, Report] = {}

    def sample(self, total: Blocking) -> None:
        """Record for what fraction of the time since the last call the event loop was blocked. `total` covers the time
        since the process started.
        """
        elapsed_s = total.observed_s - self._sampled.observed_s
        if elapsed_s > 0:
            self._shares.append(min(1.0, (total.blocked_s - self._sampled.blocked_s) / elapsed_s))
        if elapsed_s >= _LONG_SAMPLE_S:
            self._shares.append(self._shares[-1])
        self._sampled = total

    def record_resignation(self) -> None:
        """Record that this voter gave up leadership. For `RESIGNED_S`, its reports state that it should not lead."""
        self._resigned_until = now() + RESIGNED_S

    def record_report(self, voter: str, report: Report) -> None:
        self._reports[voter] = report

    def forget(self, peer: str) -> None:
        """Drop the report of a peer whose link broke."""
        self._reports.pop(peer, None)

    @property
    def own(self) -> Report:
        return Report(max(self._shares), now() < self._resigned_until)

    @property
    def is_slow(self) -> bool:
        return min(self._shares) >= _SLOW_SHARE

    @property
    def another_has_resigned(self) -> bool:
        return any(report.has_resigned for report in self._reports.values())

    def quick_voters(self) -> list[str]:
        """Return the other voters whose event loops are rarely blocked, the least blocked first."""
        quick = (voter for voter, report in self._reports.items() if report.blocked_share < _QUICK_SHARE)
        return sorted(quick, key=self._reports.__getitem__)

    def is_blocked(self, voter: str) -> bool:
        """Return whether a voter reports that its event loop was recently blocked for at least three quarters of the
        time.
        """
        return voter in self._reports and self._reports[voter].blocked_share >= _SLOW_SHARE

    def has_resigned(self, voter: str) -> bool:
        return voter in self._reports and self._reports[voter].has_resigned
