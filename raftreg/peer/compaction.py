"""Deletes old records of the changefeed. The leader does so by raising the compaction floor, the oldest revision that
is kept, in bounded steps.

Records beyond `changes_keep_rows` and those older than `changes_keep_s` are deleted. But those of the last
`bootstrap_max_s` stay, since a gateway that downloads the catalogue needs every change since it began. While the
database is full, only the last `changes_keep_full_rows` are kept. A consumer that lags behind the floor must resync.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import cast

from raftreg import errors
from raftreg.peer.peer import Peer
from raftreg.service.workers import Worker
from raftreg.state.encoding.tables import NUMBER_MAX, View
from raftreg.state.schema import ChangesCompacted, CompactChanges

_CHECK_PERIOD_S = 1.0
_PROPOSE_DEADLINE_S = 5.0


class ChangeCompactor:
    """Deletes old records of the changefeed while this peer leads."""

    def __init__(
        self,
        peer: Peer,
        revision: Callable[[View], int],
        floor: Callable[[View], int],
        first_since: Callable[[View, int], int],
        *,
        clock: Callable[[], float] = time.monotonic,
        now_us: Callable[[], int] = lambda: time.time_ns() // 1000,
    ) -> None:
        self._peer = peer
        self._revision = revision
        self._floor = floor
        self._clock = clock
        self._first_since = first_since
        self._now_us = now_us
        self._limits = peer.config.limits
        self._seen: deque[tuple[float, int]] = deque()
        self._settled_revision = 0

    def worker(self) -> Worker:
        """Return the worker that checks once a second whether change records are due for deletion."""
        return Worker(self.check, _CHECK_PERIOD_S, waits_first=True, retry_on=(errors.RegistryError,))

    async def check(self) -> None:
        """As leader, raise the compaction floor in bounded steps until the change records that are due are deleted."""
        view = self._peer.reads.view()
        revision = self._revision(view)
        floor = self._floor(view)
        settled = self._settled(revision)
        if not self._peer.raft.is_leader:
            return
        if self._peer.full() is not None:
            wanted = revision - self._limits.changes_keep_full_rows
        else:
            oldest_us = self._now_us() - int(self._limits.changes_keep_s * 1_000_000)
            wanted = max(revision - self._limits.changes_keep_rows, self._first_since(view, oldest_us))
            wanted = min(wanted, settled)
        while wanted > floor and self._peer.raft.is_leader:
            step = min(wanted, floor + self._limits.compact_rows_max)
            keep_s = int(min(self._limits.history_keep_s, NUMBER_MAX))
            command: CompactChanges = {"op": "compact_changes", "actor": {}, "floor": step, "history_keep_s": keep_s}
            (result,) = await self._peer.proposer.propose([command], deadline_s=_PROPOSE_DEADLINE_S)
            if "error" in result:
                raise errors.refusal(result["error"])
            compacted = cast(ChangesCompacted, result["ok"])
            floor = compacted["floor"] if compacted["more"] else step  # large changes end a step early

    def _settled(self, revision: int) -> int:
        """Record the current revision, and return the revision of `bootstrap_max_s` ago, or 0 if this process is
        younger. A gateway that is downloading the catalogue may still need the later changes.
        """
        now = self._clock()
        self._seen.append((now, revision))
        while now - self._seen[0][0] > self._limits.bootstrap_max_s:
            self._settled_revision = self._seen.popleft()[1]
        return self._settled_revision
