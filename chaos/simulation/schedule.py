"""One simulated run of the registry: a seed draws the cluster's parameters, a mix of faults, and then every event.

Each seed uses only some kinds of faults, with different rates. With all of them at once, a schedule makes hardly any
progress, and rare states need long sequences of one kind of fault.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import ClassVar, NoReturn, TypeVar

from chaos.simulation.checker import Violation
from chaos.simulation.clients import PATIENT_S, ApiClient, Caller
from chaos.simulation.faults import FAULTS
from chaos.simulation.gateways import GatewayProcess
from chaos.simulation.operator import SPARES, Operator
from chaos.simulation.processes import RegistryProcess, Shape, Templates, shape
from chaos.simulation.world import World
from raftreg.config import Limits, TlsFiles
from raftreg.offline.recovery import EPOCH_STEP
from raftreg.raft import engine

T = TypeVar("T")

STEPS = 1900
# Every second schedule changes the voters. That fault then has this weight among its kinds of faults.
VOTER_CHANGE = "voter-change"
VOTER_CHANGE_SHARE = 3
# The minimum numbers of acknowledged writes before and after the final healing. Those under faults matter most.
UNDER_FAULTS_MIN = 50
AFTER_FAULTS_MIN = 20
SLOWLY_MIN = 5  # further writes with all disks slow, if the schedule had that fault
# Faults pause when the acknowledged writes lag more than this behind the pace of WRITES_PER_EVENT.
STALLED_WRITES = 8
WRITES_PER_EVENT = 0.02  # an even pace
# If the drawn kinds of faults are impossible, others are injected up to this step.
MORE_STEPS_MAX = 4000
# The step by which UNDER_FAULTS_MIN writes must be acknowledged. Faults pause while writes lag, so a few thousand
# events are normally enough.
STEPS_MAX = 20_000
# The share of events in which everything in transit arrives: else most writes would wait for the repair.
EXCHANGE_RATE = 0.02
ROUNDS_MAX = 2000
ROUND_S = 0.1
EXCHANGES_PER_ROUND = 14
KINDS_MIN = 3
KINDS_MAX = 8
CLIENTS = 8
CLOCK_STEPS_S = (0.02, 0.05, 0.05, 0.1, 0.1, 0.3)
# The share of clock events: few, so that much happens between two heartbeats. Without a leader there are more, but not
# so many that the messages of an election arrive too late.
CLOCK_RATE = 0.03
ELECTION_CLOCK_RATE = 0.36
FAULT_RATES = (0.01, 0.02, 0.04)
SMALL_BATCH_BYTES = 1024  # a few entries, so that a repeated transmission is split
SLOW_OBSERVERS_BYTES_PER_S = 5000  # so little that observers lag for much of a schedule
MENDS_PER_FAULT = (1, 2, 4)
# One in this many schedules ends with the loss of most disks. The voters must then recommend the command WAY_OUT.
DISKS_LOST_EVERY = 10
WAY_OUT = "raftreg recover"


@dataclass(frozen=True)
class Mix:
    """The parameters that a simulated run draws from its seed: faults and their rates, limits, and process counts."""

    kinds: tuple[str, ...]
    fault_rate: float
    mend_rate: float
    shape: Shape
    single_chunks: bool
    torn_rate: float
    gateways: int
    observers: int

    @classmethod
    def drawn(cls, chance: random.Random, kinds: Sequence[str]) -> Mix:
        gateways = chance.choice((0, 0, 1, 1, 2))
        usable = [kind for kind in kinds if gateways or not kind.startswith("gateway")]
        count = min(len(usable), chance.randint(KINDS_MIN, KINDS_MAX))
        small = chance.random() < 0.5
        fault_rate = chance.choice(FAULT_RATES)
        return cls(
            kinds=tuple(sorted(chance.sample(usable, count))),
            fault_rate=fault_rate,
            mend_rate=fault_rate * chance.choice(MENDS_PER_FAULT),
            shape=shape(
                keep_entries=chance.choice((1, 4, 20, 2000)),
                chunk_bytes=chance.choice((256, 4096, 1 << 18)),
                batch_bytes=SMALL_BATCH_BYTES if small else engine.APPEND_BATCH_BYTES,
                entry_bytes=SMALL_BATCH_BYTES - 1 if small else Limits().entry_bytes_max,
                window_bytes=chance.choice((1, 2000, Limits().append_window_bytes)),
                observers_bytes_per_s=SLOW_OBSERVERS_BYTES_PER_S if small else Limits().observers_bytes_per_s_max,
            ),
            single_chunks=small,
            torn_rate=chance.choice((0.0, 0.0, 0.1)),
            gateways=gateways,
            observers=chance.choice((0, 0, 1, 2)),
        )


@dataclass
class Outcome:
    """The results of one simulated run. `violation` is None if all checks passed."""

    seed: int
    steps: int = 0
    acknowledged: int = 0
    under_faults: int = 0  # the acknowledged writes before the final healing
    reads: int = 0
    installs: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)  # counters that only some kinds of schedules have
    violation: str | None = None
    stuck: bool = False
    trace: list[str] = field(default_factory=list)
    events: str = ""  # hash over all events


class Schedule:
    """One simulated run of the registry for one seed: it injects faults while clients work, heals, and checks."""

    machine: ClassVar[type[RegistryProcess]] = RegistryProcess
    possible_faults: ClassVar[tuple[str, ...]] = tuple(kind for kind in FAULTS if kind != VOTER_CHANGE)

    def __init__(
        self,
        directory: Path,
        seed: int,
        voters: int,
        templates: Templates,
        tls: TlsFiles,
        *,
        observers: int | None = None,
        kinds: Sequence[str] = (),
    ) -> None:
        self.world = World(directory, seed, templates, tls)
        self.random = self.world.random
        self.mix = Mix.drawn(self.random, kinds or self.possible_faults)
        if not kinds and seed % 2:
            self.mix = replace(self.mix, kinds=(*self.mix.kinds, *[VOTER_CHANGE] * VOTER_CHANGE_SHARE))
        changes_voters = VOTER_CHANGE in self.mix.kinds
        self.outcome = Outcome(seed)
        self._batch_bytes = engine.APPEND_BATCH_BYTES
        engine.APPEND_BATCH_BYTES = self.mix.shape.append_batch_bytes
        observer_count = self.mix.observers if observers is None else observers
        names = tuple(f"O{number}" for number in range(1, observer_count + 1))
        spares = tuple("ABCDEFG"[voters : voters + SPARES]) if changes_voters else ()
        self.world.add_peers(tuple("ABCDEFG"[:voters]), names, self.mix.shape, spares, self.machine)
        self.operator = Operator(self.world)
        hot: list[str] = []
        self.clients = [ApiClient(self.world, f"client-{number}", hot) for number in range(1, CLIENTS + 1)]
        self.gateways = [GatewayProcess(self.world, f"gateway-{n}", f"zone-{n}") for n in range(self.mix.gateways)]
        self.world.processes.update({process.name: process for process in (*self.clients, *self.gateways)})
        if changes_voters:
            self.world.processes[self.operator.name] = self.operator
        self._election_clock_rate = ELECTION_CLOCK_RATE / len(self.world.peers)
        self._repairs: list[Callable[[], None]] = []
        self._replaced: set[str] = set()
        self._behind: set[str] = set()  # voters whose new disk has not caught up
        self._recovering: set[str] = set()
        self._joining: dict[str, int] = {}  # voters with empty disks in a new epoch, and where it began
        self.epoch = 1
        self.slow_disks_s = 0.0  # the commit time of the last `slow-disks` fault

    def close(self) -> None:
        self.world.close()
        engine.APPEND_BATCH_BYTES = self._batch_bytes

    def run(self, steps: int = STEPS) -> Outcome:
        """Run the simulation of this seed, and return its outcome. A violation ends it and is part of the outcome."""
        outcome = self.outcome
        try:
            self._begin()
            while self.world.steps < steps or self._has_more_to_do():
                self.step()
            outcome.under_faults = self.world.checker.acknowledged
            self._heal()
            self._write_after_healing()
            self._converge()
            self._check_final_state()
            if outcome.seed % DISKS_LOST_EVERY == 0 and VOTER_CHANGE not in self.mix.kinds:
                self._lose_most_disks()
        except Violation as violation:
            outcome.violation = str(violation)
            outcome.trace = self.world.trace_lines()
        checker = self.world.checker
        outcome.events = self.world.events_hash()
        outcome.steps = self.world.steps
        outcome.acknowledged = checker.acknowledged
        outcome.reads = checker.reads
        return outcome

    def _has_more_to_do(self) -> bool:
        if self.world.checker.acknowledged < UNDER_FAULTS_MIN:
            if self.world.steps > STEPS_MAX:
                self._stuck("take writes while faults were repaired")
            return True
        return len(self.outcome.faults) < KINDS_MIN and self.world.steps < MORE_STEPS_MAX

    def _begin(self) -> None:
        for peer in self.world.peers:
            peer.start()
        for worker in self.workers:
            worker.start()
        self.operator.start()

    # -- one event ------------------------------------------------------------------------------------------------

    def step(self) -> None:
        """Perform one random step (an ordinary event, a fault or a repair), and then run the cheap checks."""
        world = self.world
        draw = self.random.random()
        world.steps += 1
        if draw < self.mix.fault_rate and not self._is_stalled():
            self._inject_fault()
        elif draw < self.mix.fault_rate + self.mix.mend_rate:
            self._repair_one()
        else:
            self._event()
        self._check()

    def _is_stalled(self) -> bool:
        """Return whether acknowledged writes lag so far behind the expected pace that no new fault is injected."""
        return self.world.checker.acknowledged + STALLED_WRITES < WRITES_PER_EVENT * self.world.steps

    def _event(self) -> None:
        world = self.world
        draw = self.random.random()
        if draw < (CLOCK_RATE if world.leading else self._election_clock_rate):
            world.pass_time(self.random.choice(CLOCK_STEPS_S))
            return
        if draw > 1 - EXCHANGE_RATE:
            world.exchange()
            return
        if draw < 0.50 and (streams := world.network.deliverable()):
            chunks = 1 if self.mix.single_chunks else self.random.choice((1, 1, 2, 1000))
            world.deliver(self.random.choice(streams), chunks, torn=self.random.random() < self.mix.torn_rate)
        elif draw < 0.74 and (calls := world.movable()):
            world.move(self.random.choice(calls))
        elif due := world.due():
            world.run(self.random.choice(due))
        elif streams := world.network.deliverable():
            world.deliver(self.random.choice(streams), 1)
        else:
            world.pass_time(world.until_next_timer())

    def _inject_fault(self) -> None:
        kinds = self.mix.kinds
        if self.world.steps > STEPS // 2 and len(self.outcome.faults) < KINDS_MIN:
            # The drawn kinds are impossible.
            kinds = tuple(kind for kind in self.possible_faults if kind not in self.outcome.faults)
        kind = self.random.choice(kinds)
        if FAULTS[kind](self):
            self.outcome.faults[kind] += 1

    def _repair_one(self) -> None:
        """Repair a link or a disk, or start a stopped peer."""
        down = [peer for peer in self.world.peers if not peer.alive]
        if self._repairs and (not down or self.random.random() < 0.5):
            self._repairs.pop(self.random.randrange(len(self._repairs)))()
        elif down:
            peer = self.random.choice(down)
            peer.start()
            self.world.note(f"{peer.name} starts")

    # -- for faults -----------------------------------------------------------------------------------------------

    def draw(self, among: Sequence[T]) -> T | None:
        return self.random.choice(among) if among else None

    def pair(self) -> tuple[str, str]:
        a, b = self.random.sample([peer.name for peer in self.world.peers], 2)
        return a, b

    def block(self, links: set[tuple[str, str]], *, short: bool = False) -> None:
        """Block the traffic of these (source, target) pairs until a later repair.

        `short` only puts the repair first in the list of repairs. They are drawn at random, so it comes no sooner.
        """
        network = self.world.network
        new = links - network.blocked
        network.blocked |= new

        def unblock() -> None:
            network.blocked -= new

        self.repair_later(unblock, first=short)
        self.world.note("traffic is blocked: " + ", ".join(f"{a}->{b}" for a, b in sorted(new)))

    def repair_later(self, repair: Callable[[], None], *, first: bool = False) -> None:
        self._repairs.insert(0 if first else len(self._repairs), repair)

    def may_lose(self, victim: RegistryProcess) -> bool:
        """Return whether the victim may lose its disk: a majority must keep its data, in every membership in use."""
        is_voter = all(victim.name in voter.known_voters for voter in self.world.voters if voter.known_voters)
        return victim.observer or (is_voter and len(self._behind | {victim.name}) * 2 < self._fewest_voters())

    def may_have_wrong_clock(self, victim: RegistryProcess) -> bool:
        """Return whether a fault may shift the victim's wall clock: at least half of the voters must keep correct
        clocks.

        Wrong clocks of spare machines count too, because those machines may become voters.
        """
        return 2 * len(self.world.wrong_clocks() | {victim.name}) <= self._fewest_voters()

    def may_remove_a_voter(self) -> bool:
        """Return whether half of the voters would still have correct clocks after any one voter is removed.

        A real operator would see wrong clocks under `errors`, and correct them first.
        """
        return 2 * len(self.world.wrong_clocks()) < self._fewest_voters()

    def _fewest_voters(self) -> int:
        """Return the lowest number of voters in any voter's view of the membership.

        While the operator is making a change, one is subtracted, because the change may be a removal.
        """
        fewest = min(len(voter.known_voters) for voter in self.world.voters if voter.known_voters)
        return fewest if self.operator.idle else fewest - 1

    def is_remembered(self, victim: RegistryProcess, beyond: tuple[int, int]) -> bool:
        """Return whether every other voter durably remembers a log position of the victim after `beyond` (term, index).

        Returns False while another voter is down, or the membership is being changed.
        """
        others = [peer for peer in self.world.voters if peer is not victim]
        return self.operator.idle and all(peer.alive and peer.remembers(victim.name) > beyond for peer in others)

    def replace(self, victim: RegistryProcess, change: Callable[[], None]) -> None:
        """Kill the peer, and call `change` to replace its disk. The schedule restarts it later."""
        if victim.alive:
            victim.crash()
        change()
        if not victim.observer:
            self._replaced.add(victim.name)
            self._behind.add(victim.name)
            self._recovering.discard(victim.name)
            self._joining.pop(victim.name, None)  # it has its data again when it has recovered, not before

    def has_its_data(self, peer: RegistryProcess) -> bool:
        return peer.name not in self._behind and (not peer.alive or not peer.running.raft.recovering)

    def next_epoch(self) -> int:
        """Allocate the number of a new epoch. As a careful operator would, it never returns a number twice."""
        self.epoch += EPOCH_STEP
        return self.epoch

    def begin_epoch(self, first: RegistryProcess, index: int, *, recovering: bool) -> None:
        """Reset the schedule's tracking of voters for a new epoch, whose log up to `index` only the voter `first` has.

        `recovering` is whether the other voters start in recovery.
        """
        for peer in self.world.peers:
            peer.retired = not peer.observer and peer.name not in first.voters
        for peer in self.world.retired:
            if peer.name in first.voters:
                peer.retired = False
        others = [peer.name for peer in self.world.voters if peer is not first]
        self._replaced = set(others) if recovering else set()
        self._behind = set(others)
        self._recovering = set()
        self._joining = dict.fromkeys(others, index)
        self.world.leading.clear()

    # -- checks ---------------------------------------------------------------------------------------------------

    def _check(self) -> None:
        """Check the cheap invariants of the peers that ran since the last event, and raise for unhandled exceptions."""
        touched = self.world.touched
        self.world.touched = set()
        for name in touched:
            peer = self.world.processes[name]
            self.world.leading.discard(name)
            if not isinstance(peer, RegistryProcess) or peer.peer is None:
                continue
            raft = peer.running.raft
            peer.known_voters = raft.status.voters
            if raft.digests.mismatches:
                raise Violation(f"{name} found different states at the peers: {raft.damage.problem.messages()}")
            if raft.is_leader:
                if peer.observer:
                    raise Violation(f"{name} is the leader, although it is an observer")
                self.world.leading.add(name)
                self.world.checker.leads(name, raft.term)
            if name in self._joining and raft.applied >= self._joining[name]:
                del self._joining[name]
                self._behind.discard(name)
            if raft.recovering:
                self._check_recovering(peer)
            elif peer.name in self._recovering:
                self._recovering.discard(peer.name)
                self._behind.discard(peer.name)
        for failure in self.world.failures:
            raise (
                failure if isinstance(failure, Violation) else Violation(f"unhandled exception {failure!r}")
            ) from failure

    def _check_recovering(self, peer: RegistryProcess) -> None:
        if peer.name not in self._replaced:
            raise Violation(f"{peer.name} is recovering although it never lost its data")
        if peer.running.raft.is_leader:
            raise Violation(f"{peer.name} is the leader while it is still recovering")
        self._recovering.add(peer.name)

    # -- the end --------------------------------------------------------------------------------------------------

    def _converge(self) -> None:
        """Stop the clients, and run until the peers agree and all queues are drained. Raises Violation if that takes
        too long.
        """
        for worker in self.workers:
            worker.stopping = True
        self._run_until(self._has_converged, "converge")

    def _write_after_healing(self) -> None:
        """Check that the healed cluster accepts writes: first with all disks slow, if the schedule had that fault."""
        for client in self.clients:
            client.hurried = True
        if self.slow_disks_s:
            for client in self.clients:
                client.attempt_s = PATIENT_S
            self.slow_all_disks(self.slow_disks_s)
            self._take_writes(SLOWLY_MIN)
            self.slow_all_disks(0.0)
        self._take_writes(AFTER_FAULTS_MIN)

    def slow_all_disks(self, commit_takes_s: float) -> None:
        for peer in self.world.peers:
            peer.commit_takes_s = commit_takes_s

    def _take_writes(self, more: int) -> None:
        wanted = self.world.checker.acknowledged + more
        self._run_until(lambda: self.world.checker.acknowledged >= wanted, "take writes")

    def _run_until(self, done: Callable[[], bool], goal: str) -> None:
        for _ in range(ROUNDS_MAX):
            if done():
                return
            self._fair_round()
        self._stuck(f"{goal} although no fault was active")

    def _stuck(self, goal: str) -> NoReturn:
        self.outcome.stuck = True
        raise Violation(f"the cluster did not {goal}: {self._positions()}")

    def _heal(self) -> None:
        self.world.note("all faults are healed")
        for repair in self._repairs:
            repair()
        self._repairs.clear()
        for process in self.world.processes.values():
            process.paused_until = 0.0
        for peer in self.world.peers:
            peer.commit_fails = ""

    def _fair_round(self) -> None:
        world = self.world
        world.steps += 1
        for peer in world.peers:
            if not peer.alive:
                peer.start()
        for process in world.due():
            world.run(process)
        for _ in range(EXCHANGES_PER_ROUND):
            world.exchange()
        world.pass_time(ROUND_S)
        self._check()

    def _has_converged(self) -> bool:
        if (
            not self.operator.idle
            or not all(worker.idle for worker in self.workers)
            or not all(gateway.drained for gateway in self.gateways)
        ):
            return False
        rafts = [peer.running.raft for peer in self._members()]
        ends = {(raft.applied, raft.journal.last_index) for raft in rafts}
        return (
            len(rafts) > 0
            and all(peer.peer is not None for peer in self.world.peers if peer.alive)
            and len(ends) == 1
            and len({index for end in ends for index in end}) == 1
            and sum(raft.is_leader for raft in rafts) == 1
            and not any(raft.recovering for raft in rafts)
        )

    def _members(self) -> list[RegistryProcess]:
        """Return the running observers, and the running peers in the leader's membership; none without a leader.

        A peer that was removed while all others changed their addresses can't learn of that, and keeps running.
        """
        known = [peer.running.raft.members.effect.members for peer in self.world.leaders()]
        return [peer for peer in self.world.up() if known and (peer.observer or peer.name in known[0])]

    def _positions(self) -> str:
        lines = []
        for peer in self.world.up():
            raft = peer.running.raft
            lines.append(
                f"{peer.name} {raft.role} term {raft.term} log {raft.journal.last_index} applied {raft.applied}"
            )
        lines += [f"{worker.name} idle {worker.idle}" for worker in (*self.workers, self.operator)]
        return "; ".join(lines)

    def _check_final_state(self) -> None:
        checker = self.world.checker
        views = {peer.name: peer.state() for peer in self._members()}
        checker.check_same_state(views)
        view = next(iter(views.values()))
        owners = checker.check_nothing_lost(view)
        for gateway in self.gateways:
            gateway.check_final_state(view, owners)
        self.outcome.installs = sum(peer.installs for peer in self.world.peers)

    def _lose_most_disks(self) -> None:
        """Wipe the disks of a majority, and check that no leader is elected and each voter recommends `raftreg
        recover`.
        """
        voters = self.world.voters
        for voter in voters:
            voter.crash()
        for voter in self.random.sample(voters, len(voters) // 2 + 1):
            self.replace(voter, partial(voter.wipe, recovering=True))
        self.world.note("most voters get an empty disk and rejoin")

        def name_the_way_out() -> bool:
            if self.world.leaders():
                raise Violation("a leader was elected although most voters have lost their disks")
            return all(voter.peer and WAY_OUT in " ".join(voter.errors()) for voter in voters)

        self._run_until(name_the_way_out, f"name `{WAY_OUT}`")

    @property
    def workers(self) -> list[Caller]:
        """The processes that send the workload to the registry: clients and gateways."""
        return [*self.clients, *self.gateways]
