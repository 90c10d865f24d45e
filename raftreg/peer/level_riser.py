"""Raises the feature level when its schedule is due, and keeps the voters' copies of that schedule equal."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress

import msgspec

from raftreg import errors
from raftreg.client.client import Client
from raftreg.model.level_schedule import Countdown, Hold, Schedule, advance
from raftreg.model.status import LevelStatus
from raftreg.peer.levels import Levels
from raftreg.peer.peer import Peer
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.workers import Worker
from raftreg.state.encoding.tables import read_head
from raftreg.state.schema import RaiseLevel

logger = logging.getLogger(__name__)

PERIOD_S = 10.0
_EXCHANGE_DEADLINE_S = 5.0
_AWAITED_SHOWN = 20


class LevelRiser:
    """Runs the schedule of `raftreg.model.level_schedule` while this peer leads, and stores this peer's copy."""

    def __init__(self, peer: Peer, levels: Levels) -> None:
        self._peer = peer
        self._levels = levels
        self._schedule = msgspec.convert(peer.store.level_schedule(), Schedule)
        self._observed: tuple[int, float] | None = None  # term and time
        self._exchanged: tuple[int, Schedule] | None = None  # the term, and what all voters have of it

    def status(self) -> LevelStatus:
        """Return the feature levels of the cluster and its processes, and when the level will rise."""
        levels = self._levels.status()
        countdown = self._schedule.countdown
        if levels["highest"] > levels["in_force"] and self._peer.raft.is_leader:
            with suppress(errors.Unavailable):  # the last step may be some seconds old
                countdown = self._advanced(0.0)
        schedule = Schedule(self._schedule.hold, countdown if countdown.level > levels["in_force"] else Countdown())
        levels["held"] = schedule.hold.is_held
        levels["awaited"] = list(schedule.countdown.awaited[:_AWAITED_SHOWN])
        levels["rises_in_s"] = schedule.rises_in_s
        return levels

    def worker(self) -> Worker:
        return Worker(self._step, PERIOD_S, waits_first=True, retry_on=(errors.RegistryError,))

    async def _step(self) -> None:
        if not self._peer.raft.is_leader:
            return
        term = self._peer.raft.term
        if self._observed is None or self._observed[0] != term:
            await self._exchange()  # an earlier leader may have counted further
        self._observe(term)
        if self._exchanged != (term, self._schedule):
            await self._exchange()
        head = read_head(self._peer.store.view())
        if head.raising:
            await self._raise(head.format)
        elif self._schedule.rises_in_s == 0 and self._exchanged == (term, self._schedule):
            await self._raise(self._schedule.countdown.level)

    def _observe(self, term: int) -> None:
        now = time.monotonic()
        passed_s = now - self._observed[1] if self._observed and self._observed[0] == term else 0.0
        self._adopt(Schedule(countdown=self._advanced(passed_s)))
        self._observed = term, now

    def _advanced(self, passed_s: float) -> Countdown:
        """Return the countdown after this leader's present observation. Raises NotLeader, NoQuorum."""
        before = self._schedule.countdown
        term = self._peer.raft.term
        if (support := self._levels.support(before.awaited)) is not None:
            return advance(before, support, term, passed_s)
        return Countdown(term, before.count + 1) if before.level else before

    async def _raise(self, wanted: int) -> None:
        target = self._levels.target(wanted)
        while (level := read_head(self._peer.store.view()).level) < target:
            command: RaiseLevel = {"op": "raise_level", "actor": {}, "level": level + 1}
            (result,) = await self._peer.proposer.propose([command])
            if "error" in result:
                raise errors.refusal(result["error"])
        logger.info("feature level %d is in force; a downgrade now needs a backup", target, extra=STATE_CHANGE)

    async def hold(self, is_held: bool) -> LevelStatus:
        """Hold the level, or let it rise again. Raises OutcomeUnknown unless a majority has stored the decision."""
        time_us = max(self._peer.time.now_us(), self._schedule.hold.time_us + 1)
        self._adopt(Schedule(hold=Hold(time_us, is_held)))
        if len(await self._exchange()) < self._peer.raft.status.majority:
            raise errors.OutcomeUnknown(
                "fewer than a majority of the voters have stored the decision: start or upgrade them, and repeat it"
            )
        return self.status()

    async def merge(self, other: Schedule) -> Schedule:
        """Merge the leader's copy of the schedule into this peer's, and return the result once it is durable."""
        self._adopt(other)
        while self._peer.store.commit_wanted:  # noqa: ASYNC110 - the next tick makes the checkpoint
            await asyncio.sleep(self._peer.timing.tick_s)
        return self._schedule

    def _adopt(self, other: Schedule) -> None:
        merged = self._schedule.merged_with(other)
        if merged != self._schedule:
            self._schedule = merged
            self._peer.store.put_level_schedule(msgspec.to_builtins(merged))
            self._peer.wake()

    async def _exchange(self) -> set[str]:
        """Send the schedule to the voters, this one included, and merge their copies. Return those that have it."""
        peer = self._peer
        term = peer.raft.term
        sent = self._schedule
        tls = peer.holder.api_client_context(observers=False) if peer.config.api_tls else None
        async with Client(peer.addresses.api(), ssl=tls, adaptive=True) as voters:
            body = {"schedule": msgspec.to_builtins(sent)}
            responses = await voters.each("POST", "level/schedule", body=body, deadline_s=_EXCHANGE_DEADLINE_S)
        stored = set()
        for response in responses.values():
            if not isinstance(response, errors.RegistryError):
                stored.add(response["peer"])
                self._adopt(msgspec.convert(response["schedule"], Schedule))
        # A voter of the previous release has no such route, and no schedule.
        without = sum(isinstance(response, errors.NotFound) for response in responses.values())
        stored &= peer.raft.status.voters
        if len(stored) + without >= len(peer.raft.status.voters):
            self._exchanged = term, sent
        return stored
