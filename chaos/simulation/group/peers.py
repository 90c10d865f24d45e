"""Simulates the processes of a zone's group: gateways, and witnesses, which vote but serve no clients.

Each runs the product's Raft replica of the zone's database. A gateway also runs the product's use cases, and the
background tasks in TASKS: heartbeats to the registry, draining, the changefeed and the leases of uploads. Other
background tasks, such as garbage collection, don't run.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Literal, cast

import lmdb
import msgspec

from chaos.simulation.checker import Violation
from chaos.simulation.clients import Caller
from chaos.simulation.disks import DISK_BYTES, DiskFailure, SimulatedStore
from chaos.simulation.gateways import LIMITS, new_uuid
from chaos.simulation.group import uploads
from chaos.simulation.group.uplink import FollowingClient
from chaos.simulation.network import Connections
from chaos.simulation.patches import Patches
from raftreg.config import Limits
from raftreg.listeners import connections
from raftreg.peer.host import Runtime
from raftreg.raft import clock
from raftreg.raft.node import RaftNode
from raftreg.service.workers import Due, Worker, Workers
from raftreg.storage.view import View
from zonegw.background import Background
from zonegw.blobs import ingest, leases
from zonegw.blobs.steps import Result, Step
from zonegw.config.gateway import Auth, Config
from zonegw.config.group import GroupRules, GroupTiming
from zonegw.config.inspection import InspectionRules
from zonegw.database import store
from zonegw.errors import ConfigError, NotLeader, OutcomeUnknown
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.group import leader, offline, state
from zonegw.group.directory import PeerDirectory, PeerRecord, replica_directory
from zonegw.group.replica import Replica
from zonegw.group.roles import Roles
from zonegw.sync import uplink
from zonegw.sync.uplink import Uplink

if TYPE_CHECKING:
    from chaos.simulation.world import World

# Few ticks between two elections: an idle tick costs as much as one that replicates a write.
TIMING = GroupTiming(
    raft_min_timeout_s=1.0,
    raft_max_timeout_s=2.0,
    heartbeat_s=0.33,
    leader_fallback_s=2.0,
    tick_s=0.33,
    link_silence_s=2.5,
    link_ping_s=1.2,
    transfer_max_s=3.0,
)
GATEWAY_LIMITS = replace(
    LIMITS, heartbeat_interval_s=2.0, retry_delay_max_s=1.0, retired_look_s=60, disk_ballast_bytes=4096
)
TASKS = ("uplink", "drainer", "feed", "lease", "leases")

Applied = Callable[[str, int, state.Changes | None, View], None]


def patches(world: World) -> Patches:
    """Return patches that replace the gateways' clocks, randomness and disk access with the simulated world's.

    They also turn the failure of a background task into a violation.
    """

    async def none_answers(_addresses: object) -> list[str]:
        return []

    def failed(_background: Background, name: str, error: Exception, _delay_s: float) -> None:
        world.failures.append(Violation(f"the background task {name} failed: {error!r}"))

    return [
        (lmdb, "open", partial(lmdb.open, sync=False)),
        (store, "free_bytes", lambda _directory: DISK_BYTES),
        (clock, "_clock", lambda: world.now),  # no clock is wrong here; this one is read faster
        (uplink, "age_now", clock.now),
        (offline, "secrets", SimpleNamespace(**{**vars(secrets), "token_hex": lambda _bytes: "simulated"})),
        (offline, "addresses_in_use", none_answers),
        (ingest, "mint_key", lambda: new_uuid().hex),
        (leases, "LEASE_RENEWALS", uploads.LEASE_RENEWALS),
        (Background, "_record_failure", failed),
    ]


@cache
def _shared_config() -> Config:
    """Return the base configuration of all simulated gateways. It is cached, because building it parses the policy."""
    return Config(
        zone="zone",
        gateway="gateway",
        data_dir=Path(),
        listen=("127.0.0.1", 0),
        endpoints=("http://registry:1",),
        auth=Auth(("none",)),
        limits=GATEWAY_LIMITS,
        inspection=InspectionRules(off=("raw",)),
    )


class _CheckedReplica(Replica):
    """A `Replica` that reports every applied entry to a callback, so that the simulation can check it."""

    def __init__(self, applied: Applied, *arguments: Any, **options: Any) -> None:
        self._report_applied = applied
        super().__init__(*arguments, **options)

    def _apply(self, view: View, index: int, payload: bytes | None) -> state.Changes | None:
        changes = super()._apply(view, index, payload)
        self._report_applied(self.name, index, changes, view)
        return changes


class GroupPeer(Caller):
    """A simulated peer of a group, with its disk: a gateway, or a witness that votes but serves no clients.

    `is_member` is true from when the operator adds it until it is removed.
    """

    def __init__(self, world: World, name: str, limits: Limits, applied: Applied, *, is_witness: bool) -> None:
        super().__init__(world, name, "peer")
        self.is_witness = is_witness
        self.is_member = False
        self.incarnation = 1
        self.raft_address = f"{name}:1"
        self.api_url = "" if is_witness else f"https://{name}:2"
        self.directory = world.directory / name
        self.config = self._config_in(self.directory)
        self._limits = limits
        self._applied = applied
        self._subject = self.certificate["subject"]
        self.replica: Replica | None = None
        self.roles: Roles | None = None
        self._machine: Machine | None = None
        self.commit_fails: Literal["", "before", "after"] = ""  # before or after the commit reaches the disk
        self.disk_is_full = False
        self.written: dict[bytes, str] = {}
        self.lacks_data = False  # its disk was wiped, and the others have not filled it yet
        self._fatal_reason: str | None = None
        self._is_removed = False

    def _config_in(self, directory: Path) -> Config:
        rules = GroupRules(directory / "group", (self.name, 1), (self.name, 2), drain_max_s=3, timing=TIMING)
        return replace(_shared_config(), data_dir=directory / "data", group=rules)

    @property
    def running(self) -> Replica:
        assert self.replica is not None
        return self.replica

    @property
    def raft(self) -> RaftNode | None:
        return None if self.replica is None else self.replica.raft

    @property
    def leads(self) -> bool:
        """Whether this peer is a gateway that believes it is the leader."""
        return self.roles is not None and self.roles.current.leads

    # -- life -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.begin()
        self._fatal_reason = None
        self._is_removed = False
        try:
            with self.world.inside(self), self.loop.running():
                self._build()
        except ConfigError as error:
            raise Violation(f"{self.name} does not start: {error}") from error

    def _build(self) -> None:
        """Build and start the Raft replica and, at a gateway, the parts that serve requests as leader or follower.

        This imitates `zonegw.group.gateway`, without HTTP.
        """
        config = self.config
        rules = self.config.group
        assert rules is not None
        runtime = Runtime(threads=False, sync=False, now_us=self.now_us, store=partial(SimulatedStore, self))
        listeners = cast("connections.Connections", Connections(None))
        replica = _CheckedReplica(
            self._applied, config.data_dir, rules, self._limits, listeners, fatal=self._fatal, runtime=runtime
        )
        self.replica = replica
        replica.on_removed(lambda: setattr(self, "_is_removed", True))
        if not self.is_witness:
            self._machine = Machine(
                config,
                open_store(config, sync=False),
                now_us=self.now_us,
                clock=self.clock,
                zone_rows=lambda: replica.rows,
                own_stores=uploads.RecordingStores(config, self.written),
                name=self.name,
                ask=self._ask_leader,
            )
            self.roles = Roles(
                config,
                rules,
                replica,
                self._machine,
                new_uplink=self._new_uplink,
                workers=_workers_of,
                fail=lambda error: self._fatal(repr(error)),
                now_us=self.now_us,
                clock=self.clock,
                new_uuid=new_uuid,
            )
            self.roles.start()
        self.loop.create_task(replica.start())

    async def _ask_leader(self, step: Step[Result], /) -> Result:
        return await leader.retry_until_decided(step, partial(uploads.attempt, self, step))

    def _new_uplink(self) -> Uplink:
        return Uplink(self.config, FollowingClient(self, self.config), was_up=self.world.random.random() < 0.5)

    def _fatal(self, reason: str) -> None:
        self._fatal_reason = self._fatal_reason or reason
        self.loop.halt()

    def commit(self, commit: Callable[[], None]) -> None:
        """Carry out a commit of the group's log and state on a disk that may fail."""
        if self.commit_fails != "before":
            commit()
        if self.commit_fails:
            raise DiskFailure(self.name)

    def run(self) -> None:
        super().run()
        if self.alive and self._fatal_reason is not None:
            is_explained = self.commit_fails and DiskFailure.__name__ in self._fatal_reason
            self.crash()
            self.world.note(f"{self.name} exited with a fatal error: {self._fatal_reason}")
            if not is_explained:
                raise Violation(f"{self.name} exited without an injected disk failure: {self._fatal_reason}")
        elif self.alive and self._is_removed:
            self.crash()
            self.is_member = False
            self.world.note(f"{self.name} has learnt that it was removed, and stops")

    def crash(self) -> None:
        """Kill the peer if it runs, as SIGKILL or a power failure does: everything uncommitted is lost."""
        if self.alive:
            self.end()
        if self._machine is not None:
            self._machine.store.close(commit=False)
        if self.replica is not None:
            self.replica.close()
        self.replica = self.roles = self._machine = None
        self.commit_fails = ""

    # -- disks ----------------------------------------------------------------------------------------------------

    def bootstrap(self) -> None:
        """Bootstrap a new group with this gateway as its only peer, as `zonegw group init` does."""

        def make(directory: Path) -> None:
            offline.bootstrap_group(self._config_in(directory), self.name, self.raft_address, f"{self.name}:2")

        self.world.templates.copy_made(f"group-of-{self.name}", make, self.directory)
        self.is_member = True

    def invite(self, peer: GroupPeer) -> PeerRecord:
        """Return the record that a newly added `peer` needs to join this leader's group.

        This imitates the invitation that `zonegw.group.control` creates.
        """
        replica = self.running
        identity = replica.store.identity
        members = replica.raft.members.effect.members
        return msgspec.structs.replace(
            replica.record,
            name=peer.name,
            raft={name: member.raft for name, member in members.items()},
            incarnation=replica.changes.incarnation(peer.name),
            is_witness=peer.is_witness,
            epoch=identity.epoch,
            founders=list(identity.peers),
        )

    def join(self, record: PeerRecord) -> None:
        """Empty this peer's disk and initialise it from an invitation, as `zonegw join` does."""
        self.crash()
        shutil.rmtree(self.directory, ignore_errors=True)
        PeerDirectory(self.directory / "group").create(record, {})
        record.make_store(replica_directory(self.config.data_dir))
        self.certificate = {"subject": (*self._subject, (("serialNumber", str(record.incarnation)),))}
        self.is_member = True
        self.lacks_data = False
        self.incarnation = record.incarnation

    def wipe(self) -> None:
        """Kill the peer, delete its data directory, and run `zonegw rejoin`."""
        self.crash()
        shutil.rmtree(self.config.data_dir)
        offline.rejoin(self.config)
        self.lacks_data = True


def _workers_of(role: Role) -> Workers:
    chosen = {name: worker for name, worker in role.workers().items() if name in TASKS}
    return {name: replace(worker, step=partial(_within_role, role, worker)) for name, worker in chosen.items()}


async def _within_role(role: Role, worker: Worker) -> Due | None:
    """Run a step of a gateway's worker, and ignore the commit errors that the loss of leadership causes.

    A leader that steps down fails its pending commits just before it cancels its workers. The product handles that
    exception, but the simulation would report it.
    """
    try:
        return await worker.step()
    except (OutcomeUnknown, NotLeader):
        if role.store.is_writable:
            raise
        await asyncio.Event().wait()
        return None
