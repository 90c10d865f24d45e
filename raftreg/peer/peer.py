"""One voter or observer of the registry without the HTTP API: the Raft host with a proposer and the registry's time.

`raftreg.main` adds the API. Benchmarks and tests use this class as it is, several in one process.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from raftreg.config import MIB, PeerConfig
from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.renewed import WithRenewal
from raftreg.links.frames import FeatureLevels
from raftreg.listeners.connections import Connections
from raftreg.model.status import (
    OwnStatus,
)
from raftreg.peer.host import Endpoint, Host, Runtime, StateMachine
from raftreg.peer.proposer import Proposer
from raftreg.peer.registry_time import RegistryTime
from raftreg.raft.clock import now
from raftreg.raft.digests import StateChecks
from raftreg.raft.node import Apply
from raftreg.raft.snapshots import Fatal
from raftreg.service.capacity.forecast import FreeSpaceForecast
from raftreg.service.failed_start import closed_on_failure
from raftreg.service.problems import Problem, messages_of
from raftreg.service.process_end import end_process
from raftreg.state.encoding import tables
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Command
from raftreg.storage.errors import StoreError
from raftreg.storage.store import Store
from raftreg.stored_peer import require_readable

# Requests taken from one caller per loop iteration. A log entry costs the three peers as much as five writes in it, so
# it should hold many.
_REQUESTS_AT_ONCE = 32
# With fewer waiting requests the tick runs at once, so that a flood of other requests does not delay them.
_BUSY_REQUESTS = 8


def _wrong_kind(config: PeerConfig) -> str:
    ours, other = ("an observer", "a voter") if config.observer else ("a voter", "an observer")
    return (
        f"{config.data_dir} holds the store of {other}, but the configuration is that of {ours}; correct `data_dir` or "
        "`observer`. Neither can become the other: make a new one with `raftreg observer add`, or `raftreg rejoin`."
    )


class Peer(Host):
    """A running voter, or an observer if the configuration says so. Call `start` within a running event loop.

    `apply`, `applied_index` and `admit` are the state machine; `admit` raises for commands that the state does not
    accept yet. With `checks` the state is verified: its digest is compared with that of other peers, and its rows are
    scrubbed. `write_first_state` prepares the store of a new cluster, unless the state machine begins empty.
    """

    def __init__(
        self,
        config: PeerConfig,
        *,
        apply: Apply,
        applied_index: Callable[[View], int],
        fatal: Fatal = end_process,
        runtime: Runtime = Runtime(),  # noqa: B008 - frozen
        checks: StateChecks | None = None,
        admit: Callable[[View, Sequence[Command]], None] = lambda _view, _commands: None,
        write_first_state: Callable[[Store], None] | None = None,
    ) -> None:
        limits = config.limits
        holder = CertificateHolder(WithRenewal(config.tls, config.data_dir))
        self.config = config
        self._tick_listeners: list[Callable[[float], None]] = []
        self._apply_listeners: list[Callable[[], None]] = []
        self._applied_before = 0
        store = require_readable(
            runtime.store(
                config.data_dir,
                map_size_bytes=limits.map_size_bytes,
                peer=config.name,
                peers=config.cluster_peers,
                sync=runtime.sync,
            ),
            any_level=write_first_state is None,
        )
        if store.identity.observer != config.observer:
            store.close()
            raise StoreError(_wrong_kind(config))
        levels = FeatureLevels(tables.FEATURE_LEVEL, lambda: tables.read_head(store.view()).format)
        machine = StateMachine(apply, applied_index, levels, checks, has_first_state=write_first_state is not None)
        connections = Connections(limits, _REQUESTS_AT_ONCE)
        endpoint = Endpoint(config.raft_listen, config.raft_peers, config.api_peers, holder, connections)
        with closed_on_failure(store.close):
            if write_first_state is not None:
                write_first_state(store)
            super().__init__(store, machine, endpoint, limits, config.timing, fatal=fatal, runtime=runtime)
        self.forecast = FreeSpaceForecast(self._free_space)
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
            may_date=self.time.may_timestamp,
            clock=now,
        )

    def on_tick(self, listener: Callable[[float], None]) -> None:
        """Call `listener(seconds)` after every tick, with the time that it took."""
        self._tick_listeners.append(listener)

    def on_apply(self, listener: Callable[[], None]) -> None:
        """Call `listener` after every tick in which entries were applied."""
        self._apply_listeners.append(listener)

    async def stop(self) -> None:
        """Stop the ticks, and close the links and the store. Nothing acknowledged is lost."""
        await super().stop()
        self.connections.close()
        self.close()

    # -- every tick -----------------------------------------------------------------------------------------------

    def _apply(self, view: View, index: int, payload: bytes | None) -> Any:
        began = now()
        results = super()._apply(view, index, payload)
        if results:
            self.proposer.record_apply(len(results), now() - began)
        return results

    def _batch_grows(self) -> bool:
        return (self.proposer.pending or self.reads.pending) >= _BUSY_REQUESTS and self.connections.has_queued_requests

    def _rest_s(self) -> float:
        return 0.0 if self.proposer.pending else super()._rest_s()

    def _ticked(self, seconds: float) -> None:
        for tick_listener in self._tick_listeners:
            tick_listener(seconds)
        if (applied := self.raft.core.applied) != self._applied_before:
            self._applied_before = applied
            for listener in self._apply_listeners:
                listener()

    def _every_period(self) -> None:
        super()._every_period()
        self.proposer.expire()

    def _keep_house(self) -> None:
        self.time.now_us()
        if self.time.is_wrong_here():
            self._give_way("the clock of this leader is wrong")
        super()._keep_house()

    # -- storage --------------------------------------------------------------------------------------------------

    def full(self) -> str | None:
        """Return the error message for commands that need storage space if no majority of the voters could store them.
        Otherwise return None.
        """
        reports = self.raft.storage_reports
        if reports.own is not None and self._growth_refusal() is None:  # a delete has freed space since the last check
            reports.report(None)
        return reports.refusal()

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
            return (
                f"the disk of {self.config.name} has {free // MIB} MiB left, less than its reserve of "
                f"{limits.disk_reserve_bytes // MIB} MiB; free some space there"
            )
        return None

    def _free_space(self) -> dict[str, int]:
        limits = self.config.limits
        return {
            "limits.db_soft_limit_bytes": limits.db_soft_limit_bytes - self.store.used_bytes(),
            "disk": self.store.free_disk_bytes() - limits.disk_reserve_bytes,
        }

    # -- status ---------------------------------------------------------------------------------------------------

    def problems(self) -> list[Problem]:
        return [*super().problems(), self.time.problem]

    def status(self) -> OwnStatus:
        raft = self.raft
        full = self.forecast.full()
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
                "incarnations": {name: member.incarnation for name, member in raft.members.effect.members.items()},
                "previous": list(self.store.identity.previous_peers),
                "settled": raft.voters.settled,
            },
            "errors": messages_of(self.problems()),
            "clock": self.time.status(),
            "integrity": self.integrity.status(),
            "proposals_pending": self.proposer.pending,
            "db": {
                "used_bytes": self.store.used_bytes(),
                "file_bytes": self.store.file_bytes(),
                "map_bytes": self.config.limits.map_size_bytes,
                "soft_limit_bytes": self.config.limits.db_soft_limit_bytes,
                "full_first": full.first,
                "full_in_s": full.in_s,
                "log_entries": len(raft.journal),
                "log_bytes": raft.journal.bytes,
            },
        }
