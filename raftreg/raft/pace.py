"""Adaptive Raft timeouts, which grow with the duration of disk commits.

A peer handles nothing while it commits. If the disks of all voters are slow, a leader is silent for longer than the
configured timeouts in every commit, and so is a voter that was asked for its vote: no leader would last, or none be
elected. So every voter reports how long its commits take, and all wait for the slowest. A failed leader is
replaced that much later.
"""

from __future__ import annotations

from raftreg.config import Timing
from raftreg.raft.clock import now
from raftreg.raft.stalls import Stalls

# A response waits for three commits: the one in progress at the other peer, the one before it responds, and our own.
_COMMITS_WAITED_FOR = 3
# A slow commit counts half as much after this time. Time without commits does not count: it shows nothing.
_HALF_LIFE_S = 30.0
_COUNTED_MAX_S = 1.0
# How much faster a disk must be. Below this factor, a leadership transfer costs more than it gains.
_QUICKER_FACTOR = 2.0
# For how many of this peer's commits it must be faster. By then, others whose disks slowed down at the same time have
# reported that.
_QUICKER_COMMITS = 5
# A voter counts as busy for `_BUSY_S` after its keepalive (`raftreg.links.pulse`). Meanwhile timeouts are longer by
# `_BUSY_EXTRA_S`: the keepalive itself waits for the GIL, which Python's garbage collector holds.
_BUSY_S = 3.0
_BUSY_EXTRA_S = 0.5


class Pace:
    """Computes this peer's Raft timeouts from the voters' disk commit times and other known delays.

    `slowest_s` is the decaying maximum of this peer's commit times. A single slow commit doesn't count: the process or
    its machine may have been paused while the disk was fast.
    """

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self.configured_max_s = timing.raft_max_timeout_s
        self.stalls = Stalls(timing)
        self._others: dict[str, float] = {}
        self._quicker: dict[str, int] = {}  # voters with quicker disks, and for how many commits that was so
        self._committed_at = now()
        self._last_s = 0.0
        self.slowest_s = 0.0
        self._busy_until = float("-inf")
        self.path_stall_s = 0.0

    def committed(self, seconds: float) -> None:
        """Record the duration of one of this peer's disk commits."""
        passed = min(now() - self._committed_at, _COUNTED_MAX_S)
        self._committed_at = now()
        slow = min(seconds, self._last_s)
        self._last_s = seconds
        self.slowest_s = max(slow, self.slowest_s * 0.5 ** (passed / _HALF_LIFE_S))
        self._quicker = {voter: self._quicker.get(voter, 0) + 1 for voter in self._others if self._is_quicker(voter)}

    def record_report(self, voter: str, slowest_s: float) -> None:
        """Record the duration of the slowest recent disk commit that another voter has reported."""
        if slowest_s >= 0:  # not NaN
            self._others[voter] = slowest_s

    def record_pulse(self) -> None:
        """Extend the timeouts for a while, because another voter has signalled that it is too busy to run its ticks."""
        self._busy_until = now() + _BUSY_S

    def follow_path(self, stall_s: float) -> None:
        """Extend an observer's timeouts by the time for which the network path to its leader may be silent."""
        self.path_stall_s = stall_s

    @property
    def others_are_busy(self) -> bool:
        return now() < self._busy_until

    def forget(self, peer: str) -> None:
        """Drop the reported commit time of a peer whose link broke."""
        self._others.pop(peer, None)

    def quicker(self) -> list[str]:
        """Return the connected voters whose disks are consistently much faster than this peer's, the fastest first."""
        found = (voter for voter, commits in self._quicker.items() if commits >= _QUICKER_COMMITS)
        return sorted((voter for voter in found if self._is_quicker(voter)), key=self._others.__getitem__)

    def is_slower(self, voter: str) -> bool:
        """Return whether a voter's disk commits take much longer than both this peer's and a heartbeat period."""
        return self._others.get(voter, 0.0) > _QUICKER_FACTOR * max(self.slowest_s, self._timing.heartbeat_s)

    def _is_quicker(self, voter: str) -> bool:
        return voter in self._others and self._others[voter] * _QUICKER_FACTOR < self.slowest_s

    # -- timeouts -------------------------------------------------------------------------------------------------

    @property
    def extra_s(self) -> float:
        """The seconds that are added to the configured Raft timeouts for slow disks, busy voters and a slow network. A
        disk commit counts as at most `turn_max_s`, since a longer one ends the process.
        """
        return self._commits_s + self.path_stall_s + (_BUSY_EXTRA_S if self.others_are_busy else 0.0)

    @property
    def _commits_s(self) -> float:
        return _COMMITS_WAITED_FOR * min(max(self.slowest_s, *self._others.values(), 0.0), self._timing.turn_max_s)

    @property
    def election_min_s(self) -> float:
        return self._timing.raft_min_timeout_s + self.extra_s

    @property
    def election_max_s(self) -> float:
        """The upper bound of the election timeout. The range widens with slow disks, because two candidacies within one
        disk commit split the votes.
        """
        return self._timing.raft_max_timeout_s + 2 * self.extra_s

    @property
    def candidacy_s(self) -> float:
        """The delay between the candidacies of successive voters after the leader's process has ended."""
        return self._timing.heartbeat_s + self._commits_s

    @property
    def leader_fallback_s(self) -> float:
        return self._timing.leader_fallback_s + self.extra_s

    @property
    def link_silence_s(self) -> float:
        return self._timing.link_silence_s + self.extra_s

    @property
    def transfer_max_s(self) -> float:
        return self._timing.transfer_max_s + self.extra_s
