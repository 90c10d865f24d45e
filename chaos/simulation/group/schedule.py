"""One simulated run of a group: a seed draws the peers, their limits, some kinds of faults, and then every event.

One gateway bootstraps the group, which grows by the operator's commands. Faults follow each other within seconds. Each
comes a few events after some writes began, so that it hits commits in progress.
"""

from __future__ import annotations

import contextlib
import heapq
import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from chaos.simulation.checker import Violation
from chaos.simulation.group.clients import Clients, shown_by
from chaos.simulation.group.faults import FAULTS
from chaos.simulation.group.operator import Operator
from chaos.simulation.group.peers import GATEWAY_LIMITS, GroupPeer, patches
from chaos.simulation.group.rows import RowChecker
from chaos.simulation.group.uploads import StepCall, Uploads
from chaos.simulation.patches import Patches, replaced
from chaos.simulation.processes import Process, Shape, Templates
from chaos.simulation.rpc import Call
from chaos.simulation.schedule import Outcome
from chaos.simulation.world import World
from raftreg.config import Limits, Timing, TlsFiles
from raftreg.raft import engine
from raftreg.state import machine, queries
from raftreg.storage.view import View
from zonegw.database import schema
from zonegw.database.table import AnyTable
from zonegw.gateway.role import Role
from zonegw.group import state

# The peers of a group; W is a witness. One more machine is spare.
GROUPS = ("ABC",) * 6 + ("ABW",) * 3 + ("ABCDE",)
SPARE = "S"
WITNESS = "W"
REGISTRY = "registry"
# The share of groups that still grow when the faults begin, and of schedules that may lose a majority.
GROWING_RATE = 0.15
RECOVER_RATE = 0.08
FAULTS_PER_SCHEDULE = 5
KINDS_MIN = 4
KINDS_MAX = 8
# Faults that can depose the leader. They have double weight.
DEPOSING = ("kill", "pause", "failing-disk", "partition", "isolation", "hand-over", "wiped-disk")
LEADER_RATE = 0.8
# An election takes one to two seconds.
FAULT_GAPS_S = (0.1, 1.5, 3.0, 4.0, 4.0)
GAP_WRITES = 3
DURATIONS_S = (0.2, 2.0, 2.5, 3.0)
REQUEST_GAPS_S = (0.5, 1.0, 2.0)
# Between the writes before a fault and the fault: up to about two commits.
FAULT_AFTER_EVENTS_MAX = 12
# The shares of events in which a request begins, or time passes, although messages are in transit.
WRITE_RATE = 0.015
READ_RATE = 0.025
CLOCK_RATE = 0.005
# Timers and requests share ticks, and so do messages that arrive together: ticks take most of a schedule's time.
CLOCK_STEP_S = 0.4
REORDER_RATE = 0.15
# How many of the waiting messages of a connection arrive.
CHUNKS = (0, 1, *[1000] * 10)
# A create then has several parts, which travel in different messages.
SMALL_PART_BYTES = 1200
SMALL_BATCH_BYTES = 1500
AFTER_FAULTS_WRITES = 3
# The shares of upload steps and their responses that get lost, and that arrive again later.
STEP_LOST_RATE = 0.1
STEP_LATE_RATE = 0.1
# Without faults, the group must make progress within this simulated time.
PROGRESS_MAX_S = 60.0
# The only voter needs no ticks but those of its requests.
REGISTRY_TIMING = Timing(raft_min_timeout_s=7, raft_max_timeout_s=8, heartbeat_s=2, tick_s=2, leader_fallback_s=8)
_COMPARED = ("number", "name", "properties")


