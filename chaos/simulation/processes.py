"""Simulated processes, each with the product's code on its own event loop.

A crash loses exactly what was not committed to the disk. A disk can be copied and later replaced by the copy.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from chaos.simulation.checker import Violation
from chaos.simulation.disks import DiskFailure, SimulatedStore
from chaos.simulation.loop import SimulatedLoop
from raftreg.config import Limits, PeerConfig, Timing, TlsFiles
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.peer.compaction import ChangeCompactor
from raftreg.peer.first_state import write_first_state
from raftreg.peer.host import Runtime
from raftreg.peer.leases import LeaseKeeper
from raftreg.peer.peer import Peer
from raftreg.peer.state_checks import STATE_CHECKS
from raftreg.peer.voter_changes import VoterChanges
from raftreg.raft.clock import now
from raftreg.raft.node import RaftNode
from raftreg.service.age_clock import AgeClock
from raftreg.service.workers import Runner
from raftreg.state import machine, queries
from raftreg.state.encoding.tables import View
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import DATA, WRITE_AHEAD, Identity, initialise, read_identity, store_path
from raftreg.storage.records import Position

if TYPE_CHECKING:
    from chaos.simulation.world import World

CLUSTER_ID = "simulated"
# Slower than the defaults, to match the coarse steps of the simulated clock.
TIMING = Timing(
    raft_min_timeout_s=1.0,
    raft_max_timeout_s=2.0,
    heartbeat_s=0.1,
    leader_fallback_s=1.5,
    tick_s=0.05,
    link_silence_s=2.0,
    link_ping_s=0.5,
    transfer_max_s=3.0,
    digest_period_s=3.0,
    scrub_step_s=0.2,
    scrub_pass_s=10.0,
)


class Process:
    """A simulated process with its own event loop and clocks.

    `clock_ahead_s` and `wall_ahead_us` are the errors of its monotonic and wall clocks. `slept_s` is how long its
    machine was suspended: the monotonic clock does not count that, the boot clock does.
    """

    def __init__(self, world: World, name: str, role: str) -> None:
        self.world = world
        self.name = name
        self.alive = False
        self.paused_until = 0.0
        self.clock_ahead_s = self.slept_s = 0.0
        self.wall_ahead_us = 0
        self.writing_s = 0.0  # disk time of the current `run`; the world's clock advances afterwards
        self.certificate: dict[str, Any] = {"subject": ((("commonName", name),), (("organizationalUnitName", role),))}
        self.loop = self._new_loop()

    def _new_loop(self) -> SimulatedLoop:
        return SimulatedLoop(self.name, self.clock, self.world.network, self.world.failures)  # type: ignore[abstract]

    def clock(self) -> float:
        """Return the monotonic clock of the process, in seconds."""
        return self.world.now + self.writing_s + self.clock_ahead_s - self.slept_s

    def boot_clock(self) -> float:
        """Return the process's CLOCK_BOOTTIME in seconds, which keeps running while the machine is suspended."""
        return self.clock() + self.slept_s

    def now_us(self) -> int:
        """Return the wall clock of the process, in microseconds since 1970."""
        return self.world.wall_us() + int(self.writing_s * 1e6) + self.wall_ahead_us

    @property
    def raft(self) -> RaftNode | None:
        """The process's Raft node; None if it runs none."""
        return None

    @property
    def serves(self) -> bool:
        """Whether the process can respond to simulated API calls."""
        return self.alive

    def begin(self) -> None:
        """Mark the process as alive, and give it a new event loop."""
        self.loop = self._new_loop()
        with self.world.inside(self):
            self.age_clock = AgeClock()
        self.alive = True
        self.paused_until = self.writing_s = 0.0

    def run(self) -> None:
        """Run the process's ready callbacks and due timers, unless it is dead or paused."""
        if not self.alive or self.paused_until > self.world.now:
            return
        self.world.touched.add(self.name)
        self.world.drain(self)
        if self.writing_s:
            self._wait_for_disk()

    def _wait_for_disk(self) -> None:
        """Pause the process for the time that its slow commits took, and hold back its outgoing traffic until then."""
        self.paused_until = max(self.paused_until, self.world.now + self.writing_s)
        self.writing_s = 0.0
        self.world.network.hold(self, self.paused_until)

    def suspend(self, seconds: float) -> None:
        """Suspend the machine: the process stands still, and so does its monotonic clock."""
        self.paused_until = self.world.now + seconds
        self.slept_s += seconds

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        with self.world.inside(self):
            self.loop.create_task(coroutine)

    def end(self) -> None:
        """Kill the process."""
        self.alive = False
        self.world.touched.add(self.name)
        self.world.network.crash(self)
        with self.world.inside(self):
            self.loop.kill()


