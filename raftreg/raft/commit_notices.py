"""When a leader announces a new commit index in a message of its own.

That costs every peer a tick, whereas the next entry carries the index for free. So a leader waits a moment if it
expects another entry: when the last one followed its predecessor's commit at once. A single write is announced without
delay.
"""

from __future__ import annotations

from raftreg.config import Timing
from raftreg.raft.clock import now

# Of `tick_s`: by default 2.5 ms, in which a client in the same network gets its response and sends the next request.
_WAIT_FRACTION = 0.25
# A few commands. Followers should apply a larger entry while the leader collects the next one.
SMALL_ENTRY_BYTES = 1024


class CommitNotices:
    """`due_at` is the time until which an announcement waits; None if none waits."""

    def __init__(self, timing: Timing) -> None:
        self._wait_s = _WAIT_FRACTION * timing.tick_s
        self._expected_until = float("-inf")
        self._expects_entry = False
        self.due_at: float | None = None

    def appended(self, size_bytes: int) -> None:
        self._expects_entry = size_bytes <= SMALL_ENTRY_BYTES and now() < self._expected_until

    def committed(self) -> float:
        """The commit index has risen. Returns the time after which it must be sent; 0: at once."""
        self._expected_until = now() + self._wait_s
        self.due_at = (self.due_at or self._expected_until) if self._expects_entry else None
        return self.due_at or 0.0

    def sent(self) -> None:
        self.due_at = None
