"""Reports to the other voters how slow this voter is; see `raftreg.raft.pace` and `raftreg.raft.slowness`."""

from __future__ import annotations

from raftreg.raft.clock import now
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import PaceReport
from raftreg.raft.pace import Pace
from raftreg.raft.slowness import Report, Slowness
from raftreg.raft.status import Status

_PERIOD_S = 1.0
_SLOWER_MIN_S = 0.02


class PaceReports:
    """Exchanges reports with the other voters on disk commit times, blocked event loops and recovery status."""

    def __init__(self, status: Status, mailbox: Mailbox, pace: Pace, slowness: Slowness) -> None:
        self._slowness = slowness
        self._status = status
        self._mailbox = mailbox
        self._pace = pace
        self._reported_at = float("-inf")
        self._reported_s = 0.0
        mailbox.register("pace", self._on_report)

    def tick(self) -> None:
        """Send a report to the connected voters once a second, and at once when disk commits have become much
        slower.
        """
        much_slower = self._pace.slowest_s > 2 * self._reported_s + _SLOWER_MIN_S
        if much_slower or now() - self._reported_at >= _PERIOD_S:
            self._reported_at = now()
            self._reported_s = self._pace.slowest_s
            for voter in self._status.connected:
                self.send_to(voter)

    def send_to(self, voter: str) -> None:
        """Report to one voter how long this peer's disk commits take, how much its event loop is blocked, and whether
        it is recovering.
        """
        own = self._slowness.own
        report = PaceReport(
            type="pace",
            slowest_s=self._pace.slowest_s,
            recovering=self._status.recovering,
            blocked_share=own.blocked_share,
            has_resigned=own.has_resigned,
        )
        self._mailbox.send_now(voter, report)

    def _on_report(self, peer: str, message: PaceReport) -> None:
        self._pace.record_report(peer, message["slowest_s"])
        self._status.core.update_timeouts(self._pace)
        self._status.note_recovery(peer, message["recovering"])
        self._slowness.record_report(peer, Report(message["blocked_share"], message["has_resigned"]))
