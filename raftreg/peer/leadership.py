"""Lets requests wait for a leader, and transfers leadership without failing requests.

A request that finds no leader waits here for the next one, for about as long as an election takes; longer while a
majority is linked, since the machines are then only slow, and while a peer that has just started is connecting.

During a transfer new commands wait (`holding`) while the entries under way commit. Then the leader asks a voter that
has the whole log to stand for election. The transfer ends when that voter is known to lead, and the waiting commands
are forwarded to it.

The peer calls `after_tick` and `expire`: they wake waiting requests when leadership changes or their time is up.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypedDict

from raftreg import errors
from raftreg.config import Limits
from raftreg.peer.stuck import reaches_majority, why_no_leader
from raftreg.raft.node import RaftNode
from raftreg.service.logs import STATE_CHANGE

logger = logging.getLogger(__name__)

Transferred = TypedDict("Transferred", {"from": str, "to": str | None, "took_s": float})
"""The result of a leadership transfer: the old leader, the new leader and the duration."""
NO_WAIT = -math.inf
"""The deadline for a request that must not wait for a leader."""
CONNECTING_MAX_S = 3.0
"""How long after its start a peer may need to reach a majority: two attempts to connect, on a slow link."""


@dataclass(slots=True)
class _Waiter:
    until: float
    latest: float
    changed: asyncio.Future[bool]


@dataclass(slots=True)
class _Transfer:
    """A leadership transfer in progress. If `to` is None, the leader chooses the successor."""

    to: str | None
    began: float
    deadline: float
    done: asyncio.Future[Transferred]
    asked_at: float = float("-inf")


class Leadership:
    """Lets requests wait for a leader, and carries out leadership transfers.

    `version` changes whenever the term, the leader or the link to the leader does. While `holding` is true, no new
    entry may be proposed. `wake` is called when a tick is due; `clock` is monotonic, in seconds.
    """

    def __init__(self, raft: RaftNode, limits: Limits, *, wake: Callable[[], None], clock: Callable[[], float]) -> None:
        self._raft = raft
        self._limits = limits
        self._wake = wake
        self._clock = clock
        self._busy: list[Callable[[], bool]] = []
        self._listeners: list[Callable[[], None]] = []
        self.version = 0
        self.holding = False
        self._seen = self._situation()
        self._leaderless_since: float | None = clock()
        self._connecting_until = clock() + CONNECTING_MAX_S
        self._waiting: list[_Waiter] = []
        self._transfer: _Transfer | None = None

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` whenever the term, the leader or the state of the link to the leader has changed."""
        self._listeners.append(listener)

    def delay_transfer_while(self, busy: Callable[[], bool]) -> None:
        """Delay every leadership transfer while `busy()` is true, so that entries in flight can commit first."""
        self._busy.append(busy)

    # -- waiting for a leader -------------------------------------------------------------------------------------

    @property
    def leader(self) -> str | None:
        """Name of the leader as far as this peer knows."""
        return self._raft.leader

    def wait_deadline(self) -> float:
        """Return the deadline until which a request that arrives now waits for a leader. `is_over` may extend it."""
        return self._clock() + self._limits.leader_wait_s

    def is_over(self, until: float, latest: float) -> bool:
        """Return whether a request should stop waiting for a leader.

        The deadline is `until`. While a majority is connected, or this peer is still connecting after its start, it is
        extended by the time that a transfer may take, but not beyond `latest`.
        """
        now = self._clock()
        if now < until:
            return False
        expects_leader = now < self._connecting_until or reaches_majority(self._raft)
        return not expects_leader or now >= min(latest, until + self._raft.pace.transfer_max_s)

    def lost_for_long(self) -> bool:
        """Return whether no leader has been known for longer than `leader_wait_s`."""
        since = self._leaderless_since
        return since is not None and self._clock() - since > self._limits.leader_wait_s

    async def wait_for_leader(self, until: float | None = None, latest: float = math.inf) -> str:
        """Wait until a leader is known, and return its name. Raises NoQuorum at the deadline; see `is_over`."""
        deadline = self.wait_deadline() if until is None else until
        while (leader := self._raft.leader) is None:
            if not await self.wait_for_change(self.version, deadline, latest):
                raise self.no_quorum()
        return leader

    async def wait_for_change(self, version: int, until: float, latest: float = math.inf) -> bool:
        """Wait until the leadership has changed since `version`, and return True. Return False at the deadline; see
        `is_over`.
        """
        if self.is_over(until, latest):
            return False
        if version != self.version:
            return True
        waiter = _Waiter(until, latest, asyncio.get_running_loop().create_future())
        self._waiting.append(waiter)
        return await waiter.changed

    def no_quorum(self) -> errors.NoQuorum:
        """Return the error for a request that found no confirmed leader in time. It lists the disconnected voters."""
        away = [peer for peer in self._raft.others if not self._raft.is_connected(peer)]
        if self._raft.leader is not None and reaches_majority(self._raft):
            message = f"no majority has confirmed the leader {self._raft.leader} in time; the voters may be overloaded"
            return errors.NoQuorum(message, not_connected=away)
        return errors.NoQuorum(f"{self._raft.name} knows no leader: {why_no_leader(self._raft)}", not_connected=away)

    def _situation(self) -> tuple[int, str | None, bool]:
        status = self._raft.status
        leader = status.leader
        return status.core.term, leader, leader in status.connected

    def after_tick(self) -> None:
        """Wake waiting requests when leadership has changed, and continue a transfer."""
        if self._clock() < self._connecting_until and reaches_majority(self._raft):
            self._connecting_until = -math.inf
        situation = self._situation()
        if situation != self._seen:
            self._seen = situation
            self._notify(situation[1])
        if self._transfer is not None:
            self._advance(self._transfer)

    def _notify(self, leader: str | None) -> None:
        self.version += 1
        state = f"{leader} leads" if leader else "no leader is known"
        logger.info("term %d: %s", self._raft.term, state, extra=STATE_CHANGE)
        if leader is not None:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._clock()
        waiting = self._waiting
        self._waiting = []
        for waiter in waiting:
            _settle(waiter.changed, True)
        for listener in self._listeners:
            listener()

    def expire(self) -> None:
        """Wake the requests whose wait for a leader has timed out. Call it once per `tick_s`."""
        for waiter in self._waiting:
            if self.is_over(waiter.until, waiter.latest):
                _settle(waiter.changed, False)
        self._waiting = [waiter for waiter in self._waiting if not waiter.changed.done()]

    # -- transfer -------------------------------------------------------------------------------------------------

    async def transfer(self, to: str | None = None) -> Transferred:
        """Transfer leadership to a voter, and return when it leads. The default is a healthy voter with the longest
        log.

        Raises NotLeader or NoQuorum if this peer does not lead, and BadRequest if `to` is not a voter. Raises
        TransferFailed if another transfer is running, or if the successor can't take over or hasn't within
        `transfer_max_s`; this peer then usually still leads.
        """
        return await asyncio.shield(self.begin(to))  # the caller may be cancelled; the transfer goes on

    def begin(self, to: str | None = None) -> asyncio.Future[Transferred]:
        """Start a leadership transfer, and return a future for its result. See `transfer` for the errors."""
        raft = self._raft
        now = self._clock()
        if not raft.is_leader:
            raise self.no_quorum() if raft.leader is None else errors.NotLeader(raft.leader)
        if to is not None and to != raft.name and to not in raft.others:
            raise errors.BadRequest(
                f"{to[:80]!r} is not a voter; the voters are {', '.join((raft.name, *raft.others))}"
            )
        if self._transfer is not None:
            raise errors.TransferFailed("another leadership transfer is under way; retry when it has ended")
        done: asyncio.Future[Transferred] = asyncio.get_running_loop().create_future()
        done.add_done_callback(_log)
        transfer = _Transfer(to, now, now + self._raft.pace.transfer_max_s, done)
        if to == raft.name:
            done.set_result(self._result(transfer))
        else:
            self._transfer = transfer
            self._advance(transfer)
        return done

    async def leave(self) -> None:
        """Transfer leadership because this peer is about to stop. Returns when that has succeeded or failed."""
        if self._transfer is not None:
            await asyncio.wait({self._transfer.done})
        if not self._raft.is_leader or not self._raft.others:
            return
        with contextlib.suppress(errors.RegistryError):  # logged; the others elect a leader when this peer is gone
            await self.transfer()

    def leave_soon(self, to: str | None = None) -> None:
        """Start a leadership transfer in the background, if this peer leads and none is in progress."""
        if self._transfer is None and self._raft.is_leader:
            self.begin(to)

    def _advance(self, transfer: _Transfer) -> None:
        """Advance a leadership transfer after a tick. Its stages are: wait for the target to catch up, hold back new
        commands, request the target's candidacy, and wait until it leads.
        """
        raft = self._raft
        now = self._clock()
        if not raft.is_leader:
            self._see_successor(transfer, now)
            return
        target = self._target(transfer.to)
        if target is None or now >= transfer.deadline:
            self._end(transfer, self._obstacle(transfer.to))
            return
        lag = raft.journal.last_index - (raft.match_index(target) or 0)
        if not self.holding and lag <= self._limits.transfer_lag_entries_max:
            self.holding = True
        if (
            lag == 0
            and not any(busy() for busy in self._busy)
            and now - transfer.asked_at >= self._raft.pace.election_min_s
        ):
            # Only a voter with the whole log can win. The request is repeated, since it may be lost with its link.
            if raft.transfer_leadership(target):
                transfer.asked_at = now
            self._wake()

    def _see_successor(self, transfer: _Transfer, now: float) -> None:
        leader = self._raft.leader
        if leader is not None and transfer.to in (None, leader):
            self._end(transfer)
        elif leader is not None:
            self._end(transfer, f"{leader} leads now, not {transfer.to}")
        elif now >= transfer.deadline:
            self._end(transfer, "no successor was elected in time")

    def _end(self, transfer: _Transfer, failure: str | None = None) -> None:
        self._transfer = None
        self.holding = False
        if not transfer.done.done():
            if failure is None:
                transfer.done.set_result(self._result(transfer))
            else:
                transfer.done.set_exception(errors.TransferFailed(failure, leader=self._raft.leader))
        self._wake()

    def _result(self, transfer: _Transfer) -> Transferred:
        return {"from": self._raft.name, "to": self._raft.leader, "took_s": self._clock() - transfer.began}

    def _target(self, to: str | None) -> str | None:
        """Return the voter to transfer leadership to, or None if no suitable one can take over. Unless `to` names it,
        prefer a voter that is neither slow nor out of space, and then the one with the longest log.
        """
        able = [peer for peer in self._raft.others if to in (None, peer) and self.is_able(peer)]
        return max(able, key=lambda peer: (self.is_fit(peer), self._raft.match_index(peer) or 0, peer), default=None)

    def is_able(self, peer: str) -> bool:
        """Return whether another voter can take over leadership: it is connected, is not recovering, and its clock is
        not known to be wrong.
        """
        return (
            peer in self._raft.others
            and self._raft.is_connected(peer)
            and not self._raft.is_recovering(peer)
            and peer not in self._raft.clocks.wrong()
        )

    def is_fit(self, peer: str) -> bool:
        """Return whether another voter is a good choice as the next leader: it reports neither a mostly blocked event
        loop nor a lack of space.
        """
        return not self._raft.slowness.is_blocked(peer) and peer not in self._raft.storage_reports.of_others()

    def _unable(self, peer: str) -> str:
        if not self._raft.is_connected(peer):
            return "is unreachable"
        if self._raft.is_recovering(peer):
            return "is recovering, and cannot lead before that has ended"
        return f"has a wrong clock; see `{self._raft.store.program.name} status`"

    def _obstacle(self, to: str | None) -> str:
        """Return the error message for a leadership transfer that found no successor or timed out."""
        target = self._target(to)
        if target is None and to is None:
            return "no other voter is connected and able to lead"
        if target is None:
            return f"{to} {self._unable(to or '')}"
        missing = self._raft.journal.last_index - (self._raft.match_index(target) or 0)
        return f"{target} did not take over within {self._raft.pace.transfer_max_s:g} s; it lacks {missing} entries"


def _settle(changed: asyncio.Future[bool], outcome: bool) -> None:
    if not changed.done():
        changed.set_result(outcome)


def _log(done: asyncio.Future[Transferred]) -> None:
    error = done.exception()
    if error is not None:
        logger.warning("leadership was not transferred: %s", error)
    else:
        logger.info(
            "%s leads now; the leadership transfer took %.0f ms", done.result()["to"], done.result()["took_s"] * 1000
        )
