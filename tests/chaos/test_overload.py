"""P14: the checker on known-bad histories, and the overload fault on a real cluster."""

import asyncio

import pytest

from chaos.checker import history
from chaos.checker.checks import Evidence, check_run
from chaos.checker.results import FAIL, PASS, UNKNOWN, overall
from chaos.checker.validators.overload import OVERLOAD
from chaos.cluster.under_test import Shape
from chaos.faults.known import faults
from chaos.flood.clients import Call
from chaos.flood.control import count_out_of_order, useful_per_s
from chaos.scenarios import Plan, run
from chaos.workloads.known import workloads
from tests.chaos.history_builder import HistoryBuilder

HEALTHY = {"few": 32, "many": 1280, "before_per_s": 1600, "during_per_s": 1500, "after_per_s": 1550, "out_of_order": 0}


@pytest.mark.parametrize(
    ("changes", "outcome", "verdict"),
    [
        ({}, history.OK, PASS),
        ({"during_per_s": 136}, history.OK, FAIL),
        ({"after_per_s": 400}, history.OK, FAIL),
        ({"out_of_order": 1}, history.OK, FAIL),
        ({"before_per_s": 0, "during_per_s": 0, "after_per_s": 0}, history.OK, UNKNOWN),
        ({}, history.INFO, UNKNOWN),
    ],
)
def test_the_checker_rejects_a_collapse_and_passes_nothing_unmeasured(changes, outcome, verdict):
    built = HistoryBuilder()
    built.add(OVERLOAD, outcome, **HEALTHY | changes)
    checks = [check for check in check_run(built.operations, Evidence()) if "overload" in check.name]
    assert overall(checks) == verdict


@pytest.mark.parametrize(
    ("calls", "wrong"),
    [
        ([(0, 1, 5), (2, 3, 6)], 0),
        ([(0, 2, 6), (1, 3, 5)], 0),
        ([(0, 1, 6), (2, 3, 5)], 1),
        ([(0, 2, 5), (1, 3, 5)], 1),
    ],
    ids=["rising", "concurrent", "falling", "duplicate"],
)
def test_ids_are_out_of_order_only_against_real_time(calls, wrong):
    failed = Call(9, 10, "overloaded", 0, 0)
    assert (
        count_out_of_order([failed, *(Call(began, ended, None, number, 0) for began, ended, number in calls)]) == wrong
    )


def test_only_successes_within_the_period_are_useful():
    calls = [Call(0, 1, None, 1, 0), Call(0, 2, "overloaded", 0, 0), Call(0, 9, None, 2, 0)]
    assert useful_per_s(calls, 0, 4) == 0.25


@pytest.mark.release
@pytest.mark.timeout(600)
def test_a_real_registry_keeps_its_throughput_and_the_order_of_ids_under_overload(tmp_path):
    plan = Plan(tmp_path / "run", 1, 1.0, faults(["overload"]), workloads(["ids"]), Shape(observers=0), each_once=True)
    ran = asyncio.run(run(plan))
    assert {check.name: (check.result, check.verified) for check in ran.checks if check.guarantee == "P14"} == {
        "light callers are served during overload": (PASS, 1),
        "useful throughput holds during and after overload": (PASS, 2),
    }
    assert overall(ran.checks) == PASS, [violation.sentence for check in ran.checks for violation in check.shown]
