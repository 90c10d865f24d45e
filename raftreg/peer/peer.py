"""One voter or observer without the HTTP API: store, Raft node, links, ticks, proposer and reads.

`raftreg.main` adds the API. Benchmarks and tests use this class as it is, several in one process.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from raftreg.config import PeerConfig
from raftreg.credentials.holder import Holder
from raftreg.links.addresses import Addresses
from raftreg.links.frames import FeatureLevels
from raftreg.links.from_observer import VoterLinks
from raftreg.links.network import LinkNetwork
from raftreg.links.voters import PeerLinks
from raftreg.listeners.connections import Connections
from raftreg.peer.integrity import Integrity
from raftreg.peer.leadership import Leadership
from raftreg.peer.proposer import Proposer
from raftreg.peer.reads import Reads
from raftreg.peer.registry_time import RegistryTime
from raftreg.peer.stuck import why_recovery_waits
from raftreg.peer.ticks import TickLoop
from raftreg.process_end import end_process
from raftreg.raft.clock import now
from raftreg.raft.digests import StateChecks
from raftreg.raft.node import Apply, RaftNode
from raftreg.raft.observer_node import ObserverNode
from raftreg.raft.scrub import Scrubber
from raftreg.raft.snapshots import Fatal
from raftreg.state import tables
from raftreg.state.schema import Command
from raftreg.state.tables import View
from raftreg.storage.errors import StoreError
from raftreg.storage.readers import Readers
from raftreg.storage.store import Store
from raftreg.stored_peer import readable

logger = logging.getLogger(__name__)

_SLOW_COMMITS_MAX = 5
_SLOW_COMMIT_FRACTION = 0.5  # of the shortest election timeout
_HOUSEKEEPING_PERIOD_S = 1.0
# Of one caller in an iteration. An entry costs the three peers as much as five writes in it, so it should hold many.
_REQUESTS_AT_ONCE = 32
_BUSY_REQUESTS = 8  # fewer that wait for a tick are no load, and are not delayed for a flood of other requests
_LEAVE_RETRY_S = 10.0  # a transfer that fails has held writes back


@dataclass(frozen=True)
class Runtime:
    """What a simulation replaces of the machine: threads, fsync, the wall clock in microseconds, and the store's class.

    Without `sync` a commit counts as durable when it returns, and a crash drops the open transaction.
    """

    threads: bool = True
    sync: bool = True
    now_us: Callable[[], int] = lambda: time.time_ns() // 1000
    store: Callable[..., Store] = Store


def _wrong_kind(config: PeerConfig) -> str:
    ours, other = ("an observer", "a voter") if config.observer else ("a voter", "an observer")
    return (
        f"{config.data_dir} holds the store of {other}, but the configuration is that of {ours}; correct `data_dir` or "
        "`observer`. Neither can become the other: make a new one with `raftreg observer add`, or `raftreg rejoin`."
    )


class Peer:
    """A running voter, or an observer if the configuration says so. Call `start` within a running event loop.

    `apply`, `applied_index` and `admit` are the state machine; `admit` raises for commands that the state does not
    accept yet. With `checks` the state is verified: its digest is compared with that of other peers, and its rows are
    scrubbed.
    """

    def __init__(
        self,
        config: PeerConfig,
        *,
        apply: Apply,
        applied_index: Callable[[View], int],
        fatal: Fatal = end_process,
        runtime: Runtime = Runtime(),
        checks: StateChecks | None = None,
        admit: Callable[[View, Sequence[Command]], None] = lambda _view, _commands: None,
    ) -> None:
        limits, timing = config.limits, config.timing
        self.config, self.limits = config, limits
        self.holder = Holder(config.tls)
        self._tick_listeners: list[Callable[[float], None]] = []
        self._apply_listeners: list[Callable[[], None]] = []
        self._removed_listeners: list[Callable[[], None]] = []
        self._slow_commits = 0
        self._applied_before = 0
        self._housekeeping_at = 0.0
        self._left_at = float("-inf")
        self._stuck_before: str | None = None
        self._full: str | None = None
        self.store = readable(
            runtime.store(
                config.data_dir,
                map_size_bytes=limits.map_size_bytes,
                peer=config.name,
                peers=config.cluster_peers,
                sync=runtime.sync,
            )
        )
        self.readers = Readers(self.store.env, limits.snapshot_reader_max_s)
        if self.store.identity.observer != config.observer:
            self.store.close()
            raise StoreError(_wrong_kind(config))
        network = LinkNetwork(limits)
        self.raft = (ObserverNode if config.observer else RaftNode)(
            self.store,
            apply=self._noticed(apply),
            applied_index=applied_index,
            network=network,
            limits=limits,
            timing=timing,
            fatal=fatal,
            threaded_snapshots=runtime.threads,
            checks=checks,
            wall_us=runtime.now_us,
        )
        self.raft.on_commit(self._committed)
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
        )
        self.leadership = Leadership(self.raft, limits, wake=self._ticks.wake, clock=now)
        self.time = RegistryTime(
            config.name,
            self.raft.clocks,
            wall_us=runtime.now_us,
            state_us=lambda: tables.read_head(self.store.view()).time_us,
            has_applied_log=self.raft.status.has_applied_own_term,
        )
        self.proposer = Proposer(
            self.raft,
            limits,
            self.leadership,
            wake=self._ticks.wake,
            full=self.full,
            admit=lambda commands: admit(self.store.view(), commands),
            now_us=self.time.now_us,
            may_date=self.time.may_date,
            clock=now,
        )
        self.reads = Reads(
            self.raft,
            self.leadership,
            wake=self._ticks.wake,
            clock=now,
            waiting_max=limits.reads_waiting_max,
            deadline_s=limits.read_deadline_s,
        )
        self.integrity = Integrity(self.raft, self._scrubber(checks))
        self.connections = Connections(limits, _REQUESTS_AT_ONCE)
        self.addresses = Addresses(config.name, self.raft.members, config.raft_peers, config.api_peers)
        self.links = self._make_links(network)

    def _noticed(self, apply: Apply) -> Apply:
        """`apply`, which tells the watchdog that it got on."""

        def applied(view: View, index: int, payload: bytes | None) -> Any:
            result = apply(view, index, payload)
            self._ticks.progressed()
            return result

        return applied

    def _make_links(self, network: LinkNetwork) -> PeerLinks | VoterLinks:
        config, client_ssl = self.config, self.holder.client_context()
        levels = FeatureLevels(tables.FEATURE_LEVEL, lambda: tables.read_head(self.store.view()).format)
        if config.observer:
            return VoterLinks(
                self.raft,
                network,
                self.addresses,
                client_ssl=client_ssl,
                levels=levels,
                limits=config.limits,
                timing=config.timing,
                wake=self._ticks.wake,
            )
        return PeerLinks(
            self.raft,
            network,
            self.addresses,
            config.raft_listen,
            client_ssl=client_ssl,
            server_ssl=self.holder.server_context(),
            connections=self.connections,
            levels=levels,
            limits=config.limits,
            timing=config.timing,
            wake=self._ticks.wake,
        )

    def _scrubber(self, checks: StateChecks | None) -> Scrubber | None:
        if checks is None:
            return None
        return Scrubber(
            self.store,
            begin_pass=checks.begin_pass,
            found=self.raft.damage.report,
            limits=self.config.limits,
            timing=self.config.timing,
        )

    def on_tick(self, listener: Callable[[float], None]) -> None:
        """Call `listener(seconds)` after every tick, with the time that it took."""
        self._tick_listeners.append(listener)

    def on_apply(self, listener: Callable[[], None]) -> None:
        """Call `listener` after every tick in which entries were applied."""
        self._apply_listeners.append(listener)

    def on_removed(self, listener: Callable[[], None]) -> None:
        """Call `listener` when another peer says that this one was removed from the registry for good."""
        self._removed_listeners.append(listener)

    def wake(self) -> None:
        """Run a tick soon."""
        self._ticks.wake()

    async def start(self) -> None:
        """Listen (a voter), dial the other voters, and run ticks."""
        await self.links.start()
        self._ticks.start()

    async def stop(self) -> None:
        """Break the links, stop the ticks, drop what is not committed. Nothing acknowledged is lost."""
        self._ticks.stop()
        await self.links.close()
        self.connections.close()
        self.raft.close()

    # -- every tick -----------------------------------------------------------------------------------------------

    def _batch_grows(self) -> bool:
        return (self.proposer.pending or self.reads.pending) >= _BUSY_REQUESTS and self.connections.hold_requests

    def _rest_s(self) -> float:
        if self.proposer.pending or self.reads.pending or self.integrity.hurries:
            return 0.0
        return min(self.raft.rest_s(), self.config.timing.link_ping_s / 2)  # heartbeats may be rarer than pings

    def _after_tick(self, seconds: float) -> None:
        self.leadership.after_tick()
        self.reads.after_tick()
        for tick_listener in self._tick_listeners:
            tick_listener(seconds)
        if self.raft.applied != self._applied_before:
            self._applied_before = self.raft.applied
            for listener in self._apply_listeners:
                listener()

    def _committed(self, seconds: float) -> None:
        slow = seconds > _SLOW_COMMIT_FRACTION * self.config.timing.raft_min_timeout_s
        self._slow_commits = self._slow_commits + 1 if slow else 0

    def _give_way(self) -> None:
        """Transfer leadership to a voter that can do better."""
        if not self.raft.is_leader or now() - self._left_at < _LEAVE_RETRY_S:
            return
        quicker = [voter for voter in self.raft.pace.quicker() if self.leadership.is_able(voter)]
        if self.time.is_wrong_here():
            why, to = "the clock of this leader is wrong", None
        elif self._slow_commits >= _SLOW_COMMITS_MAX and quicker:
            why, to = f"the disk of {quicker[0]} is quicker than this leader's", quicker[0]
        else:
            return
        self._left_at = now()
        logger.warning("%s; transferring leadership", why)
        self.leadership.leave_soon(to)

    def _stuck(self) -> str | None:
        if self.raft.leader is not None:
            return why_recovery_waits(self.raft)
        return self.leadership.no_quorum().message if self.leadership.lost_for_long() else None

    def _log_stuck(self) -> None:
        stuck, before = self._stuck(), self._stuck_before
        self._stuck_before = stuck
        if stuck is not None and stuck != before:
            logger.error(stuck)

    def _slow_disk(self) -> str | None:
        if self._slow_commits < _SLOW_COMMITS_MAX:
            return None
        return (
            f"a commit to the disk of {self.config.name} takes up to {self.raft.pace.slowest_s:.2f} s. Writes wait "
            "for a majority of the disks, and a failed leader is replaced later; find out what keeps this disk busy"
        )

    def _every_period(self) -> None:
        self.links.check()
        if now() - self._housekeeping_at >= _HOUSEKEEPING_PERIOD_S:
            self._housekeeping_at = now()
            self.readers.check(now())
            self._full = self._growth_refusal()
            self.raft.storage_reports.report(self._full)
            self.time.now_us()
            self._give_way()
            self._log_stuck()
            if isinstance(self.links, PeerLinks) and self.links.removed is not None:
                logger.error("stopping: %s", self.links.removed)
                for listener in self._removed_listeners:
                    listener()
        self.leadership.expire()
        self.proposer.expire()
        self.reads.expire()
        self.integrity.tick()

    # -- storage --------------------------------------------------------------------------------------------------

    def full(self) -> str | None:
        """Why this leader accepts no commands that need space, here or on a connected voter; None: it accepts them."""
        if self._full is not None:
            self._full = self._growth_refusal()  # a delete may have freed space since the last check
        return self._full or self.raft.storage_reports.refusal()

    def _growth_refusal(self) -> str | None:
        limits = self.config.limits
        used = self.store.used_bytes()
        if used > limits.db_soft_limit_bytes:
            return (
                f"the database of {self.config.name} holds {used} bytes, above its limit of "
                f"{limits.db_soft_limit_bytes}; delete images, or raise limits.db_soft_limit_bytes"
            )
        free = self.store.free_disk_bytes()
        if free < limits.disk_reserve_bytes:
            return f"the disk of {self.config.name} has {free} bytes left; {limits.disk_reserve_bytes} are kept free"
        return None

    # -- status ---------------------------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Plain values for `/registry/v1/status`, `raftreg status` and metrics."""
        raft = self.raft
        return {
            "name": self.config.name,
            "role": raft.role,
            "term": raft.term,
            "leader": raft.leader,
            "commit": raft.commit_index,
            "applied": raft.applied,
            "last_index": raft.journal.last_index,
            "log_first": raft.journal.first_index,
            "staleness_s": raft.staleness_s(),
            "recovering": raft.recovering,
            "peers": {
                peer: {"connected": raft.is_connected(peer), "match": raft.match_index(peer)} for peer in raft.others
            },
            # Only the observers that are linked to this peer; only the leader knows their match index.
            "observers": {name: {"connected": True, "match": raft.match_index(name)} for name in raft.observers},
            "voters": {
                "generation": self.store.identity.membership_generation,
                "founders": list(self.store.identity.peers),
                "names": sorted(raft.status.voters),
                "learners": sorted(raft.members.effect.learners),
                "incarnations": {name: one.incarnation for name, one in raft.members.effect.members.items()},
                "previous": list(self.store.identity.previous_peers),
                "settled": raft.voters.settled,
            },
            "errors": [
                *self.integrity.errors(),
                *(f"no link to {name}: {why}" for name, why in self.links.refusals().items()),
                *self.time.errors(),
                *filter(
                    None,
                    [
                        self._full,
                        self._slow_disk(),
                        self.readers.trouble,
                        raft.snapshots.trouble,
                        raft.voters.waits_for(),
                        self._stuck(),
                    ],
                ),
            ],
            "clock": self.time.status(),
            "integrity": self.integrity.status(),
            "proposals_pending": self.proposer.pending,
            "db": {
                "used_bytes": self.store.used_bytes(),
                "file_bytes": self.store.file_bytes(),
                "map_bytes": self.config.limits.map_size_bytes,
                "log_entries": len(raft.journal),
                "log_bytes": raft.journal.bytes,
            },
        }
