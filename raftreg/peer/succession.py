"""Decides when a leader gives up leadership because its disk is full or slow, or its event loop is blocked.

A successor must lack the leader's fault, so voters that are equally full or slow keep their leader.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import NamedTuple

from raftreg.config import Limits, Timing
from raftreg.raft.clock import now
from raftreg.raft.node import RaftNode
from raftreg.raft.slowness import SAMPLE_S
from raftreg.service.problems import Problem

logger = logging.getLogger(__name__)

_COMMITS_IN_A_ROW = 5
# Both are fractions of the shortest election timeout, by default 50 and 150 ms. A lagging disk is worth a transfer to a
# quicker voter. A slow disk is an error, even if all voters have one.
_LAGGING_COMMIT_FRACTION = 1 / 6
_SLOW_COMMIT_FRACTION = 1 / 2
# A leader that is slow within its first eight seconds has been slow since the clients found it.
_SLOW_FROM_START_SAMPLES = 8.0 / SAMPLE_S
# After a transfer that didn't help, the leader stays until it has not been slow for this time.
_FUTILE_S = 60.0


class Transfer(NamedTuple):
    """A leadership transfer that the leader should begin. `reason` is for the log."""

    to: str
    reason: str


class Succession:
    """Decides whether this leader should transfer leadership to a voter with more free space or a faster disk or CPU.

    `can_lead(voter)` is required of every successor, and `is_fit(voter)` of the successor of a slow leader.
    """

    def __init__(
        self,
        raft: RaftNode,
        limits: Limits,
        timing: Timing,
        *,
        can_lead: Callable[[str], bool],
        is_fit: Callable[[str], bool],
    ) -> None:
        self._raft = raft
        self._limits = limits
        self._timing = timing
        self._can_lead = can_lead
        self._is_fit = is_fit
        self._lagging_commits = 0
        self._slow_commits = 0
        self._samples_as_leader = 0
        self._futile_until = float("-inf")
        self.problem = Problem("slowness", logger, self._describe_problem)

    def record_commit(self, seconds: float) -> None:
        fraction = seconds / self._timing.raft_min_timeout_s
        self._lagging_commits = self._lagging_commits + 1 if fraction > _LAGGING_COMMIT_FRACTION else 0
        self._slow_commits = self._slow_commits + 1 if fraction > _SLOW_COMMIT_FRACTION else 0

    @property
    def _has_lagging_disk(self) -> bool:
        return self._lagging_commits >= _COMMITS_IN_A_ROW

    @property
    def has_slow_disk(self) -> bool:
        return self._slow_commits >= _COMMITS_IN_A_ROW

    def decide(self) -> Transfer | None:
        """Return the leadership transfer to start now because this leader is slow or out of disk space, or None. Call
        it after each sample of `Slowness`, on followers too.
        """
        if not self._raft.is_leader:
            self._samples_as_leader = 0
            return None
        self._samples_as_leader += 1
        if transfer := self._for_full_disk():
            return transfer
        if not (self._has_lagging_disk or self._raft.slowness.is_slow):
            return None
        if self._is_transfer_futile() and not self.has_slow_disk:
            self._futile_until = now() + _FUTILE_S
            return None
        return self._for_lagging_disk() or self._for_blocked_loop()

    def _is_transfer_futile(self) -> bool:
        """Return whether another transfer is pointless: this leader has been slow ever since it took over from a leader
        that resigned.

        For example, all voters may have a CPU limit that only the leader reaches. Each successor would be as slow.
        """
        is_slow_from_start = self._samples_as_leader <= _SLOW_FROM_START_SAMPLES
        return now() < self._futile_until or (is_slow_from_start and self._raft.slowness.another_has_resigned)

    def _for_full_disk(self) -> Transfer | None:
        raft = self._raft
        if raft.storage_reports.own is None or raft.storage_reports.refusal() is not None:
            return None
        if raft.store.free_disk_bytes() >= self._limits.disk_reserve_bytes:
            return None  # it has reached the size limit of the database, which the others are about to report too
        with_space = [voter for voter in raft.others if raft.storage_reports.has_space(voter) and self._can_lead(voter)]
        if not with_space:
            return None
        return Transfer(max(with_space, key=self._is_fit), "the disk of this leader is nearly full")

    def _for_lagging_disk(self) -> Transfer | None:
        if self._has_lagging_disk and (voter := self._first_fit(self._raft.pace.quicker())):
            return Transfer(voter, f"this leader's disk or CPU makes its commits much slower than those of {voter}")
        return None

    def _for_blocked_loop(self) -> Transfer | None:
        slowness = self._raft.slowness
        if slowness.is_slow and (voter := self._first_fit(slowness.quick_voters())):
            return Transfer(voter, f"this leader waits for its CPU or disk much longer than {voter}")
        return None

    def _first_fit(self, voters: Iterable[str]) -> str | None:
        """Return the first suitable successor in `voters`, or None. A voter that recently resigned leadership is the
        last resort, and is excluded if this leader has recently resigned too.
        """
        slowness = self._raft.slowness
        fit = [voter for voter in voters if self._can_lead(voter) and self._is_fit(voter)]
        if slowness.own.has_resigned:
            fit = [voter for voter in fit if not slowness.has_resigned(voter)]
        return min(fit, key=slowness.has_resigned, default=None)

    def _describe_problem(self) -> str | None:
        """Return an error message for the status if this peer's disk is slow, or if its event loop is blocked much more
        than another voter's. Otherwise return None.
        """
        raft = self._raft
        if self.has_slow_disk:
            return (
                f"a commit to the disk of {raft.name} takes up to {raft.pace.slowest_s:.2f} s. Writes wait "
                "for a majority of the disks, and a failed leader is replaced later; find out what keeps this disk busy"
            )
        if raft.slowness.is_slow and raft.slowness.quick_voters():
            return (
                f"{raft.name} waits for its CPU or disk for {100 * raft.slowness.own.blocked_share:.0f} % of the time, "
                "much longer than other voters; check its CPU limit, and the load and swap of its machine"
            )
        return None