@dataclass(frozen=True)
class Mix:
    """The parameters of a group's schedule, drawn from the seed: its peers, its limits and its kinds of faults."""

    names: str
    grows: bool
    kinds: tuple[str, ...]
    limits: Limits
    has_small_parts: bool

    @classmethod
    def drawn(cls, chance: random.Random, kinds: Sequence[str]) -> Mix:
        usual = [kind for kind in FAULTS if kind != "recover"]
        drawn = chance.sample(usual, chance.randint(KINDS_MIN, KINDS_MAX))
        drawn += [kind for kind in drawn if kind in DEPOSING]
        if chance.random() < RECOVER_RATE:
            drawn += ["recover"] * 2
        limits = Limits(
            map_size_bytes=1 << 28,
            db_soft_limit_bytes=GATEWAY_LIMITS.store_map_size_bytes,
            leader_wait_s=3.0,
            log_keep_entries=chance.choice((1, 4, 20, 2000)),
            snapshot_chunk_bytes=chance.choice((2048, 1 << 18)),
        )
        names = chance.choice(GROUPS)
        grows = chance.random() < GROWING_RATE
        return cls(names, grows, tuple(kinds or drawn), limits, has_small_parts=chance.random() < 0.3)

    def patches(self) -> Patches:
        if not self.has_small_parts:
            return []
        entries = partial(state.entries, part_bytes=SMALL_PART_BYTES)
        return [(state, "entries", entries), (engine, "APPEND_BATCH_BYTES", SMALL_BATCH_BYTES)]


