"""One peer of a group: the Raft host, with the zone's database as its state.

A peer without an API address is a **witness**: it has the log and votes. If it is elected, for example because no
gateway has the whole log, it brings a gateway up to date and transfers leadership to it.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from raftreg import errors as engine_errors
from raftreg.config import MIB, Timing
from raftreg.config import Limits as EngineLimits
from raftreg.credentials.holder import CertificateHolder
from raftreg.links.frames import FeatureLevels
from raftreg.links.voters import PeerLinks
from raftreg.listeners.connections import Connections
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.peer.host import Endpoint, Host, Runtime, StateMachine
from raftreg.peer.voter_changes import VoterChanges
from raftreg.raft.clock import now
from raftreg.raft.founding import Standing
from raftreg.raft.snapshots import Fatal
from raftreg.service.failed_start import closed_on_failure
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.problems import messages_of
from raftreg.service.process_end import end_process
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import has_store
from raftreg.storage.program import Program
from raftreg.storage.store import Store as PeerStore
from raftreg.storage.view import UnknownLevel, View
from zonegw import errors
from zonegw.config.group import GroupRules
from zonegw.config.limits import Limits
from zonegw.errors import ConfigError, DiskDamaged, NoQuorum
from zonegw.group import state
from zonegw.group.directory import PeerDirectory, PeerRecord, replica_directory
from zonegw.group.scrub import STATE_CHECKS
from zonegw.group.store import Rows

logger = logging.getLogger(__name__)

PROGRAM = Program(
    "zonegw", "group", recover="`zonegw recover`", scrub="restart them one by one, which makes each scrub its rows"
)
_ERRORS: dict[int, type[errors.GatewayError]] = {
    kind.http_status: kind for kind in (errors.BadRequest, errors.NotFound, errors.Conflict, errors.OutcomeUnknown)
}
# After a start or a pause of this peer, its links to running peers are open within this time.
_RELINK_S = 1.0
# The most reads that are gathered to share one read index, while more keep arriving: some milliseconds' worth.
_READS_TOGETHER_MAX = 64
_GATHER_MAX_S = 0.02
# How long reads wait for a leader that is alive but slow. Below the timeouts of load balancers and clients.
_SLOW_LEADER_MAX_S = 20.0
# The map holds the state, the next one while a snapshot arrives, and the log. It is sparse.
_MAP_FACTOR = 3
# A gateway that restarts under load needs no snapshot: a minute of 300 commits per second.
_LOG_KEEP_ENTRIES = 20_000
_LOG_KEEP_BYTES = 32 * MIB


def engine_limits(limits: Limits, rules: GroupRules) -> EngineLimits:
    """Derive the Raft engine's limits from the gateway's limits and the group's settings."""
    growth = max(1, limits.store_soft_limit_bytes / EngineLimits.db_soft_limit_bytes)
    return EngineLimits(
        map_size_bytes=_MAP_FACTOR * limits.store_map_size_bytes,
        db_soft_limit_bytes=limits.store_map_size_bytes,
        disk_reserve_bytes=limits.disk_reserve_bytes,
        leader_wait_s=rules.leader_wait_s,
        log_keep_entries=_LOG_KEEP_ENTRIES,
        log_keep_bytes=_LOG_KEEP_BYTES,
        snapshot_reader_max_s=growth * EngineLimits.snapshot_reader_max_s,
    )


def to_gateway_error(error: engine_errors.RegistryError) -> errors.GatewayError:
    """Convert an error of the Raft engine into the corresponding GatewayError."""
    if isinstance(error, engine_errors.NotLeader):
        return errors.NotLeader(error.message)
    return _ERRORS.get(error.http_status, errors.Unavailable)(error.message)


def _witness_timing(timing: Timing) -> Timing:
    """Return `timing` with a longer average election timeout for a witness, so that a gateway usually wins
    elections.
    """
    spread_s = timing.raft_max_timeout_s - timing.raft_min_timeout_s
    return replace(timing, raft_max_timeout_s=timing.raft_max_timeout_s + spread_s)


