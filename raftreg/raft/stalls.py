"""Time in which this peer ran no tick. It could hear nothing then, so that time is no silence of the others."""

from __future__ import annotations

from raftreg.config import Timing
from raftreg.raft.clock import now

# An idle follower rests for one and a half.
_USUAL_HEARTBEATS = 2


class Stalls:
    """A stall is the time from the start of one tick to that of the next, beyond two heartbeats."""

    def __init__(self, timing: Timing) -> None:
        self._usual_s = _USUAL_HEARTBEATS * timing.heartbeat_s
        self._begins_at = float("inf")
        self._ended_s = 0.0

    @property
    def present_s(self) -> float:
        """For how long the next tick is overdue. Any thread may ask."""
        return max(0.0, now() - self._begins_at)

    @property
    def total_s(self) -> float:
        """All stalls since the start, with the present one."""
        return self._ended_s + self.present_s

    def end(self) -> float:
        """A tick begins. Returns by how much it is overdue."""
        at = now()
        seconds = max(0.0, at - self._begins_at)
        self._begins_at = at + self._usual_s
        self._ended_s += seconds
        return seconds
