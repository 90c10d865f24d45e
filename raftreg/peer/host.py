"""The Raft host: a node with its links, ticks, reads and integrity checks, for any state machine.

A peer of the registry (`raftreg.peer.peer`) and a member of a gateway group (`zonegw.group.replica`) extend it.
"""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from raftreg.config import Limits, Timing
from raftreg.credentials.holder import CertificateHolder
from raftreg.links.addresses import Addresses
from raftreg.links.frames import FeatureLevels
from raftreg.links.from_observer import VoterLinks
from raftreg.links.network import LinkNetwork
from raftreg.links.pulse import CpuMeter, Pulse
from raftreg.links.voters import PeerLinks
from raftreg.listeners.connections import Connections
from raftreg.peer.integrity import Integrity
from raftreg.peer.leadership import Leadership
from raftreg.peer.reads import Reads
from raftreg.peer.stuck import why_recovery_waits
from raftreg.peer.succession import Succession
from raftreg.peer.ticks import TickLoop
from raftreg.raft.clock import now
from raftreg.raft.digests import StateChecks
from raftreg.raft.founding import Standing, standing_of
from raftreg.raft.messages import Busy
from raftreg.raft.node import Apply, RaftNode
from raftreg.raft.observer_node import ObserverNode
from raftreg.raft.scrub import Scrubber
from raftreg.raft.slowness import SAMPLE_S
from raftreg.raft.snapshots import Fatal
from raftreg.service.problems import Problem
from raftreg.storage.readers import Readers
from raftreg.storage.store import Store
from raftreg.storage.view import View

logger = logging.getLogger(__name__)

_HOUSEKEEPING_PERIOD_S = 1.0
_LEAVE_RETRY_S = 10.0  # The pause between attempts to give up leadership, since even a failed transfer delays writes.
# How long a checkpoint may take, or a commit may wait for the syncs of image data. After that the disk counts as hung,
# and the pulse stops.
_COMMIT_PULSE_MAX_S = 2.0


@dataclass(frozen=True)
class Runtime:
    """The system facilities that a simulation replaces: threads, fsync, the wall clock (in microseconds) and the store
    class.

    Without `sync` a commit counts as durable when it returns, and a crash drops the open transaction.
    """

    threads: bool = True
    sync: bool = True
    now_us: Callable[[], int] = lambda: time.time_ns() // 1000
    store: Callable[..., Store] = Store


@dataclass(frozen=True)
class StateMachine:
    """The functions of the state machine that a `Host` replicates. With `checks`, the state's digest is compared with
    that of other peers, and its rows are scrubbed. For `has_first_state`, see `raftreg.raft.transport`.
    """

    apply: Apply
    applied_index: Callable[[View], int]
    levels: FeatureLevels
    checks: StateChecks | None
    has_first_state: bool = False


@dataclass(frozen=True)
class Endpoint:
    """A peer's network settings and credentials. `raft` and `api` are the configured addresses by peer name, which the
    log may override.
    """

    listen: str
    raft: Mapping[str, str]
    api: Mapping[str, str]
    holder: CertificateHolder
    connections: Connections


