"""Decides when a leader sends an extra message to announce a new commit index.

That costs every peer a tick, whereas the next entry carries the index for free. So a leader waits a moment if it
expects another entry: when the last one followed its predecessor's commit at once. A single write is announced without
delay.
"""

from __future__ import annotations

from raftreg.config import Timing
from raftreg.raft.clock import now

# The wait as a fraction of `tick_s`. By default it is 2.5 ms, in which a client in the same network gets its response
# and sends the next request.
_WAIT_FRACTION = 0.25
# The size of a few commands. The commit of a larger entry is announced at once, so that followers apply it while the
# leader collects the next entry.
SMALL_ENTRY_BYTES = 1024


class CommitNotices:
    """Delays the announcement of a new commit index while the leader expects another entry that could carry it.

    `due_at` is the time at which a delayed announcement is due, or None.
    """

    def __init__(self, timing: Timing) -> None:
        self._wait_s = _WAIT_FRACTION * timing.tick_s
        self._expected_until = float("-inf")
        self._expects_entry = False
        self.due_at: float | None = None

    def record_append(self, size_bytes: int) -> None:
        self._expects_entry = size_bytes <= SMALL_ENTRY_BYTES and now() < self._expected_until

    def record_commit(self) -> float:
        """Record that the commit index has risen. Return the time at which to announce it, or 0 for at once."""
        self._expected_until = now() + self._wait_s
        self.due_at = (self.due_at or self._expected_until) if self._expects_entry else None
        return self.due_at or 0.0

    def record_sent(self) -> None:
        self.due_at = None
