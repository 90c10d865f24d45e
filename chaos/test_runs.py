"""Short runs for `pytest chaos/`: every fault must heal completely, and every workload must pass under basic faults.

SEED=number tries another schedule. `make chaos` makes longer runs, with all faults and workloads.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.checker.results import PASS, overall
from chaos.checker.verdict import CORE_GUARANTEES, HELD
from chaos.cluster.processes import wait_until
from chaos.cluster.under_test import ClusterUnderTest, Shape
from chaos.faults.fault import Fault
from chaos.faults.known import FAULTS, faults
from chaos.faults.situations import CORE_SITUATIONS
from chaos.scenarios import Plan, run
from chaos.workloads.known import WORKLOADS, workloads
from chaos.workloads.restricted import Restricted

ON_A_CLUSTER = pytest.mark.needs("cc", "haproxy", "small disks", "toxiproxy")
BASIC = ["kill", "pause", "partition-leader", "partition-zone", "latency-peer", "latency-zone"]
GROUPS = (("register", "images", "ids", "feed", "set"), ("life", "conflict", "access", "data", "backup", "servers"))
OF_GROUPS = ("group",)
ONE_GROUP = Shape(observers=0, zones=("fra",), groups=("fra",))
SOON_S = 60.0


@pytest.fixture(scope="module")
def singles(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    yield from _running(tmp_path_factory, Shape(observers=1))


@pytest.fixture(scope="module")
def one_group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    yield from _running(tmp_path_factory, ONE_GROUP)


def _running(directories: pytest.TempPathFactory, shape: Shape) -> Iterator[ClusterUnderTest]:
    cluster = ClusterUnderTest(directories.mktemp("chaos") / "cluster", replace(shape, by_name=True))
    cluster.start()
    yield cluster
    cluster.stop()


@pytest.mark.exhaustive
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", FAULTS.values(), ids=FAULTS.keys())
@ON_A_CLUSTER
def test_a_fault_heals_what_it_broke(request: pytest.FixtureRequest, kind: type[Fault]) -> None:
    cluster: ClusterUnderTest = request.getfixturevalue("one_group" if kind.within_zone else "singles")
    fault = kind()
    if reason := fault.why_unavailable(cluster):
        pytest.skip(reason)
    before = set(cluster.processes)
    fault.aim(cluster, random.Random(kind.name))
    try:
        fault.inject(cluster)
    finally:
        fault.heal(cluster)
    assert wait_until(cluster.is_healthy, SOON_S), cluster.not_ready()
    assert cluster.links.broken() == []
    assert {name for name, process in cluster.processes.items() if process.running} == before
    assert cluster.heal_all() == []


@pytest.mark.timeout(600)
@pytest.mark.parametrize("names", GROUPS, ids="+".join)
@ON_A_CLUSTER
@pytest.mark.release
def test_every_basic_fault_once_violates_no_guarantee(tmp_path: Path, names: tuple[str, ...]) -> None:
    seed = int(os.environ.get("SEED") or 1)
    plan = Plan(tmp_path / "run", seed, 1.0, faults(BASIC), workloads(names), each_once=True)
    ran = asyncio.run(run(plan))
    broken = [violation.sentence for check in ran.checks for violation in check.shown]
    assert overall(ran.checks) == PASS, f"seed {seed}: {broken}"
    assert {fault.name for fault in ran.faults} == set(BASIC)
    written = [json.loads(line) for line in (plan.directory / "faults.jsonl").read_text().splitlines()]
    assert [row["name"] for row in written] == [fault.name for fault in ran.faults]
    kinds = {operation.kind for operation in ran.operations if operation.acknowledged}
    assert kinds >= {"create"} | (
        {"allocate", "cas", "read", "feed"} if "register" in names else {"update", "download"}
    )


@pytest.mark.timeout(600)
@ON_A_CLUSTER
@pytest.mark.release
def test_a_group_that_is_cut_off_loses_nothing_with_its_leaders(tmp_path: Path) -> None:
    seed = int(os.environ.get("SEED") or 1)
    names = ["group-partition-leader", "group-wipe-leader"]
    shape = replace(ONE_GROUP, cut_off="fra")
    ran = asyncio.run(
        run(Plan(tmp_path / "run", seed, 1.0, faults(names), workloads(OF_GROUPS), shape, each_once=True))
    )
    broken = [violation.sentence for check in ran.checks for violation in check.shown]
    assert overall(ran.checks) == PASS, f"seed {seed}: {broken}"
    assert {fault.name for fault in ran.faults} == set(names)
    assert all(check.verified for check in ran.checks if check.guarantee == "P10")
    done = {operation.asked.get("staged", operation.kind) for operation in ran.operations if operation.acknowledged}
    assert done >= {"create", "upload", "stage", "import", "update", "delete", "download"}


@pytest.mark.timeout(600)
@ON_A_CLUSTER
@pytest.mark.release
def test_a_restricted_zone_serves_base_images_and_drains_its_backups(tmp_path: Path) -> None:
    work = [Restricted, *workloads(["life", "access", "backup", "servers"])]
    ran = asyncio.run(run(Plan(tmp_path / "run", 1, 1.0, faults(BASIC), work, each_once=True)))
    assert overall(ran.checks) == PASS, [violation.sentence for check in ran.checks for violation in check.shown]


@pytest.mark.timeout(900)
@ON_A_CLUSTER
@pytest.mark.release
def test_a_default_run_exercises_each_core_situation_and_guarantee_however_short_it_is(tmp_path: Path) -> None:
    seed = int(os.environ.get("SEED") or 1)
    ran = asyncio.run(run(Plan(tmp_path / "run", seed, 0.0, faults([]), workloads([]), is_default=True)))
    broken = [violation.sentence for check in ran.checks for violation in check.shown]
    assert ran.verdict.result == PASS, f"seed {seed}: {ran.verdict.sentence} {broken}"
    assert [fault.name for fault in ran.faults] == [situation.name for situation in CORE_SITUATIONS]
    assert set(ran.verdict.having(HELD)) >= set(CORE_GUARANTEES)


def test_every_workload_is_in_a_short_run() -> None:
    assert sorted(name for group in (*GROUPS, OF_GROUPS) for name in group) == sorted(WORKLOADS)