class GroupSchedule:
    """One simulated run of a group for one seed: it bootstraps the group, injects faults, heals, and checks."""

    def __init__(
        self, directory: Path, seed: int, templates: Templates, tls: TlsFiles, *, kinds: Sequence[str] = ()
    ) -> None:
        self.world = world = World(directory, seed, templates, tls)
        self.random = world.random
        self.mix = Mix.drawn(self.random, kinds)
        self.outcome = Outcome(seed, counts=Counter(elections=0, transfers=0, wipes=0, uploads=0))
        self._patches = contextlib.ExitStack()
        self._patches.enter_context(replaced(patches(world)))
        limits = Limits(map_size_bytes=1 << 28, db_soft_limit_bytes=1 << 26, feed_chunk_rows=16)
        world.add_peers((REGISTRY,), (), Shape(limits, engine.APPEND_BATCH_BYTES))
        (self.registry,) = world.peers
        self.registry.config = replace(self.registry.config, timing=REGISTRY_TIMING)
        self.peers = [
            GroupPeer(world, name, self.mix.limits, self._applied, is_witness=name == WITNESS)
            for name in self.mix.names + SPARE
        ]
        world.processes.update({peer.name: peer for peer in self.peers})
        self.clients = Clients(world, self.peers)
        self.uploads = Uploads(world, self.peers, self.outcome.counts)
        self.operator = Operator(world, self.peers)
        self.delays_requests_until = 0.0
        self._round: list[Process] = []
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._planned = 0
        self._blocks: list[set[tuple[str, str]]] = []
        self._starting: set[str] = set()
        self._installs: dict[str, int] = {}  # by peer, since its start
        self._leaders: dict[int, str] = {}  # by term
        self._leading: set[str] = set()  # gateways that took writes when they last ran
        self._is_faulty = False

    def close(self) -> None:
        for peer in self.peers:
            peer.crash()
        self._patches.close()
        self.world.close()

    def run(self) -> Outcome:
        """Run the whole schedule. A violation ends it and is part of the outcome."""
        outcome = self.outcome
        history = self.clients.history
        try:
            self._begin()
            self._inject_faults()
            outcome.under_faults = history.acknowledged
            self._heal()
            self._take_writes()
            self._run_until(self._has_converged, "converge")
            self._check_final_state()
        except Violation as violation:
            outcome.violation = str(violation)
            outcome.trace = self.world.trace_lines()
        outcome.events = self.world.events_hash()
        outcome.steps = self.world.steps
        outcome.acknowledged = history.acknowledged
        outcome.reads = history.reads
        return outcome

    # -- phases ---------------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        self.registry.start()
        self._patches.enter_context(replaced(self.mix.patches()))  # the registry keeps the size of its batches
        founder, *others = self.peers[:-1]
        founder.bootstrap()
        self.begin_with(founder, others)
        if not self.mix.grows:
            self._run_until(lambda: not self.operator.plan, "grow")

    def begin_with(self, first: GroupPeer, others: list[GroupPeer]) -> None:
        """Start `first` as the group's only peer, and have the simulated operator add the `others`."""
        first.start()
        self._rows = RowChecker(first.running.view())
        self._leaders.clear()
        self.operator.add(*others)

    def _inject_faults(self) -> None:
        self._is_faulty = True
        self._request()
        for _ in range(FAULTS_PER_SCHEDULE):
            self.uploads.begin()
            self._request_at_once()
            for _ in range(self.random.randrange(FAULT_AFTER_EVENTS_MAX)):
                self._step()
            for kind in self.random.sample(self.mix.kinds, len(self.mix.kinds)):
                if FAULTS[kind](self):
                    self.outcome.faults[kind] += 1
                    break
            self._check()
            self._run_for(self.random.choice(FAULT_GAPS_S))

    def _heal(self) -> None:
        self.world.note("all faults are healed")
        self._is_faulty = False
        while self._agenda:
            heapq.heappop(self._agenda)[2]()
        for peer in self.peers:
            peer.paused_until = 0.0
            peer.commit_fails = ""

    def _take_writes(self) -> None:
        history = self.clients.history
        wanted = history.acknowledged + AFTER_FAULTS_WRITES
        reads = history.reads

        def is_done() -> bool:
            return history.acknowledged >= wanted and history.reads > reads

        def request() -> None:
            if not is_done():
                for _ in range(wanted - history.acknowledged):
                    self.clients.write(["create"])
                self.clients.read()
                self.later(min(REQUEST_GAPS_S), request)

        request()
        self._run_until(is_done, "serve requests")

    def _run_for(self, seconds: float) -> None:
        """Run events for `seconds` of simulated time, or until GAP_WRITES more writes were acknowledged.

        It stops early because idle time costs much and finds little.
        """
        history = self.clients.history
        end = self.world.now + seconds
        enough = history.acknowledged + GAP_WRITES
        while self.world.now < end and history.acknowledged < enough:
            self._step()

    def _run_until(self, done: Callable[[], bool], goal: str) -> None:
        end = self.world.now + PROGRESS_MAX_S
        while not done():
            if self.world.now > end:
                self.outcome.stuck = True
                raise Violation(f"the group did not {goal} although no fault was active: {self._positions()}")
            self._step()

    # -- one event ------------------------------------------------------------------------------------------------

    def _step(self) -> None:
        world = self.world
        world.steps += 1
        while self._agenda and self._agenda[0][0] <= world.now:
            heapq.heappop(self._agenda)[2]()
        self.operator.step()
        draw = self.random.random() if self._is_faulty else 1.0
        if draw < WRITE_RATE:
            self.clients.write()
        elif draw < WRITE_RATE + READ_RATE:
            self.clients.read()
        elif draw < WRITE_RATE + READ_RATE + CLOCK_RATE:
            world.pass_time(CLOCK_STEP_S)
        else:
            self._event()
        self._check()

    def _event(self) -> None:
        """Deliver messages to the next process that has work, and run it. If none has work, advance the clock."""
        world = self.world
        streams = world.network.deliverable()
        calls = world.movable()
        due = world.due()
        busy = {*(stream.target for stream in streams), *(call.receiver for call in calls), *due}
        if not busy:
            self._round = []
            return world.pass_time(CLOCK_STEP_S)
        while not self._round or self._round[-1] not in busy:
            self._round = self._round[:-1] or self._new_round()
        process = self._round.pop()
        for stream in streams:
            if stream.target is process:
                chunks = self.random.choice(CHUNKS) if self._is_faulty else len(stream.chunks)
                if chunks:
                    world.network.deliver(stream, chunks, None)
        for call in calls:
            if call.receiver is process:
                self._move(call)
        return world.run(process)

    def _new_round(self) -> list[Process]:
        """Return the running processes in the random order in which they will run next, from the end of the list.

        Leaders usually run first, so that the others handle their messages in the same round.
        """
        order = [process for process in self.world.processes.values() if process.alive]
        self.random.shuffle(order)
        if self.random.random() >= REORDER_RATE:
            order.sort(key=lambda process: process.name in self._leading)
        return order

    def _move(self, call: Call) -> None:
        if self._is_faulty and self.world.now < self.delays_requests_until and call.receiver is self.registry:
            self.later(2 * self.duration_s(), call.arrive_again)
        self.world.note(str(call))
        draw = self.random.random() if self._is_faulty and isinstance(call, StepCall) else 1.0
        if draw < STEP_LOST_RATE + STEP_LATE_RATE:
            self.later(self.duration_s(), call.arrive_again)
        if draw < STEP_LOST_RATE:
            call.lose()
        else:
            call.move()

    def _request(self) -> None:
        if self._is_faulty:
            self._request_at_once()
            self.later(self.random.choice(REQUEST_GAPS_S), self._request)

    def _request_at_once(self) -> None:
        for _ in range(self.random.randint(1, 2)):
            self.clients.write()
        self.clients.read()

    # -- for faults -----------------------------------------------------------------------------------------------

    def later(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedule `action` to run after `seconds` of simulated time, or when all faults are healed if that comes
        first.
        """
        self._planned += 1
        heapq.heappush(self._agenda, (self.world.now + seconds, self._planned, action))

    def duration_s(self) -> float:
        return self.random.choice(DURATIONS_S)

    def members(self) -> list[GroupPeer]:
        return [peer for peer in self.peers if peer.is_member]

    def victim(self) -> GroupPeer | None:
        """Choose a running peer as a fault's target, usually a leader; None if no peer runs."""
        up = [peer for peer in self.peers if peer.alive]
        leaders = [peer for peer in up if peer.running.raft.is_leader] if self.random.random() < LEADER_RATE else []
        return self.random.choice(leaders or up) if up else None

    def block(self, links: set[tuple[str, str]], *, times: int = 1) -> None:
        """Block the traffic of these (source, target) pairs for a random fault duration, multiplied by `times`."""

        def unblock() -> None:
            self._blocks.remove(links)
            self.world.network.blocked = set().union(*self._blocks)
            self.world.note(f"traffic is unblocked: {named}")

        named = ", ".join(f"{a}->{b}" for a, b in sorted(links))
        self._blocks.append(links)
        self.world.network.blocked |= links
        self.later(times * self.duration_s(), unblock)
        self.world.note(f"traffic is blocked: {named}")

    def _start(self, peer: GroupPeer) -> None:
        self._starting.discard(peer.name)
        if peer.is_member and not peer.alive:
            peer.start()
            self.world.note(f"{peer.name} starts", peer)
            self._rows.compare(peer.name, peer.running.view())

    # -- checks ---------------------------------------------------------------------------------------------------

    def _applied(self, name: str, index: int, changes: state.Changes | None, view: View) -> None:
        self._rows.applied(name, index, changes, view)

    def _check(self) -> None:
        """Run the cheap checks on the peers that ran since the last event, and schedule the restart of crashed
        peers.
        """
        world = self.world
        for failure in world.failures:
            raise (
                failure if isinstance(failure, Violation) else Violation(f"unhandled exception {failure!r}")
            ) from failure
        for peer in self.peers:
            if peer.name not in world.touched:
                continue
            if peer.alive:
                self._check_running(peer)
            elif peer.name not in self._starting:
                self._starting.add(peer.name)
                self.later(self.duration_s(), partial(self._start, peer))
        world.touched.clear()

    def _check_running(self, peer: GroupPeer) -> None:
        name = peer.name
        raft = peer.running.raft
        if raft.is_leader:
            if raft.others and raft.term not in self._leaders:
                self.outcome.counts["elections"] += 1
            if self._leaders.setdefault(raft.term, name) != name:
                raise Violation(f"two leaders in term {raft.term}: {self._leaders[raft.term]} and {name}")
        if not peer.leads:
            self._leading.discard(name)
        elif name not in self._leading:
            self._leading.add(name)
            if self._is_faulty:
                self._request_at_once()  # like clients that have waited for a leader
        if raft.recovering and (raft.is_leader or not peer.lacks_data):
            raise Violation(f"{name} is recovering although it is the leader or never lost its data")
        peer.lacks_data = raft.recovering
        if raft.snapshots.installed > self._installs.get(name, 0):
            self.outcome.installs += 1
            self._rows.compare(name, peer.running.view())
        self._installs[name] = raft.snapshots.installed

    # -- the end --------------------------------------------------------------------------------------------------

    def _leading_role(self) -> Role | None:
        return next((peer.roles.current for peer in self.members() if peer.roles and peer.leads), None)

    def _has_converged(self) -> bool:
        """Return whether all peers have applied the whole log, and uploads, write queue and catalogue are up to
        date.
        """
        role = self._leading_role()
        members = self.members()
        if role is None or self.operator.plan or not all(peer.alive and not peer.lacks_data for peer in members):
            return False
        rafts = [peer.running.raft for peer in members]
        if len({index for raft in rafts for index in (raft.applied, raft.journal.last_index)}) != 1:
            return False
        rows = role.store.committed()
        if rows.count(schema.UPLOADS):
            return False
        if any(peer.roles.current.blobs.ingest.transfers.arrivals for peer in members if peer.roles):
            return False
        is_sent = role.db.queue.depth(rows) == role.db.queue.depth(role.store.read()) == 0
        return is_sent and role.db.catalogue.position(rows) == (1, queries.revision(self.registry.state()))

    def _positions(self) -> str:
        lines = [
            f"{peer.name} {raft.role} term {raft.term} log {raft.journal.last_index} applied {raft.applied}"
            for peer in self.peers
            if (raft := peer.raft) is not None
        ]
        if (role := self._leading_role()) is not None:
            lines.append(f"{role.db.queue.depth(role.store.read())} pending writes")
        return "; ".join(lines + [f"the operator will {action} {peer.name}" for action, peer in self.operator.plan])

    def _check_final_state(self) -> None:
        view = self.registry.state()
        history = self.clients.history
        try:
            machine.validate_state(view)
        except AssertionError as error:
            raise Violation(f"the registry's final state is inconsistent: {error}") from error
        for peer in self.members():
            self._rows.compare(peer.name, peer.running.view())
        if history.is_exact:
            self._check_session(view)
        history.check_registry(view)
        if not history.is_exact:
            return
        for peer in self.members():
            if peer.roles is not None:
                self._check_catalogue(peer.name, peer.roles.current, view)

    def _check_session(self, view: View) -> None:
        sessions, _ = queries.list_sessions(view, None, 2)
        if [session["fenced"] for session in sessions] != [None]:
            raise Violation(f"the zone has lost a session: {[session['fenced'] for session in sessions]}")
        role = self._leading_role()
        assert role is not None
        self.uploads.check(role.store.committed(), view)
        tables: tuple[AnyTable, ...] = (schema.PARKED, schema.QUARANTINE)
        for table in tables:
            for key, value in role.store.read().scan(table):
                raise Violation(
                    f"the table {table} should be empty, but has a row: {role.store.read().decode(table, key, value)}"
                )

    def _check_catalogue(self, name: str, role: Role, view: View) -> None:
        for uuid in self.clients.history.uuids:
            registered = queries.get_image(view, {"uuid": uuid})
            if registered is not None and "deleted" in registered:
                registered = None
            images = shown_by(role, uuid), registered
            here, there = ([image.get(key) for key in _COMPARED] if image else None for image in images)
            if here != there:
                raise Violation(f"{name} shows image {uuid} as {here} at the end, and the registry has {there}")