@dataclass(frozen=True)
class Shape:
    """The size limits of simulated peers. A small `append_batch_bytes` splits replication into several messages."""

    limits: Limits
    append_batch_bytes: int


class RegistryProcess(Process):
    """A simulated voter or observer of the registry: the product's `Peer` with its background tasks and its disk."""

    def __init__(
        self, world: World, name: str, voters: tuple[str, ...], tls: TlsFiles, shape: Shape, *, observer: bool
    ) -> None:
        self.observer = observer
        super().__init__(world, name, "observer" if self.observer else "peer")
        self.directory = world.directory / name
        self.voters = voters
        self.retired = False  # no peer runs on this machine, or one that was removed
        self.known_voters = frozenset(voters)
        known = voters if self.observer or name in voters else (*voters, name)
        self.config = PeerConfig(
            name=name,
            data_dir=self.directory,
            raft_listen="" if self.observer else f"{name}:1",
            raft_peers={peer: f"{peer}:1" for peer in known},
            api_listen="127.0.0.1:0",
            api_tls=True,
            api_peers={peer: f"https://{peer}:2" for peer in known},
            tls=tls,
            limits=shape.limits,
            timing=TIMING,
            observer=self.observer,
        )
        self._first_config = self.config
        self._first_certificate = self.certificate
        self.peer: Peer | None = None
        self.changes: VoterChanges | None = None
        self.leases: LeaseKeeper | None = None
        self.compactor: ChangeCompactor | None = None
        self.commit_fails: Literal["", "before", "after"] = ""  # before or after the commit reaches the disk
        self.commit_takes_s = 0.0
        self.disk_is_full = False
        self.fatal_reason: str | None = None
        self._installs_before = 0
        self.copied = (0, 0)  # term and last index of the copied disk
        self._durable_positions: dict[str, Position] = {}

    @property
    def running(self) -> Peer:
        assert self.peer is not None
        return self.peer

    @property
    def raft(self) -> RaftNode | None:
        return None if self.peer is None else self.peer.raft

    def start(self) -> None:
        self.begin()
        self.fatal_reason = None
        try:
            self._build()
        except StoreError as error:
            raise Violation(f"{self.name} does not start: {error}") from error

    def _build(self) -> None:
        with self.world.inside(self), self.loop.running():
            self.peer = Peer(
                self.config,
                apply=self._apply,
                applied_index=machine.applied_index,
                fatal=self._fatal,
                runtime=Runtime(threads=False, sync=False, now_us=self.now_us, store=partial(SimulatedStore, self)),
                checks=STATE_CHECKS,
                write_first_state=write_first_state,
            )
            self.peer.on_removed(lambda: setattr(self, "retired", True))
            self.changes = VoterChanges(self.peer)
            self.leases = LeaseKeeper(self.peer.proposer, self.peer.reads, peer_name=self.name, lease_s=15.0, clock=now)
            self.compactor = ChangeCompactor(
                self.peer, queries.revision, queries.compaction_floor, queries.first_change_since, clock=now
            )
            self.loop.create_task(self.peer.start())
            workers = {"leases": self.leases.worker(), "compaction": self.compactor.worker()}
            Runner(is_fatal=lambda _error: True).start(workers, self._worker_failed)

    def _worker_failed(self, error: BaseException) -> None:
        self.world.failures.append(Violation(f"a worker of {self.name} failed: {error!r}"))

    def _apply(self, view: View, index: int, payload: bytes | None) -> Any:
        results = machine.apply(view, index, payload, self._defect)
        self.world.checker.applied(self.name, index, payload, results, view, self.world.wall_us())
        return results

    @staticmethod
    def _defect(sentence: str) -> None:
        """Raise for a command that hit a bug in the state machine, so that the run fails. The product would only refuse
        it.
        """
        raise RuntimeError(sentence)

    def _fatal(self, reason: str) -> None:
        """Handle the product's request to exit at once: record the reason, and halt the event loop."""
        self.fatal_reason = self.fatal_reason or reason
        self.loop.halt()

    def commit(self, commit: Callable[[], None]) -> None:
        """Carry out a commit of the running peer on a disk that may fail or be slow."""
        if self.peer is None:
            commit()
            return
        if self.commit_fails == "before":
            raise DiskFailure(self.name)
        if self.commit_takes_s:
            self.writing_s += self.commit_takes_s
            self.loop.interrupt()
        commit()
        if self.commit_fails:
            raise DiskFailure(self.name)
        self._durable_positions = self.peer.raft.positions.shared()

    def run(self) -> None:
        super().run()
        if self.alive and self.fatal_reason is not None:
            self.world.peer_died(self, self.fatal_reason)
        elif self.alive and self.retired:
            self.world.note(f"{self.name} has learnt that it was removed, and stops")
            self.crash()

    def crash(self) -> None:
        """Kill the peer, as SIGKILL or a power failure does: everything uncommitted is lost."""
        self.end()
        self._installs_before = self.installs
        self.running.raft.close()
        self.peer = None
        self.commit_fails = ""

    @property
    def installs(self) -> int:
        """The number of Raft snapshots that the peer has installed during the simulated run, across restarts."""
        return self._installs_before + (self.peer.raft.snapshots.installed if self.peer is not None else 0)

    def remembers(self, other: str) -> tuple[int, int]:
        """Return the log position (term, index) of voter `other` that this voter has stored; (-1, -1) if unknown."""
        known = self._durable_positions.get(other)
        return (-1, -1) if known is None else known[:2]

    def errors(self) -> list[str]:
        """Return the `errors` in the running peer's status."""
        with self.world.inside(self):
            return list(self.running.status()["errors"])

    def state(self) -> View:
        return self.running.store.view()

    # -- disks ----------------------------------------------------------------------------------------------------

    def make_disk(self) -> None:
        """Create the peer's empty LMDB environment, as `raftreg init` does."""
        self.world.templates.copy(self.name, self.voters, self.directory)

    def wipe(self, *, recovering: bool) -> None:
        """Replace the LMDB environment with an empty one of the same epoch. `recovering` imitates `raftreg rejoin`."""
        self.initialise(read_identity(self.directory), recovering=recovering and not self.observer)

    def initialise(self, like: Identity, *, recovering: bool = False) -> None:
        """Replace the LMDB environment with an empty one that has the epoch and voters of the identity `like`."""
        shutil.rmtree(self.directory)
        initialise(
            self.directory,
            cluster_id=CLUSTER_ID,
            peer=self.name,
            peers=like.peers,
            epoch=like.epoch,
            recovering=recovering,
            membership_generation=like.membership_generation,
            observer=self.observer,
            initial_level=FEATURE_LEVEL,
            previous_peers=like.previous_peers,
            joined=like.joined,
            incarnation=like.incarnation,
        )

    def join(self, like: Identity, peers: dict[str, str]) -> None:
        """Initialise a new peer on this machine, as `raftreg join` does. The schedule starts it later, as after a
        crash.
        """
        if self.alive:
            self.crash()
        shutil.rmtree(self.directory, ignore_errors=True)
        shutil.rmtree(self.directory.with_name(f"{self.name}.copy"), ignore_errors=True)
        initialise(
            self.directory,
            cluster_id=CLUSTER_ID,
            peer=self.name,
            peers=like.peers,
            epoch=like.epoch,
            membership_generation=like.membership_generation,
            previous_peers=like.previous_peers,
            joined=True,
            incarnation=like.incarnation,
        )
        self.config = replace(self.config, raft_peers=self.config.raft_peers | peers)
        number = ((("serialNumber", str(like.incarnation)),),) if like.incarnation > 1 else ()
        self.certificate = {"subject": (*self._first_certificate["subject"], *number)}
        self.retired = False
        self.known_voters = frozenset()

    def next_address(self) -> str:
        """Return an unused Raft address of this machine, to which the peer can be moved."""
        host, _, port = self.config.raft_listen.rpartition(":")
        return f"{host}:{int(port) + 2}"

    def reset_address(self) -> None:
        """Restore the peer's original configuration, which undoes any change of its Raft address."""
        self.config = self._first_config

    def listen_at(self, address: str) -> None:
        """Change the peer's Raft address and kill it, so that the schedule restarts it there."""
        self.config = replace(self.config, raft_listen=address)
        if self.alive:
            self.crash()

    def copy_disk(self) -> None:
        """Save a copy of the peer's committed data and note its log position, for a later `roll_back`."""
        self.copy_disk_to(self.directory.with_name(f"{self.name}.copy"))
        self.copied = (self.running.raft.term, self.running.raft.journal.last_index)

    def copy_disk_to(self, target: Path) -> None:
        shutil.rmtree(target, ignore_errors=True)
        (target / "store").mkdir(parents=True)
        for name in (DATA, WRITE_AHEAD):
            shutil.copy(store_path(self.directory) / name, store_path(target) / name)

    @property
    def has_copy(self) -> bool:
        return self.directory.with_name(f"{self.name}.copy").exists()

    def roll_back(self) -> None:
        """Replace the stopped peer's disk with the copy from `copy_disk`."""
        shutil.rmtree(self.directory)
        self.directory.with_name(f"{self.name}.copy").rename(self.directory)


