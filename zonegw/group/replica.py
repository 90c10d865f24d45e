"""One peer of a group: the registry's Raft engine, with the zone's database as its state.

A peer without an API address is a **witness**: it has the log and votes. If it is elected, because no gateway has the
whole log, it brings one up to date and transfers leadership.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from raftreg import errors as engine_errors
from raftreg.config import MIB, Timing
from raftreg.config import Limits as EngineLimits
from raftreg.credentials.holder import Holder
from raftreg.links.addresses import Addresses
from raftreg.links.frames import FeatureLevels
from raftreg.links.network import LinkNetwork
from raftreg.links.voters import PeerLinks
from raftreg.listeners.connections import Connections
from raftreg.logs import STATE_CHANGE
from raftreg.peer.leadership import Leadership
from raftreg.peer.peer import Runtime
from raftreg.peer.reads import Reads
from raftreg.peer.stuck import why_no_leader, why_recovery_waits
from raftreg.peer.ticks import TickLoop
from raftreg.peer.voter_changes import VoterChanges
from raftreg.process_end import end_process
from raftreg.raft.clock import now
from raftreg.raft.node import RaftNode
from raftreg.raft.snapshots import Fatal
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import has_store
from raftreg.storage.readers import Readers
from raftreg.storage.store import Store as PeerStore
from raftreg.storage.view import UnknownLevel, View
from zonegw.config.group import GroupRules
from zonegw.config.limits import Limits
from zonegw.errors import ConfigError, DiskDamaged, NoQuorum
from zonegw.group import state
from zonegw.group.directory import PeerDirectory, PeerRecord, replica_directory
from zonegw.group.store import Rows
from zonegw.group.wording import worded

logger = logging.getLogger(__name__)

_HOUSEKEEPING_PERIOD_S = 1.0
# Reads for which the first one waits, while more keep arriving: some milliseconds.
_READS_TOGETHER_MAX = 64
# The map holds the state, the next one while a snapshot arrives, and the log. It is sparse.
_MAP_FACTOR = 3
# A gateway that restarts under load needs no snapshot: a minute of 300 commits per second.
_LOG_KEEP_ENTRIES, _LOG_KEEP_BYTES = 20_000, 32 * MIB


def engine_limits(limits: Limits, rules: GroupRules) -> EngineLimits:
    """The limits of the Raft engine in a gateway."""
    return EngineLimits(
        map_size_bytes=_MAP_FACTOR * limits.store_map_size_bytes, db_soft_limit_bytes=limits.store_map_size_bytes,
        disk_reserve_bytes=limits.disk_reserve_bytes, leader_wait_s=rules.leader_wait_s,
        log_keep_entries=_LOG_KEEP_ENTRIES, log_keep_bytes=_LOG_KEEP_BYTES,
    )  # fmt: skip


def _of_witness(timing: Timing) -> Timing:
    """A witness waits longer on average before it stands for election, so that a gateway mostly wins."""
    spread_s = timing.raft_max_timeout_s - timing.raft_min_timeout_s
    return replace(timing, raft_max_timeout_s=timing.raft_max_timeout_s + spread_s)


class Replica:
    """Call `start` within a running event loop. Raises ConfigError if the peer's directory or store can't be used."""

    def __init__(
        self, data_dir: Path, rules: GroupRules, limits: EngineLimits, connections: Connections, *,
        fatal: Fatal = end_process, runtime: Runtime = Runtime(),  # noqa: B008 - frozen
    ) -> None:  # fmt: skip
        self.directory = PeerDirectory(rules.directory)
        self.record = self.directory.read()
        self.name, self.limits = self.record.name, limits
        timing = _of_witness(rules.timing) if self.record.is_witness else rules.timing
        self._tick_listeners: list[Callable[[state.Changes], None]] = []
        self._period_listeners: list[Callable[[], None]] = []
        self._removed_listeners: list[Callable[[], None]] = []
        self._requirements: list[Callable[[str], bool]] = []
        self._away_before: list[str] = []
        self._changes: state.Changes = []
        self._readers_waiting: list[asyncio.Future[None]] = []
        self._confirming: asyncio.Task[None] | None = None
        self._promoting: asyncio.Task[None] | None = None
        self._housekeeping_at = now()
        self._is_removed = False
        self._stuck_before: str | None = None

        self.holder = Holder(self.directory.tls)
        client_ssl, server_ssl = self.holder.client_context(), self.holder.server_context()
        network = LinkNetwork(limits)
        try:
            self.store = _opened(replica_directory(data_dir), self.record, limits, runtime)
            self.raft = RaftNode(
                self.store, apply=self._apply, applied_index=state.applied_index, network=network, limits=limits,
                timing=timing, fatal=lambda reason: fatal(worded(reason)), threaded_snapshots=runtime.threads,
                copy_module="zonegw.group.copy_state", wall_us=runtime.now_us,
            )  # fmt: skip
        except (StoreError, UnknownLevel) as error:
            raise ConfigError(worded(str(error))) from None
        self.rows = Rows(self)
        self._readers = Readers(self.store.env, limits.snapshot_reader_max_s)
        self._ticks = TickLoop(
            self.raft, tick_s=timing.tick_s, tick_max_s=timing.turn_max_s, fatal=lambda reason: fatal(worded(reason)),
            every_period=self._every_period, after_tick=self._after_tick, watched=runtime.threads,
        )  # fmt: skip
        self.leadership = Leadership(self.raft, limits, wake=self.wake, clock=now)
        self._reads = Reads(self.raft, self.leadership, wake=self.wake, clock=now, waiting_max=1)
        self.addresses = Addresses(self.name, self.raft.members, self.record.raft, {})
        host, port = rules.raft_listen
        self._listen = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self.links = PeerLinks(
            self.raft, network, self.addresses, self._listen,
            client_ssl=client_ssl, server_ssl=server_ssl, connections=connections,
            levels=FeatureLevels(state.FORMAT, lambda: state.read_head(self.view()).format), limits=limits,
            timing=timing, wake=self.wake,
        )  # fmt: skip
        self.changes = VoterChanges(self, is_group=True)

    async def start(self) -> None:
        """Listen, dial the other peers, and run ticks."""
        await self.links.start()
        self._ticks.start()

    async def stop(self) -> None:
        """Break the links and stop the ticks. Rows can be read until `close`."""
        self._ticks.stop()
        self.raft.save_applied()  # `zonegw recover` needs to know what is committed
        tasks = [task for task in (self._confirming, self._promoting) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.links.close()

    def close(self) -> None:
        self.raft.close()

    def on_tick(self, listener: Callable[[state.Changes], None]) -> None:
        """Call `listener` after every tick, with the rows that it changed. A snapshot is not among them."""
        self._tick_listeners.append(listener)

    def on_period(self, listener: Callable[[], None]) -> None:
        """Call `listener` every `timing.tick_s`."""
        self._period_listeners.append(listener)

    def on_removed(self, listener: Callable[[], None]) -> None:
        """Call `listener` when another peer says that this one was removed from the group for good."""
        self._removed_listeners.append(listener)

    def require_of_gateways(self, works: Callable[[str], bool]) -> None:
        """Another gateway gets a vote or leadership from this peer only while `works(name)`."""
        self._requirements.append(works)

    def works(self, name: str) -> bool:
        is_witness = not self.raft.members.effect.members[name].api
        return is_witness or all(works(name) for works in self._requirements)

    # The log, for `ReplicatedStore`.

    def view(self) -> View:
        return self.store.view()

    def append(self, payload: bytes, done: Callable[[Any], None]) -> None:
        self.raft.append(payload, done)

    def wake(self) -> None:
        """Run a tick soon."""
        self._ticks.wake()

    def refusal(self) -> str | None:
        """Why a connected follower has no room for more."""
        return self.raft.storage_reports.refusal()

    def damaged(self, table: str) -> None:
        """Other peers have the row intact, so this one must not set it aside for all: it fails what needs the row, and
        stops when the group can spare it. Alone, it treats the row as a single gateway does."""
        if self.raft.others:
            self.raft.damage.report(f"the checksum of a row in the table {table} does not match")
            raise DiskDamaged(table)

    def _apply(self, view: View, index: int, payload: bytes | None) -> state.Changes | None:
        changes = state.apply(view, index, payload)
        self._changes += changes or ()
        self._ticks.progressed()
        return changes

    # The peers.

    def gateways(self) -> list[str]:
        """The voters that are no witnesses, with this one if it is such a voter."""
        members = self.raft.members.effect.members
        return sorted(name for name, member in members.items() if member.votes and member.api)

    def successor(self) -> str | None:
        """Of the other gateways that can lead now, the one with the longest log."""
        able = [name for name in self.gateways() if self.leadership.is_able(name) and self.works(name)]
        return max(able, key=lambda name: self.raft.match_index(name) or 0, default=None)

    # Reads.

    async def caught_up(self) -> None:
        """Return when this peer has applied every write that was acknowledged before the call. Raises NoQuorum.

        Calls that arrive while a read index is being confirmed share the next one.
        """
        if not self.raft.others and self.raft.status.has_applied_own_term():
            return
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._readers_waiting.append(waiter)
        if self._confirming is None or self._confirming.done():
            self._confirming = loop.create_task(self._confirm())
        await waiter

    async def _confirm(self) -> None:
        while self._readers_waiting:
            await self._gather()
            waiters, self._readers_waiting = self._readers_waiting, []
            try:
                await self._reads.barrier("linearizable")
            except engine_errors.RegistryError:
                if self.leadership.lost_for_long():  # they would wait as long again
                    waiters, self._readers_waiting = waiters + self._readers_waiting, []
                for waiter in (waiter for waiter in waiters if not waiter.done()):
                    waiter.set_exception(self.no_quorum())
            for waiter in (waiter for waiter in waiters if not waiter.done()):
                waiter.set_result(None)

    async def _gather(self) -> None:
        """Let requests that have arrived get this far. A read index costs the group as much as several reads."""
        gathered = 0
        while gathered < len(self._readers_waiting) < _READS_TOGETHER_MAX:
            gathered = len(self._readers_waiting)
            for _ in range(2):  # a request that waits for its turn takes two iterations of the event loop
                await asyncio.sleep(0)

    def no_quorum(self) -> NoQuorum:
        """The refusal of a request that found no leader in time."""
        return NoQuorum("this gateway can't reach a majority of its zone's gateways now; try again", retry_after_s=1)

    # Duties.

    def _after_tick(self, _seconds: float) -> None:
        changes, self._changes = self._changes, []
        self.leadership.after_tick()
        for listener in self._tick_listeners:
            listener(changes)
        self._reads.after_tick()

    def _every_period(self) -> None:
        self.links.check()
        self.leadership.expire()
        self._reads.expire()
        if self.record.is_witness and self.raft.is_leader and (successor := self.successor()) is not None:
            self.leadership.leave_soon(successor)
        learners = () if self.record.is_witness or not self.raft.is_leader else self.raft.members.effect.learners
        ready = [name for name in sorted(learners) if self.raft.status.is_linked(name) and self.works(name)]
        if ready and (self._promoting is None or self._promoting.done()):
            self._promoting = asyncio.get_running_loop().create_task(self._promote(ready))
        if not self._is_removed and (why := self._why_removed()) is not None:
            self._is_removed = True
            logger.error("stopping: %s", why)
            for listener in self._removed_listeners:
                listener()
        for listener in self._period_listeners:
            listener()
        if now() - self._housekeeping_at >= _HOUSEKEEPING_PERIOD_S:
            self._housekeeping_at = now()
            self._keep_house()

    def _keep_house(self) -> None:
        self._readers.check(now())
        is_full = self.store.free_disk_bytes() < self.limits.disk_reserve_bytes
        self.raft.storage_reports.report(
            "the disk of another gateway of this zone is nearly full; delete images, or free space" if is_full else None
        )
        stuck, self._stuck_before = self._stuck_before, self._stuck()
        if self._stuck_before not in (None, stuck):
            logger.error("%s", self._stuck_before)
        away, before = self._away(), self._away_before
        self._away_before = away
        if away != before:
            said = f"not connected with {', '.join(away)}" if away else "connected with all voters"
            logger.log(logging.WARNING if away else logging.INFO, "%s", said, extra=STATE_CHANGE)

    def _away(self) -> list[str]:
        return [name for name in self.raft.others if not self.raft.is_connected(name)]

    def _why_removed(self) -> str | None:
        if self.links.newer_epoch_at is not None:
            return (
                f"{self.links.newer_epoch_at} has gone on without this peer (`zonegw recover`). Move data_dir and "
                "group.directory away; `zonegw peer add` there can make a new peer of this machine"
            )
        return self.links.removed and worded(self.links.removed)

    async def _promote(self, learners: list[str]) -> None:
        """A learner becomes a voter as soon as it has caught up."""
        for name in learners:
            with suppress(engine_errors.RegistryError):
                await self.changes.promote(name)

    # Status.

    def _stuck(self) -> str | None:
        why = why_recovery_waits(self.raft) if self.raft.leader is not None else None
        if self.leadership.lost_for_long():
            why = f"{self.name} knows no leader: {why_no_leader(self.raft)}"
        return why and worded(why)

    def problem(self) -> str | None:
        """What is wrong with the group, as far as this peer knows."""
        raft, away = self.raft, self._away()
        refusals = [f"no link to {name}: {why}" for name, why in self.links.refusals().items()]
        found = [self._stuck() or (f"not connected with {', '.join(away)}" if away else None), *refusals]
        if away and not raft.status.connected and (own := self.addresses.own()) != self._listen:
            found.append(f"the others dial {self.name} at {own}, which must lead to group.raft_listen ({self._listen})")
        waiting = [name for name in sorted(raft.members.effect.learners) if not raft.status.is_linked(name)]
        found += [f"{name} has not joined at {self.addresses.raft()[name][0]}" for name in waiting if raft.is_leader]
        found += [self._readers.trouble, self.raft.snapshots.trouble, *self.raft.damage.errors(), self.holder.problem()]
        return worded("; ".join(filter(None, found))) or None

    def status(self) -> dict[str, Any]:
        """Plain values for the status document. Only the leader knows which peers are `connected` and `behind`."""
        raft = self.raft
        return {
            "name": self.name, "role": raft.role, "leader": raft.leader, "term": raft.term, "applied": raft.applied,
            "voters": len(raft.status.voters), "voters_connected": 1 + sum(map(raft.is_connected, raft.others)),
            "peers": {
                name: {**peer, "recovering": raft.status.is_known_to_recover(name)}
                for name, peer in self.changes.members().items()
            },
        }  # fmt: skip


def _opened(directory: Path, record: PeerRecord, limits: EngineLimits, runtime: Runtime) -> PeerStore:
    if not has_store(directory):
        raise ConfigError(
            f"{directory} is empty: this disk is new or was wiped, or its file system is not mounted. If its content "
            "is lost, run `zonegw rejoin`: the other peers then fill it again"
        )
    return runtime.store(
        directory, map_size_bytes=limits.map_size_bytes, peer=record.name, cluster_id=record.group_id,
        sync=runtime.sync,
    )  # fmt: skip
