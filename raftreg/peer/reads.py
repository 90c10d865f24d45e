"""Reads at three levels of consistency, all served from the open transaction of the store.

- *linearizable*: sees every write that was acknowledged before the read began, by a read index that a quorum confirms.
  When the leader changes meanwhile, a new read index is requested; when the wait for a leader is over, the read is
  refused.
- *bounded*: a quorum confirmed this state at most `max_staleness_s` ago; otherwise the read is a linearizable one.
- *stale*: the applied state of this peer.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from itertools import count
from typing import Any

from raftreg import errors
from raftreg.peer.leadership import Leadership
from raftreg.peer.stuck import reaches_majority
from raftreg.raft.node import RaftNode
from raftreg.state.encoding.tables import View

LEVELS = ("linearizable", "bounded", "stale")
_BEHIND = "this peer lags too far behind the leader to serve the read in time; use the leader, or a stale read"


class Reads:
    """Makes reads wait until the local state meets their consistency level. After `barrier` has returned, read from
    `view()` before the next await.
    """

    def __init__(
        self,
        raft: RaftNode,
        leadership: Leadership,
        *,
        wake: Callable[[], None],
        waiting_max: int,
        clock: Callable[[], float],
        deadline_s: float = 5.0,
    ) -> None:
        self._raft = raft
        self._leadership = leadership
        self._wake = wake
        self._clock = clock
        self._waiting_max = waiting_max
        self._deadline_s = deadline_s
        self._waiting = 0
        self._order = count()
        self._unconfirmed: list[tuple[float, float, asyncio.Future[int | None]]] = []
        self._for_index: list[tuple[int, int, float, asyncio.Future[None]]] = []

    @property
    def pending(self) -> int:
        """The number of linearizable reads that are waiting."""
        return self._waiting

    def view(self) -> View:
        return self._raft.store.view()

    def freshness(self) -> dict[str, Any]:
        """Return the applied index, the leader and the staleness, for response headers."""
        return {
            "applied": self._raft.applied,
            "leader": self._raft.leader,
            "staleness_s": self._raft.staleness_s(),
        }

    async def barrier(self, consistency: str, max_staleness_s: float | None = None) -> None:
        """Wait until a read of `view()` meets the consistency level. Raises NoQuorum (definite), Overloaded,
        BadRequest.
        """
        if consistency == "stale":
            return
        if consistency == "bounded":
            if max_staleness_s is None:
                raise errors.BadRequest("consistency=bounded needs max_staleness, in seconds")
            staleness = self._raft.staleness_s()
            if staleness is not None and staleness <= max_staleness_s:
                return
        elif consistency != "linearizable":
            raise errors.BadRequest(f"unknown consistency {consistency!r}; use one of {', '.join(LEVELS)}")
        await self._linearizable()

    async def _linearizable(self) -> None:
        if self._waiting >= self._waiting_max:
            raise errors.Overloaded(f"{self._waiting} reads are already waiting; try again later")
        self._waiting += 1
        try:
            deadline = self._clock() + max(self._deadline_s, self._raft.pace.path_stall_s)
            index = await self._confirmed(min(deadline, self._leadership.wait_deadline()), deadline)
            if self._raft.applied < index:
                await self._applied(index, deadline)
        finally:
            self._waiting -= 1

    async def _confirmed(self, until: float, deadline: float) -> int:
        """Obtain a read index, and retry when the leadership changes. Raises NoQuorum at the deadline."""
        while True:
            version = self._leadership.version
            index = await self._read_index(until, deadline)
            if index is not None:
                return index
            if not await self._leadership.wait_for_change(version, until, deadline):
                raise self._leadership.no_quorum()

    async def _read_index(self, until: float, deadline: float) -> int | None:
        confirmed: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
        self._unconfirmed.append((until, deadline, confirmed))

        def complete(index: int | None) -> None:
            if not confirmed.done():
                confirmed.set_result(index)

        self._raft.read_index(complete)
        if self._raft.is_leader:  # any other peer has sent its request already
            self._wake()
        return await confirmed

    async def _applied(self, index: int, deadline: float) -> None:
        reached: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._for_index, (index, next(self._order), deadline, reached))
        await reached

    def after_tick(self) -> None:
        """Wake the linearizable reads whose read index has now been applied."""
        while self._for_index and self._for_index[0][0] <= self._raft.applied:
            reached = heapq.heappop(self._for_index)[3]
            if not reached.done():
                reached.set_result(None)

    def expire(self) -> None:
        """Fail the reads whose deadline has passed. Call it once per `tick_s`."""
        now = self._clock()
        for until, deadline, confirmed in self._unconfirmed:
            if not confirmed.done() and self._leadership.is_over(until, deadline):
                confirmed.set_result(None)
        self._unconfirmed = [read for read in self._unconfirmed if not read[2].done()]
        if self._for_index:
            self._expire_applied(now, self._leadership.lost_for_long() and not reaches_majority(self._raft))

    def _expire_applied(self, now: float, leaderless: bool) -> None:
        """Fail the reads whose read index was not applied by their deadline. If `leaderless`, fail all that wait for
        their index, since there is no leader to catch up with.
        """
        for _, _, deadline, reached in self._for_index:
            if (leaderless or deadline <= now) and not reached.done():
                reached.set_exception(self._leadership.no_quorum() if leaderless else errors.NoQuorum(_BEHIND))
        self._for_index = [read for read in self._for_index if not read[3].done()]
        heapq.heapify(self._for_index)
