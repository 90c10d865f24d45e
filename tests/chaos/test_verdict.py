"""The verdict claims no more than was checked, and the core situations count only when they were exercised."""

import asyncio
import re
from pathlib import Path

import pytest

from chaos import config
from chaos.__main__ import _parse_plan, command_of
from chaos.checker import history as histories
from chaos.checker.checks import HISTORY_FILE, Evidence, check_history, check_run, verdict_of
from chaos.checker.history import FAIL as REFUSED
from chaos.checker.history import INFO, OK, History
from chaos.checker.results import FAIL, PASS, UNKNOWN, Check
from chaos.checker.validators.milestones import check_milestones
from chaos.checker.validators.quorum import check_quorum
from chaos.checker.verdict import CORE_GUARANTEES, GUARANTEES, HELD, INCONCLUSIVE, NOT_EXERCISED, VIOLATED, decide
from chaos.checkout import ROOT
from chaos.faults.milestones import Goal, MilestoneMissed, wait_for_requests, wait_for_state
from chaos.scenarios import Plan, check_incomplete
from chaos.workloads.workload import RunContext
from tests.chaos.history_builder import HistoryBuilder

CORE = [Check(key, key, verified=1) for key in CORE_GUARANTEES]


def test_the_verdict_has_each_guarantee_of_the_manual_and_of_every_check():
    documented = re.findall(r"^\*\*(P\d+)\.", (ROOT / "docs/guarantees.md").read_text(), re.MULTILINE)
    assert [*documented, "feed"] == list(GUARANTEES)
    sources = "".join(path.read_text() for path in (ROOT / "chaos").rglob("*.py"))
    assert set(re.findall(r'\b(?:Check|Goal)\("[^"]+", "([^"]+)"', sources)) <= GUARANTEES.keys()


@pytest.mark.parametrize("missing", CORE_GUARANTEES)
def test_only_a_default_run_that_misses_a_core_guarantee_is_inconclusive(missing):
    checks = [check for check in CORE if check.guarantee != missing]
    default, chosen = decide(checks, is_default=True), decide(checks)
    assert (default.result, default.exit_status) == (INCONCLUSIVE, 4)
    assert default.sentence == f"Inconclusive: the run did not exercise {missing}."
    assert (chosen.result, chosen.exit_status) == (PASS, 0)
    assert missing in chosen.having(NOT_EXERCISED)


def test_a_default_run_that_misses_a_situation_is_inconclusive():
    history = HistoryBuilder().add("exercised", situation="failover")
    assert verdict_of(CORE, history.operations, Evidence(situations=["failover"])).result == PASS
    verdict = verdict_of(CORE, history.operations, Evidence(situations=["failover", "lost-quorum"]))
    assert (verdict.result, verdict.missed) == (INCONCLUSIVE, ["lost-quorum"])


@pytest.mark.parametrize(("fields", "result"), [({"violations": 1}, FAIL), ({"unknown": ["gave up"]}, UNKNOWN)])
def test_a_violation_or_an_undecided_check_outweighs_what_was_missed(fields, result):
    verdict = decide([Check("a", "P1", verified=5), Check("b", "P1", is_partial=True, **fields)], is_default=True)
    assert (verdict.result, verdict.exit_status, verdict.having(HELD)) == (result, 1, [])


def test_correct_staleness_without_a_partition_does_not_exercise_p6():
    history = HistoryBuilder().add("list", gateway="ams-1", zone="ams", answered={"revision": "1.1", "staleness_s": 0})
    assert "P6" in decide(check_run(history.operations, Evidence())).having(NOT_EXERCISED)
    history.add("fault", by="faults", at=0.0, took=9.0, cut=["ams"])
    assert "P6" in decide(check_run(history.operations, Evidence())).having(HELD)


def test_an_operation_that_several_checks_test_counts_once():
    checks = [Check("a", "P3"), Check("b", "P3"), Check("c", "P3", is_partial=True)]
    for check, numbers in zip(checks, [(1, 2), (2, 3), (4,)], strict=True):
        check.accept(*numbers)
    assert [guarantee.operations for guarantee in decide(checks).guarantees if guarantee.key == "P3"] == [3]


