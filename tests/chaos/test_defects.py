"""Each defect that is built into the product must be found by a run of the suite, by a check that is for it.

FOUND_WITHIN_S of load and faults are enough. Starting, healing and reading the cluster take additional time.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chaos.checker.results import FAIL, PASS, overall
from chaos.cluster.under_test import ClusterUnderTest, Shape
from chaos.faults.fault import Aim, Fault
from chaos.faults.kill import Kill
from chaos.faults.partition import LeaderAlone, Partition
from chaos.faults.rolled_back_zone import RolledBackZone
from chaos.scenarios import Plan, run
from chaos.workloads.ids import NUMBERS_AT_ONCE_MAX
from chaos.workloads.known import workloads
from raftreg.client.shared_allocations import SharedAllocations
from tests.chaos.defects import DEFECTS

FOUND_WITHIN_S = 20.0
# On a machine that is busy with other work, the clients may not meet a defect in one run.
RUNS_MAX = 3


class Defective(ClusterUnderTest):
    """A cluster whose peers, observers and gateways all have one defect."""

    def __init__(self, base: Path, shape: Shape, *, defect: str, **options: Any) -> None:
        super().__init__(base, shape, **options)
        self._defect = defect

    def prepare(self) -> None:
        super().prepare()
        for name in (*self.voters_and_observers, *self.gateways):
            python, flag, *rest = self.processes[name].command
            assert flag == "-m"
            self.processes[name].command = [python, "-m", "tests.chaos.defects", self._defect, *rest]


class KillGateway(Kill):
    """Kills a gateway that is selected at random."""

    name = "kill-gateway"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victim = chance.choice(cluster.gateways)
        return Aim(self._victim, down=(self._victim,))


class FeedSourceAlone(Partition):
    """Isolates a peer that serves a changefeed from the other peers. The zone's writes are then acknowledged by other
    peers, and its changefeed does not advance. Prefers a follower, because isolating the leader alone causes an
    election.
    """

    name = "feed-source-alone"

    def _choose(self, cluster: ClusterUnderTest, chance: random.Random) -> tuple[Aim, Sequence[str]]:
        statuses = {peer: cluster.query_peer(peer) or {} for peer in cluster.peers}
        followed = [peer for peer, status in statuses.items() if status.get("feed_consumers")]
        leader = cluster.wait_leader()
        one = chance.choice([peer for peer in followed if peer != leader] or followed or cluster.peers)
        return Aim(f"{one} from the other peers"), cluster.wiring.links_of_peer(one)


@dataclass(frozen=True)
class Hunt:
    """How a defect is found: workloads, faults, and the checks of which at least one must fail."""

    workloads: tuple[str, ...]
    faults: tuple[type[Fault], ...]
    checks: tuple[str, ...]


HUNTS = {
    "reads-without-read-index": Hunt(("register",), (LeaderAlone,), ("registers are linearizable",)),
    "keys-forgotten": Hunt(("ids",), (), ("retries return the first result",)),
    "feed-skips": Hunt(("set", "feed"), (), ("the changefeed is complete and in order",)),
    "overlay-dropped-at-ack": Hunt(("life",), (FeedSourceAlone,), ("clients read their own writes",)),
    # A write that a gateway loses may be missing at the registry, in its zone or for its client.
    "queue-not-synced": Hunt(
        ("set", "life"),
        (KillGateway,),
        ("no acknowledged write is lost", "zones list all acknowledged images", "clients read their own writes"),
    ),
    "blocks-not-fenced": Hunt(("set",), (RolledBackZone,), ("image numbers are unique",)),
    # The second check sees only a gap that is open when the zone is lost.
    "last-copies-not-kept": Hunt(
        ("servers",),
        (),
        ("the other zone always has a safe server's backup", "safe servers are restored after the loss of their zone"),
    ),
}


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize("defect", HUNTS)
def test_each_seeded_defect_is_found_by_a_check_that_is_for_it(defect: str, tmp_path: Path) -> None:
    hunt = HUNTS[defect]
    for seed in range(1, RUNS_MAX + 1):
        directory = tmp_path / f"run {seed}"
        plan = Plan(directory, seed, FOUND_WITHIN_S, hunt.faults, workloads(hunt.workloads), Shape(observers=0))
        ran = asyncio.run(run(plan, made_by=partial(Defective, defect=defect)))
        if overall(ran.checks) == FAIL:
            break
    broken = {check.name: [violation.sentence for violation in check.shown] for check in ran.checks if check.violations}
    assert overall(ran.checks) == FAIL
    assert broken.keys() & set(hunt.checks), broken


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_a_zone_that_was_rolled_back_breaks_nothing_while_blocks_are_fenced(tmp_path: Path) -> None:
    plan = Plan(tmp_path / "run", 1, FOUND_WITHIN_S, [RolledBackZone], workloads(("set", "life", "data")))
    ran = asyncio.run(run(plan))
    assert {one.name for one in ran.faults} == {RolledBackZone.name}
    assert overall(ran.checks) == PASS, [violation.sentence for check in ran.checks for violation in check.shown]


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_a_client_that_joins_a_request_that_was_sent_is_found(tmp_path, monkeypatch):
    places, sent, latencies_s = 100, {}, itertools.cycle([0, 0, 0.05])

    async def send(shared, deadline_s):
        """The defect shows only if a later response overtakes this one, which on loopback may never happen."""
        ids = await shared._send(places * NUMBERS_AT_ONCE_MAX, deadline_s)
        await asyncio.sleep(next(latencies_s))
        return ids

    async def allocate(shared, count, deadline_s):
        """Its IDs are unique: each request has spare ones for late callers."""
        request, place = sent.get(shared, (None, places))
        if place == places or request.done():
            request, place = asyncio.create_task(send(shared, deadline_s)), 0
        sent[shared] = request, place + 1
        first = (await asyncio.shield(request))[0] + place * NUMBERS_AT_ONCE_MAX
        return first, first + count - 1

    monkeypatch.setattr(SharedAllocations, "allocate", allocate)
    ran = asyncio.run(run(Plan(tmp_path / "run", 1, FOUND_WITHIN_S, (), workloads(("ids",)), Shape(observers=0))))
    assert [check.name for check in ran.checks if check.violations] == ["IDs are allocated in order"]


def test_every_defect_is_hunted() -> None:
    assert HUNTS.keys() == DEFECTS.keys()
