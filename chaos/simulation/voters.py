"""A Raft cluster in one process, in which a test decides every delivery, tick and crash.

It runs the product's Raft node, journal, transport rules, frame codec and snapshots on real LMDB. Only sockets and time
are replaced.

The replicated state is a list: each entry appends its payload; `values(name)` is what a voter has applied.
"""

from __future__ import annotations

import random
import shutil
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import msgpack

from chaos.simulation.clock import Clock
from raftreg.config import Limits, Timing
from raftreg.raft.clock import use_clock
from raftreg.raft.messages import LENGTH, Message, encode_frame
from raftreg.raft.node import RaftNode
from raftreg.raft.observer_node import ObserverNode
from raftreg.raft.snapshots import Fatal
from raftreg.state.encoding.tables import View
from raftreg.storage.identity import initialise
from raftreg.storage.store import Store

HEARTBEAT_S = 0.1
TIMING = Timing(raft_min_timeout_s=1.0, raft_max_timeout_s=2.0, heartbeat_s=HEARTBEAT_S, leader_fallback_s=30.0)
A_HEARTBEAT_LATER = HEARTBEAT_S * 1.1
LONG_AFTER = 5.0
START_S = 1_700_000_000.0
SMALL_SNAPSHOTS = Limits(
    snapshot_chunk_bytes=64,
    snapshot_commit_bytes=64,
    snapshot_resume_s=3.0,
    reclaim_whole_rows_max=1,
    log_keep_entries=1,
    log_keep_bytes=1 << 20,
)
WHOLE_SNAPSHOTS = replace(SMALL_SNAPSHOTS, snapshot_chunk_bytes=1 << 16)

_ABOUT_CLOCKS = ("clock", "clock_reply", "pace")
_APPLIED = b"applied"
_VALUE = b"value:"


def apply_value(view: View, index: int, payload: bytes | None) -> int:
    """Apply a log entry to the test state machine, a list of payloads, and return the entry's index.

    Asserts that entries are applied in order and without gaps.
    """
    assert index == max(applied_index(view), 1) + 1, f"entry {index} applied after {applied_index(view)}"
    view.put(_APPLIED, b"%d" % index)
    if payload is not None:
        view.put(_VALUE + b"%012d" % index, payload)
    return index


def applied_index(view: View) -> int:
    return int(view.get(_APPLIED) or b"0")


class DiskFailure(Exception):
    """An injected failure of a durable commit. The product must exit its process when it occurs."""