class Replica(Host):
    """The Raft node of a gateway or witness, whose state machine is the zone's database.

    Call `start` within a running event loop. The constructor raises ConfigError if the peer's directory or Raft store
    can't be used.
    """

    links: PeerLinks

    def __init__(
        self,
        data_dir: Path,
        rules: GroupRules,
        limits: EngineLimits,
        connections: Connections,
        *,
        fatal: Fatal = end_process,
        runtime: Runtime = Runtime(),  # noqa: B008 - frozen
    ) -> None:
        self.directory = PeerDirectory(rules.directory)
        self.record = self.directory.read()
        timing = _witness_timing(rules.timing) if self.record.is_witness else rules.timing
        self._tick_listeners: list[Callable[[state.Changes], None]] = []
        self._period_listeners: list[Callable[[], None]] = []
        self._leave_listeners: list[Callable[[str | None], None]] = []
        self._requirements: list[Callable[[str], bool]] = []
        self._disconnected_before: list[str] = []
        self._changes: state.Changes = []
        self._readers_waiting: list[asyncio.Future[None]] = []
        self._confirming: asyncio.Task[None] | None = None
        self._promoting: asyncio.Task[None] | None = None
        self._fail_fast_readers: dict[asyncio.Future[None], None] = {}
        self._alone_since: float | None = None
        self._declared = rules.members
        self._newcomers = set[str]()

        host, port = rules.raft_listen
        self._listen = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        endpoint = Endpoint(self._listen, self.record.raft, {}, CertificateHolder(self.directory.tls), connections)
        # A hello has the registry's feature level that its sender supports, and must not be below the state's format.
        self.supported_level = FEATURE_LEVEL
        levels = FeatureLevels(self.supported_level, lambda: state.read_head(self.view()).format)
        machine = StateMachine(state.apply, state.applied_index, levels, STATE_CHECKS)
        try:
            store = _open_raft_store(replica_directory(data_dir), self.record, limits, runtime)
            with closed_on_failure(store.close):
                super().__init__(
                    store, machine, endpoint, limits, timing, fatal=fatal, runtime=runtime, shares_disk=True
                )
        except (StoreError, UnknownLevel) as error:
            raise ConfigError(str(error)) from None
        self._housekeeping_at = now()  # no link is missed before it could be made
        self.rows = Rows(self)
        self.changes = VoterChanges(self, is_group=True)

    async def stop(self) -> None:
        await super().stop()
        tasks = [task for task in (self._confirming, self._promoting) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def on_tick(self, listener: Callable[[state.Changes], None]) -> None:
        """Call `listener` after every Raft tick with the rows that it changed, excluding those of an installed
        snapshot.
        """
        self._tick_listeners.append(listener)

    def on_period(self, listener: Callable[[], None]) -> None:
        """Call `listener` every `timing.tick_s`, or with every heartbeat while this peer is idle."""
        self._period_listeners.append(listener)

    def on_leave(self, listener: Callable[[str | None], None]) -> None:
        """Call `listener(successor)` when this leader should transfer leadership."""
        self._leave_listeners.append(listener)

    def require_of_gateways(self, works: Callable[[str], bool]) -> None:
        """Add a condition, `works(name)`, that a gateway must meet before this peer makes that gateway a voter or the
        leader.
        """
        self._requirements.append(works)

    def works(self, name: str) -> bool:
        is_witness = not self.raft.members.effect.members[name].api
        return is_witness or all(works(name) for works in self._requirements)

    # The log, for `ReplicatedStore`.

    def view(self) -> View:
        return self.store.view()

    def append(self, payload: bytes, done: Callable[[Any], None]) -> None:
        self.raft.append(payload, done)

    def refusal(self) -> str | None:
        """Return the message for refusing new metadata if no majority of the voters has enough disk space, else
        None.
        """
        return self.raft.storage_reports.refusal()

    def free_bytes_of_others(self) -> int:
        """Return the disk space that is free at each voter of a majority without this gateway.

        Returns 0 if there is no such majority, or no other gateway with free space could lead.
        """
        reports = self.raft.storage_reports
        has_successor = any(self.can_lead(name) and reports.has_space(name) for name in self.gateways())
        return reports.free_bytes_of_others() if has_successor else 0

    def damaged(self, table: str) -> None:
        """Handle a checksum mismatch in a row of `table`: report local corruption and raise DiskDamaged.

        Other peers have the row intact, so this peer must not quarantine it for all. It fails the operations that need
        the row, and stops when the group can spare it. A group's only peer does nothing here, and treats the row as a
        single gateway does.
        """
        if self.raft.others:
            self.raft.damage.report(f"the checksum of a row in the table {table} does not match")
            raise DiskDamaged(table)

    def _apply(self, view: View, index: int, payload: bytes | None) -> state.Changes | None:
        changes: state.Changes | None = super()._apply(view, index, payload)
        self._changes += changes or ()
        return changes

    # The peers.

    def gateways(self) -> list[str]:
        """Return the sorted names of the voters that are gateways rather than witnesses, including this peer if it is
        one.
        """
        members = self.raft.members.effect.members
        return sorted(name for name, member in members.items() if member.votes and member.api)

    def can_lead(self, voter: str) -> bool:
        return voter in self.gateways() and super().can_lead(voter) and self.works(voter)

    def _leave(self, to: str | None) -> None:
        for listener in self._leave_listeners:
            listener(to)

    def successor(self) -> str | None:
        """Choose the gateway to transfer leadership to, preferring a healthy one, then the longest log; None if none
        can lead.
        """
        able = filter(self.can_lead, self.gateways())
        return max(
            able, key=lambda name: (self.leadership.is_fit(name), self.raft.match_index(name) or 0), default=None
        )

    # Reads.

    @property
    def lacks_majority(self) -> bool:
        """Whether this peer has lacked a connected majority or a leader for a while. False during an ordinary
        election.
        """
        is_alone = self._alone_since is not None and now() - self._alone_since >= _RELINK_S
        return is_alone or self.leadership.lost_for_long()

    def _watch_majority(self) -> None:
        raft = self.raft
        reached = raft.status.voters & {self.name, *raft.status.connected}
        if len(reached) >= raft.status.majority or raft.leader in raft.status.connected:
            self._alone_since = None
        elif self._alone_since is None:
            self._alone_since = now()
        if self.lacks_majority:
            for waiter in self._fail_fast_readers:
                if not waiter.done():
                    waiter.set_exception(self.no_quorum())

    async def caught_up(self, *, waits_for_majority: bool = True) -> None:
        """Wait until this peer has applied every write that was acknowledged before the call. Raises NoQuorum.

        Calls that arrive while a read index is being confirmed share the next one. Unless it `waits_for_majority`, a
        call fails as soon as this peer `lacks_majority`.
        """
        if not self.raft.others and self.raft.status.has_applied_own_term():
            return
        if not waits_for_majority and self.lacks_majority:
            raise self.no_quorum()
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._readers_waiting.append(waiter)
        if self._confirming is None or self._confirming.done():
            self._confirming = loop.create_task(self._confirm())
        if not waits_for_majority:
            self._fail_fast_readers[waiter] = None
        try:
            await waiter
        finally:
            self._fail_fast_readers.pop(waiter, None)

    async def _confirm(self) -> None:
        while self._readers_waiting:
            await self._gather_readers()
            waiters = self._readers_waiting
            self._readers_waiting = []
            try:
                await self._barrier()
            except engine_errors.RegistryError:
                if self.leadership.lost_for_long():  # they would wait as long again
                    waiters = waiters + self._readers_waiting
                    self._readers_waiting = []
                for waiter in waiters:
                    if not waiter.done():
                        waiter.set_exception(self.no_quorum())
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    async def _barrier(self) -> None:
        until = now() + _SLOW_LEADER_MAX_S
        while True:
            stalled_s = self.raft.stalls.total_s
            try:
                return await self.reads.barrier("linearizable")
            except engine_errors.NoQuorum:
                if self.raft.leader is None or now() >= until or not self.was_busy(stalled_s):
                    raise

    def was_busy(self, stalled_s: float) -> bool:
        """Return whether load, at this peer or another, may explain a late response.

        `stalled_s` is the value that `raft.stalls.total_s` had when the wait began.
        """
        return self.raft.pace.others_are_busy or self.raft.stalls.total_s > stalled_s

    async def _gather_readers(self) -> None:
        """Wait briefly while more reads keep arriving, so that they share the cost of confirming one read index."""
        gathered = 0
        until = now() + _GATHER_MAX_S
        while gathered < len(self._readers_waiting) < _READS_TOGETHER_MAX and now() < until:
            gathered = len(self._readers_waiting)
            for _ in range(2):  # a request that waits for its turn takes two iterations of the event loop
                await asyncio.sleep(0)

    def no_quorum(self) -> NoQuorum:
        """Return the error for a request that reached no leader or quorum in time."""
        return NoQuorum("this gateway can't reach a majority of its zone's gateways now; try again", retry_after_s=1)

    # Periodic work.

    def _ticked(self, _seconds: float) -> None:
        changes = self._changes
        self._changes = []
        for listener in self._tick_listeners:
            listener(changes)

    def _every_period(self) -> None:
        super()._every_period()
        self._watch_majority()
        if self.record.is_witness and self.raft.is_leader:
            successor = self.successor()
            if successor is not None:
                self.leadership.leave_soon(successor)
        learners = () if self.record.is_witness or not self.raft.is_leader else self.raft.members.effect.learners
        ready = [name for name in sorted(learners) if self.raft.status.is_linked(name) and self.works(name)]
        if (ready or self._newcomers) and (self._promoting is None or self._promoting.done()):
            self._promoting = asyncio.get_running_loop().create_task(self._promote(ready))
        for listener in self._period_listeners:
            listener()

    def _standing(self, asker: str) -> Standing:
        if self.raft.is_leader and asker in self._declared and asker not in self.raft.members.effect.members:
            self._newcomers.add(asker)
        scope = PeerRecord.scope_of(self.record.zone, self.record.gateway)
        return msgspec.structs.replace(super()._standing(asker), scope=scope)

    def _growth_refusal(self) -> str | None:
        if self.store.free_disk_bytes() >= self.limits.disk_reserve_bytes:
            return None
        return f"the disk of this zone's peer {self.name} is nearly full; free some space there"

    def _keep_house(self) -> None:
        super()._keep_house()
        disconnected = self._disconnected_voters()
        before = self._disconnected_before
        self._disconnected_before = disconnected
        if disconnected != before:
            message = f"not connected with {', '.join(disconnected)}" if disconnected else "connected with all voters"
            logger.log(logging.WARNING if disconnected else logging.INFO, "%s", message, extra=STATE_CHANGE)

    def _disconnected_voters(self) -> list[str]:
        return [name for name in self.raft.others if not self.raft.is_connected(name)]

    def _why_removed(self) -> str | None:
        if self.links.newer_epoch_at is not None:
            return (
                f"{self.links.newer_epoch_at} has recovered the group without this peer (`zonegw recover`). Move "
                "data_dir and group.directory away; then `zonegw peer add` at that gateway can add this machine as a "
                "new peer"
            )
        return super()._why_removed()

    async def _promote(self, learners: list[str]) -> None:
        """Add the statically configured gateways that want to join as learners, and promote the learners that have
        caught up.
        """
        while self._newcomers:
            name = self._newcomers.pop()
            try:
                await self.changes.add(name, *self._declared[name])
            except engine_errors.RegistryError as error:
                logger.warning("gateway %s can't be added to the group yet: %s", name, error.message)
        for name in learners:
            with suppress(engine_errors.RegistryError):
                await self.changes.promote(name)

    # Status.

    def describe_problems(self) -> str | None:
        """Return a status message with the group's problems that this peer knows, or None if there are none."""
        raft = self.raft
        disconnected = self._disconnected_voters()
        problems = [f"not connected with {', '.join(disconnected)}"] if disconnected and not self._stuck() else []
        problems += messages_of(self.problems())
        problems += raft.storage_reports.of_others().values()
        if disconnected and not raft.status.connected and (own := self.addresses.own()) != self._listen:
            problems.append(
                f"other peers connect to {self.name} at {own}, which must lead to group.raft_listen ({self._listen})"
            )
        waiting = [name for name in sorted(raft.members.effect.learners) if not raft.status.is_linked(name)]
        problems += [f"{name} has not joined at {self.addresses.raft()[name][0]}" for name in waiting if raft.is_leader]
        return "; ".join(filter(None, [*problems, self.holder.problem.text])) or None

    def status(self) -> dict[str, Any]:
        """Return this peer's Raft status for the status document. Only the leader knows the peers' `connected` and
        `behind`.
        """
        raft = self.raft
        return {
            "name": self.name,
            "role": raft.role,
            "leader": raft.leader,
            "term": raft.term,
            "applied": raft.applied,
            "voters": len(raft.status.voters),
            "voters_connected": 1 + sum(map(raft.is_connected, raft.others)),
            "integrity": self.integrity.status(),
            "peers": {
                name: {**peer, "recovering": raft.status.is_known_to_recover(name)}
                for name, peer in self.changes.members().items()
            },
        }


def _open_raft_store(directory: Path, record: PeerRecord, limits: EngineLimits, runtime: Runtime) -> PeerStore:
    if not has_store(directory):
        raise ConfigError(
            f"{directory} is empty: this disk is new or was wiped, or its file system is not mounted. If its content "
            "is lost, run `zonegw rejoin`: the other peers then fill it again"
        )
    return runtime.store(
        directory,
        map_size_bytes=limits.map_size_bytes,
        peer=record.name,
        cluster_id=record.group_id,
        sync=runtime.sync,
        program=PROGRAM,
    )