class Templates:
    """A cache of empty LMDB environments that simulated runs copy, because creating one costs several fsyncs."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def copy(self, name: str, voters: tuple[str, ...], target: Path) -> None:
        make = partial(
            initialise,
            cluster_id=CLUSTER_ID,
            peer=name,
            peers=voters,
            observer=name not in voters,
            initial_level=FEATURE_LEVEL,
        )
        self.copy_made(f"{len(voters)}-{name}", make, target)

    def copy_made(self, name: str, make: Callable[[Path], object], target: Path) -> None:
        """Copy the template directory `name` to `target`. On first use, `make` creates the template."""
        source = self._directory / name
        if not source.exists():
            make(source)
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("lock.mdb"))


def shape(
    *,
    keep_entries: int,
    chunk_bytes: int,
    batch_bytes: int,
    entry_bytes: int,
    window_bytes: int,
    observers_bytes_per_s: int,
) -> Shape:
    """Build peer limits from the given sizes, with other limits so small that short runs reach compaction and scrubs.

    `entry_bytes` must be below `batch_bytes`: pysyncobj would split a larger entry, which peers refuse.
    """
    limits = replace(
        Limits(),
        entry_bytes_max=entry_bytes,
        body_bytes_max=entry_bytes,
        snapshot_chunk_bytes=chunk_bytes,
        log_keep_entries=keep_entries,
        log_keep_bytes=1 << 20,
        map_size_bytes=1 << 28,
        db_soft_limit_bytes=1 << 26,
        changes_keep_rows=200,
        leader_wait_s=3.0,
        append_window_bytes=window_bytes,
        observers_bytes_per_s_max=observers_bytes_per_s,
        digest_every_entries=16,
        scrub_step_rows=50,
        bootstrap_max_s=20.0,
    )
    return Shape(limits, batch_bytes)
