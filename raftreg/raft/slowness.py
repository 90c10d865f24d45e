"""Compares the voters by the share of time in which their event loops are blocked.

An event loop is blocked while it is late without computing: it waits for a CPU, for its disk or for swap. Computing
doesn't count, because a leader's load would move to its successor.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from raftreg.raft.clock import now

SAMPLES = 5
"""A voter is slow after so many slow samples in a row, of about a second each."""
# A starved voter takes samples rarely, so a longer one counts twice. A single pause still isn't enough.
_LONG_SAMPLE_S = 2.0
# A slow voter runs for less than a quarter of the time, a quick voter for more than three quarters. The gap is wide
# because on an evenly overloaded machine the leader, with more to do, waits longer than its followers.
_SLOW_SHARE = 0.75
_QUICK_SHARE = 0.25
RESIGNED_S = 60.0
"""A voter that gave up leadership for a fault of its own is not preferred for this time. It may look healthy only
because it has less to do."""


class Report(NamedTuple):
    """What a voter tells the others about its speed. `blocked_share` is that of its worst recent sample."""

    blocked_share: float
    has_resigned: bool


class Slowness:
    """The recent samples of this voter, and the latest reports of the others."""

    def __init__(self) -> None:
        self._shares = deque([0.0] * SAMPLES, maxlen=SAMPLES)
        self._sampled_at = now()
        self._blocked_s = 0.0
        self._resigned_until = float("-inf")
        self._reports: dict[str, Report] = {}

    def sample(self, blocked_s: float) -> None:
        """End a sample. `blocked_s` is the total since the start of the process."""
        elapsed_s = now() - self._sampled_at
        if elapsed_s > 0:
            self._shares.append(min(1.0, (blocked_s - self._blocked_s) / elapsed_s))
        if elapsed_s >= _LONG_SAMPLE_S:
            self._shares.append(self._shares[-1])
        self._sampled_at = now()
        self._blocked_s = blocked_s

    def record_resignation(self) -> None:
        """Tell the others for `RESIGNED_S` that this voter should not lead."""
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
        """Return the other voters that are hardly blocked, the quickest first. Releases up to 0.4.0 don't report."""
        quick = (voter for voter, report in self._reports.items() if report.blocked_share < _QUICK_SHARE)
        return sorted(quick, key=self._reports.__getitem__)

    def is_blocked(self, voter: str) -> bool:
        """Whether another voter has reported a slow sample."""
        return voter in self._reports and self._reports[voter].blocked_share >= _SLOW_SHARE

    def has_resigned(self, voter: str) -> bool:
        return voter in self._reports and self._reports[voter].has_resigned