class _Port:
    """The fake network interface of one node, which puts outgoing frames into the cluster's queues."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._name = name

    def send(self, peer: str, message: Mapping[str, object]) -> None:
        if message["type"] in _ABOUT_CLOCKS and not self._cluster.compares_clocks:
            return
        if (self._name, peer) not in self._cluster.cut:
            self._cluster.queues[(self._name, peer)].append(encode_frame(message))

    def buffered(self, peer: str) -> int:
        return sum(map(len, self._cluster.queues[(self._name, peer)]))


class Cluster:
    """A Raft cluster on a virtual clock that a test drives step by step. Its nodes are named by single letters.

    After construction, all links are up and nothing has been delivered. Observers have no links among each other.
    `ahead_s` has the error of each wall clock. Without `compares_clocks`, clock and pace messages are dropped, for
    tests that count frames.
    """

    def __init__(
        self,
        directory: Path,
        names: str,
        *,
        observers: str = "",
        seed: int = 0,
        limits: Limits = SMALL_SNAPSHOTS,
        compares_clocks: bool = False,
    ) -> None:
        random.seed(seed)
        self.compares_clocks = compares_clocks
        self.ahead_s: dict[str, float] = {}
        self.directory = directory
        self.names = names
        self.observers = observers
        self.limits = limits
        self.clock = Clock()
        self._clock_before = use_clock(self.clock)
        self.nodes: dict[str, RaftNode] = {}
        self.queues: dict[tuple[str, str], deque[bytes]] = defaultdict(deque)
        self.cut: set[tuple[str, str]] = set()
        self.dead: dict[str, str] = {}
        self._offers: dict[str, deque[tuple[str, list[str]]]] = defaultdict(deque)
        try:
            for name in names + observers:
                self._initialise(name)
                self.start(name)
            self.connect_all()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        for name in list(self.nodes):
            self.crash(name)
        use_clock(self._clock_before)

    # -- processes ------------------------------------------------------------------------------------------------

    def start(self, name: str) -> RaftNode:
        """Start a voter or observer on its directory, as after a crash; its links are still down."""

        def fatal(reason: str) -> None:
            self.dead[name] = reason

        kind = ObserverNode if name in self.observers else RaftNode
        store = Store(self.directory / name, map_size_bytes=1 << 26, peer=name, peers=self.names, sync=False)
        return self.run(name, kind, store, fatal)

    def run(self, name: str, kind: type[RaftNode], store: Store, fatal: Fatal) -> RaftNode:
        """Create a Raft node on an open `Store`, add it to the cluster, and return it."""
        self.nodes[name] = kind(
            store,
            apply=apply_value,
            applied_index=applied_index,
            network=_Port(self, name),
            limits=self.limits,
            timing=TIMING,
            fatal=fatal,
            threaded_snapshots=False,
            wall_us=lambda: self.wall_us(name),
        )
        self.nodes[name].on_take_entries(lambda: self._append_offers(name))
        return self.nodes[name]

    def right_s(self) -> float:
        """Return the true simulated time, without any node's clock error, in seconds since 1970."""
        return START_S + self.clock.now

    def wall_us(self, name: str) -> int:
        """Return the wall clock of a voter or observer, in microseconds since 1970."""
        return round((self.right_s() + self.ahead_s.get(name, 0.0)) * 1e6)

    def start_and_connect(self, name: str) -> None:
        """Start a voter or observer and connect it with all others."""
        self.start(name)
        self.heal(name)

    def wipe(self, name: str, *, recovering: bool = True) -> None:
        """Give a stopped node an empty disk. With `recovering`, a voter must recover, as after `raftreg rejoin`."""
        shutil.rmtree(self.directory / name)
        self._initialise(name, recovering=recovering and name not in self.observers)

    def _initialise(self, name: str, *, recovering: bool = False) -> None:
        initialise(
            self.directory / name,
            cluster_id="test",
            peer=name,
            peers=self.names,
            recovering=recovering,
            observer=name in self.observers,
        )

    def crash(self, name: str) -> None:
        """Kill a node as SIGKILL or a power failure does: it loses its uncommitted data and the frames on its links."""
        for peer in list(self.nodes):
            if peer != name:
                self.disconnect(name, peer)
        self._offers.pop(name, None)
        self.nodes.pop(name).close()

    # -- links ----------------------------------------------------------------------------------------------------

    def connect(self, a: str, b: str) -> None:
        observers = [name for name in (a, b) if name in self.observers]
        if len(observers) == 2:
            return
        if a in self.nodes and b in self.nodes and not observers:
            for source, target in ((a, b), (b, a)):
                self._say_hello(source, target)
        for source, target in ((a, b), (b, a)):
            self.cut.discard((source, target))
            if source in self.nodes and target in self.nodes:
                self.nodes[source].link_up(target, observer=target in self.observers)

    def _say_hello(self, source: str, target: str) -> None:
        """Perform the link handshake from `source` to `target`, as `raftreg.links.voters` does.

        If the target remembers a later position of the source, the source begins to recover and repeats the handshake.
        """
        node = self.nodes[source]
        if not self.nodes[target].greet(source, node.hellos.own()):
            node.begin_recovery(f"{target} remembers more")
            assert self.nodes[target].greet(source, node.hellos.own())

    def disconnect(self, a: str, b: str) -> None:
        """Break the link between two nodes. The frames in flight are lost, and both nodes notice."""
        for source, target in ((a, b), (b, a)):
            self.cut.add((source, target))
            self.queues[(source, target)].clear()
            if source in self.nodes:
                self.nodes[source].link_down(target)

    def connect_all(self) -> None:
        for name in self.nodes:
            self.heal(name)

    def isolate(self, name: str) -> None:
        for peer in self.names + self.observers:
            if peer != name:
                self.disconnect(name, peer)

    def heal(self, name: str) -> None:
        for peer in self.nodes:
            if peer != name:
                self.connect(name, peer)

    def lose(self, source: str, target: str) -> None:
        """Drop the frames in flight from `source` to `target`, without either node noticing."""
        self.queues[(source, target)].clear()

    def in_flight(self, source: str, target: str) -> list[Message]:
        return [msgpack.unpackb(frame[LENGTH.size :]) for frame in self.queues[(source, target)]]

    # -- time and delivery ----------------------------------------------------------------------------------------

    def tick(self, name: str, *, after: float = 0.0) -> None:
        """Advance the clock by `after`, and run one tick of a node. A fatal error or a disk failure crashes the
        node.
        """
        self.clock.now += after
        try:
            self.nodes[name].tick()
        except DiskFailure:
            self.crash(name)
        except Exception:
            if name not in self.dead:
                raise
            self.crash(name)

    def fail_next_commit(self, name: str) -> None:
        """Make the next durable commit of a voter fail. Messages that its tick sends before the commit still leave."""
        store = self.nodes[name].store

        def fail() -> NoReturn:
            raise DiskFailure(name)

        store.commit = fail  # type: ignore[method-assign]
        store.write_ahead = fail  # type: ignore[method-assign]

    def deliver(self, source: str, target: str, frames: int | None = None) -> list[Message]:
        """Deliver the oldest frames of a link (all of them by default) and run one tick of the target."""
        queue = self.queues[(source, target)]
        count = len(queue) if frames is None else min(frames, len(queue))
        messages = [msgpack.unpackb(queue.popleft()[LENGTH.size :]) for _ in range(count)]
        if target in self.nodes:
            for message in messages:
                self.nodes[target].receive(source, msgpack.unpackb(msgpack.packb(message)))
            self.tick(target)
        return messages

    def exchange(self, a: str, b: str) -> None:
        """Deliver the frames from a to b, then those from b to a."""
        self.deliver(a, b)
        self.deliver(b, a)

    def pump(self, among: Iterable[str] | None = None, *, rounds: int = 6, step: float = 0.0) -> None:
        """Tick the named nodes (default: all) and deliver the frames between them, for `rounds` of `step` seconds."""
        only = set(self.nodes if among is None else among)
        for _ in range(rounds):
            for name in sorted(only & set(self.nodes)):
                self.tick(name)
            for source, target in sorted(self.queues):
                if source in only and target in only:
                    self.deliver(source, target)
            self.clock.now += step

    def settle(self, among: Iterable[str] | None = None, *, times: int = 1) -> None:
        self.pump(among, rounds=12 * times, step=A_HEARTBEAT_LATER)

    def elect(self, name: str, voters: Iterable[str] | None = None, *, after: float = 0.0) -> None:
        """Make `name` the leader with the votes of `voters` (default: all); no other voter stands for election
        meanwhile."""
        self.clock.now += after
        for node in self.nodes.values():
            node.core.set_private("raftElectionDeadline", self.clock.now + 3)
        core = self.nodes[name].core
        core.set_private("transferInProgress", True)
        core.set_private("raftElectionDeadline", 0)
        self.tick(name)
        self.pump({name, *(self.names if voters is None else voters)}, rounds=3)
        assert self.nodes[name].is_leader, f"{name} was not elected"

    # -- commands and state ---------------------------------------------------------------------------------------

    def propose(self, name: str, value: str, acknowledged: list[str]) -> None:
        """Queue an entry for a leader's next tick. `value` is appended to `acknowledged` when the write is
        acknowledged.
        """
        self._offers[name].append((value, acknowledged))

    def _append_offers(self, name: str) -> None:
        while self._offers[name]:
            self._append(name, *self._offers[name].popleft())

    def _append(self, name: str, value: str, acknowledged: list[str]) -> None:
        self.nodes[name].append(value.encode(), lambda _result: acknowledged.append(value))

    def values(self, name: str) -> list[str]:
        view = self.nodes[name].store.view()
        return [bytes(value).decode() for _, value in view.scan(_VALUE, _VALUE + b"\xff")]

    def log(self, name: str) -> list[tuple[int, int]]:
        """Return the (index, term) of every entry in a node's log."""
        return [(entry[1], entry[2]) for entry in self.nodes[name].journal[:]]

    def prepare_snapshot(self, name: str) -> None:
        """Make a node build its snapshot now, so that a lagging peer need not wait a heartbeat for it."""
        snapshots = self.nodes[name].snapshots
        first_index = self.nodes[name].journal.first_index
        assert snapshots.spool.ready(first_index) is None
        self.tick(name)
        assert snapshots.spool.ready(first_index) is not None