@pytest.mark.parametrize(
    ("is_total", "kind", "request_values", "violated"),
    [
        (False, "allocate", {"peer": "a"}, ["P1"]),
        (False, "read", {"peer": "a"}, ["P2"]),
        (True, "cas", {}, ["P1"]),
        (False, "allocate", {}, []),
        (False, "allocate", {"peer": "b"}, []),
        (True, "read", {"max_staleness_s": 5}, []),
        (True, "create", {"gateway": "ams-1"}, []),
        (True, "allocate", {"at": 9.5}, []),
        (True, "allocate", {"at": 19.5}, []),
    ],
)
def test_a_success_without_a_quorum_is_a_violation(is_total, kind, request_values, violated):
    for outcome, expected in ((OK, violated), (REFUSED, []), (INFO, [])):
        history = HistoryBuilder().add("no-quorum", by="faults", at=10.0, took=10.0, peers=["a"], is_total=is_total)
        history.add(kind, outcome, **{"at": 12.0} | request_values)
        assert decide(check_quorum(history.operations)).having(VIOLATED) == expected


@pytest.fixture
def site(tmp_path):
    history = History(tmp_path / HISTORY_FILE)
    yield RunContext(None, history, 1)
    history.close()


async def test_a_milestone_waits_for_new_acknowledged_requests_of_each_kind(site):
    history = site.history
    older = history.invoke("client", "get")
    waiting = asyncio.create_task(wait_for_requests(site, Goal("served", "P6"), ["create", "get"], 1))
    await asyncio.sleep(0)
    history.ok(older)
    history.fail(history.invoke("client", "get"))
    history.ok(history.invoke("client", "create"))
    assert not (await asyncio.wait([waiting], timeout=0.05))[0]
    history.ok(history.invoke("client", "get"))
    await waiting
    assert [check.result for check in check_milestones(histories.read(history.path))] == [PASS]


@pytest.mark.parametrize(("guarantee", "violated"), [("P13", ["P13"]), (None, [])])
async def test_a_missed_milestone_violates_its_guarantee_if_it_has_one(site, monkeypatch, guarantee, violated):
    monkeypatch.setattr(config, "RECOVERY_MAX_S", 0.0)
    with pytest.raises(MilestoneMissed, match="until it has drained, but 7 writes are pending"):
        await wait_for_state(site, Goal("it has drained", guarantee), lambda: "7 writes are pending")
    assert decide(check_history(histories.read(site.history.path), [])).having(VIOLATED) == violated


def test_a_run_that_could_not_be_completed_has_a_verdict_only_if_its_history_has_a_violation(site, tmp_path):
    plan = Plan(tmp_path, 1, 1.0, [], [])
    history = site.history
    history.ok(history.invoke("client", "write", uuid="hot", value="x"), version=1)
    history.ok(history.invoke("client", "allocate"), first=1, last=5)
    assert check_incomplete(plan) is None
    history.ok(history.invoke("client", "allocate"), first=5, last=6)
    verdict = check_incomplete(plan).verdict
    assert (verdict.having(VIOLATED), verdict.having(HELD)) == (["P3"], [])
    assert check_incomplete(Plan(Path(tmp_path, "never started"), 1, 1.0, [], [])) is None


@pytest.mark.parametrize(
    ("arguments", "is_default", "command"),
    [
        ([], True, "make chaos TIME=60 SEED=7"),
        (["--peers=5"], True, 'make chaos TIME=60 SEED=7 ARGS="--peers 5 --observers 1 --zones ams,fra"'),
        (["--faults=kill", "--workload=ids"], False, "make chaos TIME=60 SEED=7 FAULTS=kill WORKLOAD=ids"),
    ],
)
def test_the_command_that_repeats_a_default_run_makes_a_default_run(arguments, is_default, command):
    plan, _ = _parse_plan(["--seed=7", *arguments])
    assert (plan.is_default, bool(plan.situations), command_of(plan)) == (is_default, is_default, command)
