"""Measures the time by which this peer's Raft ticks were overdue. It could handle no messages then, so that time must
not count towards its timeouts for other peers.
"""

from __future__ import annotations

from raftreg.config import Timing
from raftreg.raft.clock import now

# An idle follower waits for 1.5 heartbeat periods between ticks.
_USUAL_HEARTBEATS = 2


class Stalls:
    """Measures stalls: the time by which the interval between the starts of two ticks exceeds two heartbeat periods."""

    def __init__(self, timing: Timing) -> None:
        self._usual_s = _USUAL_HEARTBEATS * timing.heartbeat_s
        self._begins_at = float("inf")
        self._ended_s = 0.0

    @property
    def present_s(self) -> float:
        """The seconds by which the next tick is overdue. Any thread may read it."""
        return max(0.0, now() - self._begins_at)

    @property
    def total_s(self) -> float:
        """The total duration of all stalls since the process started, including the current one."""
        return self._ended_s + self.present_s

    def end(self) -> float:
        """Record the start of a tick, which ends any stall. Return the seconds by which the tick was overdue."""
        at = now()
        seconds = max(0.0, at - self._begins_at)
        self._begins_at = at + self._usual_s
        self._ended_s += seconds
        return seconds