class Host(ABC):
    """The base class of a running Raft peer, which connects the node to links, timers and reads.

    The store determines whether it is a voter or an observer. Call `start` within a running event loop. A voter whose
    ticks are overdue sends keepalives (`raftreg.links.pulse`) while it computes or makes a checkpoint. If it
    `shares_disk` with image data, it also sends them while it waits for that disk.
    """

    def __init__(
        self,
        store: Store,
        machine: StateMachine,
        endpoint: Endpoint,
        limits: Limits,
        timing: Timing,
        *,
        fatal: Fatal,
        runtime: Runtime,
        shares_disk: bool = False,
    ) -> None:
        self.name = store.identity.peer
        self.store = store
        self.limits = limits
        self.timing = timing
        self.holder = endpoint.holder
        self.connections = endpoint.connections
        self._machine = machine
        self._removed_listeners: list[Callable[[], None]] = []
        self._is_removed = False
        self._shares_disk = shares_disk
        self._cpu = CpuMeter()
        self._housekeeping_at = self._sampled_at = self._left_at = float("-inf")
        self._stuck_problem = Problem("consensus", logger, level=logging.ERROR)
        self._links_problem = Problem("links", logger, self._describe_refusals, level=logging.DEBUG)
        self._space_problem = Problem("space", logger, lambda: self.raft.storage_reports.own)
        self._voters_problem = Problem("change of voters", logger, lambda: self.raft.voters.waits_for())

        self.readers = Readers(store.env, limits.snapshot_reader_max_s)
        network = LinkNetwork(limits)
        node_class = ObserverNode if store.identity.observer else RaftNode
        self.raft = node_class(
            store,
            apply=self._apply,
            applied_index=machine.applied_index,
            network=network,
            limits=limits,
            timing=timing,
            fatal=fatal,
            threaded_snapshots=runtime.threads,
            checks=machine.checks,
            has_first_state=machine.has_first_state,
            wall_us=runtime.now_us,
        )
        self._ticks = TickLoop(
            self.raft,
            tick_s=timing.tick_s,
            tick_max_s=timing.turn_max_s,
            fatal=fatal,
            every_period=self._every_period,
            after_tick=self._after_tick,
            more_to_come=self._batch_grows,
            rest_s=self._rest_s,
            watched=runtime.threads,
            before_tick=self._before_tick,
            due_in_s=self.raft.due_in_s,
            cpu_s=time.process_time if runtime.threads else lambda: 0.0,
        )
        self.leadership = Leadership(self.raft, limits, wake=self._ticks.wake, clock=now)
        self.succession = Succession(self.raft, limits, timing, can_lead=self.can_lead, is_fit=self.leadership.is_fit)
        self.raft.on_commit(self.succession.record_commit)
        self.reads = Reads(
            self.raft,
            self.leadership,
            wake=self._ticks.wake,
            clock=now,
            waiting_max=limits.reads_waiting_max,
            deadline_s=limits.read_deadline_s,
        )
        self.integrity = Integrity(self.raft, self._scrubber(machine.checks))
        self.addresses = Addresses(self.name, self.raft.members, endpoint.raft, endpoint.api)
        self._pulse: Pulse | None = None
        if runtime.threads and not store.identity.observer:
            self._pulse = Pulse(self.holder.client_context(), timing.heartbeat_s, self._busy)
        self.links = self._make_links(network, endpoint.listen)

    def _make_links(self, network: LinkNetwork, listen: str) -> PeerLinks | VoterLinks:
        client_ssl = self.holder.client_context()
        levels = self._machine.levels
        if self.store.identity.observer:
            return VoterLinks(
                self.raft,
                network,
                self.addresses,
                client_ssl=client_ssl,
                levels=levels,
                limits=self.limits,
                timing=self.timing,
                wake=self._ticks.wake,
            )
        return PeerLinks(
            self.raft,
            network,
            self.addresses,
            listen,
            client_ssl=client_ssl,
            server_ssl=self.holder.server_context(),
            connections=self.connections,
            levels=levels,
            limits=self.limits,
            timing=self.timing,
            wake=self._ticks.wake,
            pulse=self._pulse,
            standing=self._standing,
        )

    def _scrubber(self, checks: StateChecks | None) -> Scrubber | None:
        if checks is None:
            return None
        found = self.raft.damage.report
        return Scrubber(self.store, begin_pass=checks.begin_pass, found=found, limits=self.limits, timing=self.timing)

    def on_removed(self, listener: Callable[[], None]) -> None:
        """Call `listener` when this peer learns that it was removed from the cluster and must stop."""
        self._removed_listeners.append(listener)

    def wake(self) -> None:
        """Run a tick soon."""
        self._ticks.wake()

    async def start(self) -> None:
        """Connect to the voters and start running ticks. A voter also listens on its Raft port."""
        self.raft.storage_reports.report(self._growth_refusal())
        await self.links.start()
        self._ticks.start()
        if self._pulse is not None:
            self._pulse.start()

    async def stop(self) -> None:
        """Stop the ticks, break the links, and make a last checkpoint. The state can be read until `close`."""
        self._ticks.stop()
        if self._pulse is not None:
            self._pulse.stop()
        await self.links.close()
        self.raft.save_applied()

    def close(self) -> None:
        """Close the Raft node and its store. The open LMDB transaction is discarded, but nothing acknowledged is
        lost.
        """
        self.raft.close()

    # -- hooks for subclasses -------------------------------------------------------------------------------------

    @abstractmethod
    def _ticked(self, seconds: float) -> None:
        """Do the subclass's work after each Raft tick. `seconds` is the tick's duration."""

    @abstractmethod
    def _growth_refusal(self) -> str | None:
        """Return why this peer lacks the free space for more data, or None if it has enough."""

    def _standing(self, asker: str) -> Standing:
        """Return the response to the bootstrap query of a voter with an empty disk."""
        return standing_of(self.raft, asker)

    def _batch_grows(self) -> bool:
        """Return whether the next tick should wait briefly, so that more requests join its batch."""
        return False

    def can_lead(self, voter: str) -> bool:
        """Return whether another voter can take over leadership, as far as this leader knows."""
        return self.leadership.is_able(voter)

    def _leave(self, to: str | None) -> None:
        """Begin to transfer leadership."""
        self.leadership.leave_soon(to)

    # -- every tick -----------------------------------------------------------------------------------------------

    def _before_tick(self) -> None:
        if stalled_s := self.raft.stalls.end():
            self.raft.status.postpone_timeouts(stalled_s)

    def _busy(self) -> Busy | None:
        """Return the keepalive to send if a tick is overdue but this peer doesn't hang, or else None. Runs in the
        `Pulse` thread.
        """
        is_stalled = self.raft.stalls.present_s > 0
        self._cpu.sample(now(), time.process_time() - time.thread_time(), is_stalled=is_stalled)
        if self._shares_disk or self.raft.commits.is_checkpointing:
            is_alive = self._ticks.stuck_s <= _COMMIT_PULSE_MAX_S
        else:
            # A starved leader may be too slow even for its transfer. Without a pulse, an election replaces it.
            is_alive = self._cpu.is_computing and not (self.raft.is_leader and now() - self._left_at < _LEAVE_RETRY_S)
        if not (is_stalled and is_alive):
            return None
        return Busy(type="busy", term=self.raft.term, leader=self.raft.core.leader)

    def _apply(self, view: View, index: int, payload: bytes | None) -> Any:
        result = self._machine.apply(view, index, payload)
        self._ticks.record_progress()
        return result

    def _rest_s(self) -> float:
        if self.reads.pending or self.integrity.hurries:
            return 0.0
        return min(self.raft.rest_s(), self.timing.link_ping_s / 2)  # heartbeats may be rarer than pings

    def _after_tick(self, seconds: float) -> None:
        self.leadership.after_tick()
        self.reads.after_tick()
        self._ticked(seconds)

    def _every_period(self) -> None:
        self.links.check()
        if now() - self._housekeeping_at >= _HOUSEKEEPING_PERIOD_S:
            self._housekeeping_at = now()
            self._keep_house()
        if now() - self._sampled_at >= SAMPLE_S:
            self._sampled_at = now()
            self._check_fitness()
        if not self._is_removed and (why := self._why_removed()) is not None:
            self._is_removed = True
            logger.error("stopping: %s", why)
            for listener in self._removed_listeners:
                listener()
        self.leadership.expire()
        self.reads.expire()
        self.integrity.tick()

    def _keep_house(self) -> None:
        self.readers.check(now())
        self.raft.storage_reports.report(self._growth_refusal())
        self._stuck_problem.set(self._stuck())

    def _check_fitness(self) -> None:
        """Sample how much the event loop is blocked, and give up leadership if another voter is much fitter."""
        self.raft.slowness.sample(self._ticks.blocking)
        self._cpu.is_replaceable = self.raft.is_leader and any(map(self.can_lead, self.raft.slowness.quick_voters()))
        if transfer := self.succession.decide():
            self._give_way(transfer.reason, transfer.to)

    def _give_way(self, why: str, to: str | None = None) -> None:
        """Start a leadership transfer because of this leader's own problem `why`, at most once per `_LEAVE_RETRY_S`."""
        if self.raft.is_leader and now() - self._left_at >= _LEAVE_RETRY_S:
            self._left_at = now()
            logger.warning("%s; transferring leadership", why)
            self.raft.slowness.record_resignation()
            self._leave(to)

    def _why_removed(self) -> str | None:
        return self.links.removed if isinstance(self.links, PeerLinks) else None

    # -- status ---------------------------------------------------------------------------------------------------

    def problems(self) -> list[Problem]:
        """Return the kinds of problems that consensus or this peer's data can have."""
        self._stuck_problem.set(self._stuck())
        return [
            self._stuck_problem,
            self.raft.damage.problem,
            self.raft.commits.problem,
            self.raft.recovery.loss,
            self._links_problem,
            self.succession.problem,
            self._space_problem,
            self.readers.problem,
            self.raft.snapshots.spool.problem,
            self.raft.snapshots.problem,
            self.raft.snapshots.receiving,
            self._voters_problem,
        ]

    def _describe_refusals(self) -> list[str]:
        return [f"no link to {name}: {why}" for name, why in self.links.refusals().items()]

    def _stuck(self) -> str | None:
        if self.raft.leader is not None:
            return why_recovery_waits(self.raft)
        return self.leadership.no_quorum().message if self.leadership.lost_for_long() else None
