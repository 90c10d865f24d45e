"""Tracks which voters are out of disk space. The cluster accepts writes that grow the state while a majority can store
them.

A full minority goes on storing entries in its reserve. When a write to its disk fails, its process ends like after any
failed write, and it catches up when it is started with free space.
"""

from __future__ import annotations

from typing import NamedTuple

from raftreg.raft.clock import now
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import StorageReport
from raftreg.raft.status import Status

# Voters report every second.
REPORT_VALID_S = 5.0


class _Report(NamedTuple):
    refusal: str | None
    free_bytes: int
    valid_until: float


class StorageReports:
    """Exchanges reports of free disk space with all voters, so that a new leader has them at once."""

    def __init__(self, status: Status, mailbox: Mailbox) -> None:
        self._status = status
        self._mailbox = mailbox
        self._reports: dict[str, _Report] = {}
        self._own_report: StorageReport | None = None
        self.own: str | None = None
        """Why this peer is out of space; None if it has space."""
        mailbox.register("storage", self._on_report)

    def report(self, refusal: str | None) -> None:
        """Send this peer's free disk space to the voters. `refusal` explains why it is out of space, or is None. Call
        it every second, since a report may be lost.
        """
        self.own = refusal
        free_bytes = self._status.store.free_disk_bytes()
        self._own_report = StorageReport(type="storage", refusal=refusal, free_bytes=free_bytes)
        for voter in sorted(self._status.connected):
            self.send_to(voter)

    def send_to(self, voter: str) -> None:
        """Send this peer's latest disk space report to one voter."""
        if self._own_report is not None:
            self._mailbox.send_now(voter, self._own_report)

    def has_space(self, voter: str) -> bool:
        """Return whether another voter currently reports that it has space for more data."""
        return self._is_current(voter) and self._reports[voter].refusal is None and self._reports[voter].free_bytes > 0

    def of_others(self) -> dict[str, str]:
        """Return the other connected voters that are out of space, each with its message that describes the
        shortage.
        """
        return {
            voter: report.refusal
            for voter, report in self._reports.items()
            if report.refusal is not None and self._is_current(voter)
        }

    def refusal(self) -> str | None:
        """Return why writes that grow the state must be refused, or None. They are refused if voters are out of space
        and there is no quorum without them.
        """
        full = self.of_others()
        if self.own is not None:
            full = {self._status.name: self.own, **full}
        if not full:
            return None
        status = self._status
        usable = (status.voters & {status.name, *status.connected}) - status.recovering_peers
        if len(usable - full.keys()) >= status.majority:
            return None
        return next(iter(full.values()))

    def free_bytes_of_others(self) -> int:
        """Return the free disk space, in bytes, that each voter of a quorum without this peer has at least. Return 0 if
        too few voters have reported.
        """
        status = self._status
        voters = (voter for voter in status.others if self._is_current(voter) and voter not in status.recovering_peers)
        free_bytes = sorted(self._reports[voter].free_bytes for voter in voters)
        return free_bytes[-status.majority] if len(free_bytes) >= status.majority else 0

    def _is_current(self, voter: str) -> bool:
        report = self._reports.get(voter)
        return report is not None and now() < report.valid_until and voter in self._status.connected

    def forget(self, peer: str) -> None:
        """Drop the report of a peer whose link broke."""
        self._reports.pop(peer, None)

    def _on_report(self, peer: str, message: StorageReport) -> None:
        self._reports[peer] = _Report(message["refusal"], message["free_bytes"], now() + REPORT_VALID_S)
