"""The catalogue of seeded defects fits the code, and its command reports what the runs have found.

`make defects` tries the whole catalogue.
"""

from __future__ import annotations

import ast
import asyncio
import itertools
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.__main__ import _parse_plan
from chaos.checker.results import FAIL, PASS, overall
from chaos.checker.verdict import CORE_GUARANTEES, GUARANTEES
from chaos.checkout import ROOT
from chaos.cluster.processes import python_command
from chaos.cluster.under_test import Shape
from chaos.defects.__main__ import main
from chaos.defects.catalogue import DEFECTS
from chaos.defects.defect import DEFAULT_RUN, DefectOutdated, Run
from chaos.defects.trials import Trial, run_trial
from chaos.faults.rolled_back_zone import RolledBackZone
from chaos.publish import Summary
from chaos.scenarios import Plan, run
from chaos.workloads.ids import NUMBERS_AT_ONCE_MAX
from chaos.workloads.known import workloads
from raftreg.client.shared_allocations import SharedAllocations

FOUND_WITHIN_S = 20.0


@pytest.mark.parametrize("defect", DEFECTS.values(), ids=DEFECTS.keys())
def test_a_defect_still_applies_to_the_code(defect):
    assert defect.file.startswith(("raftreg/", "zonegw/"))
    changed = defect.changed_source()
    assert changed != (ROOT / defect.file).read_text()
    ast.parse(changed)


@pytest.mark.parametrize("change", [{"right": "no such line"}, {"right": "import"}, {"file": "raftreg/missing.py"}])
def test_a_defect_whose_place_is_gone_or_ambiguous_says_what_to_do(change):
    with pytest.raises(DefectOutdated, match=r"adapt the defect in chaos/defects/catalogue\.py"):
        replace(DEFECTS["key-forgotten"], **change).changed_source()


def test_each_checked_guarantee_has_a_defect_and_each_core_guarantee_one_for_the_default_run():
    assert {defect.guarantee for defect in DEFECTS.values()} == GUARANTEES.keys() - {"P11", "P15"}
    assert {defect.guarantee for defect in DEFECTS.values() if defect.run == DEFAULT_RUN} >= set(CORE_GUARANTEES)


@pytest.mark.parametrize("named", {defect.run: None for defect in DEFECTS.values()}, ids=lambda named: named.command)
def test_the_manual_names_each_run_and_the_suite_accepts_it(named):
    assert f"`{named.command}`" in (ROOT / "docs/testing.md").read_text()
    plan, _ = _parse_plan(named.arguments)
    assert plan.is_default == (not (named.faults or named.link))


@pytest.mark.parametrize(
    ("summary", "is_caught", "is_undecided"),
    [
        (Summary(FAIL, {}, {"P4": 1.5, "P3": 2.0}), True, False),
        (Summary(FAIL, {}, {"P4": None}), True, False),
        (Summary(FAIL, {}, {"P9": 1.5}), False, True),
        (Summary("inconclusive", {}, {}), False, True),
        (Summary(PASS, {}, {}), False, False),
        (None, False, False),
    ],
)
def test_only_a_violation_of_its_own_guarantee_catches_a_defect(summary, is_caught, is_undecided):
    trial = Trial(DEFECTS["key-forgotten"], 1, Path(), summary, 1.0)
    assert (trial.is_caught, trial.is_undecided) == (is_caught, is_undecided)


@pytest.mark.parametrize(("name", "advice"), [("nonsense", "key-forgotten"), ("P11", "doesn't check it")])
def test_an_unknown_defect_is_refused(name, advice, tmp_path, capsys):
    assert main([name, "--directory", str(tmp_path)]) == 2
    assert advice in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_a_guarantee_selects_its_defects(capsys):
    assert main(["--list", "p4"]) == 0
    listed = [line.split()[0] for line in capsys.readouterr().out.splitlines()[::2]]
    assert listed == [name for name, defect in DEFECTS.items() if defect.guarantee == "P4"]


@pytest.mark.slow
def test_a_copy_has_the_defect_and_the_checkout_keeps_its_code(tmp_path):
    defect = DEFECTS["merged-allocations-overlap"]
    before = (ROOT / defect.file).read_text()
    defect.copy_checkout(tmp_path)
    shown = python_command("inspect", "raftreg.peer.submissions")
    source = subprocess.run(shown, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert defect.wrong in source
    assert (ROOT / defect.file).read_text() == before


@pytest.mark.release
@pytest.mark.timeout(300)
async def test_a_trial_catches_a_defect_in_real_processes_and_explains_it(tmp_path):
    defect = replace(DEFECTS["key-forgotten"], run=Run(faults="transfer", workload="ids", time_s=1))
    trial = await run_trial(defect, 1, tmp_path)
    output = (tmp_path / "key-forgotten-1/output.txt").read_text()
    assert trial.is_caught, output
    assert "P4, retries return the first result" in output
    assert "to repeat: make chaos TIME=1 SEED=1 FAULTS=transfer WORKLOAD=ids\n" in output
    assert "leader: unknown" not in output
    assert not {"checkout", "cluster"} & {path.name for path in tmp_path.rglob("*")}


@pytest.mark.release
def test_a_defect_survives_if_three_runs_report_only_another_guarantee(tmp_path, monkeypatch, capsys):
    short = Run(faults="transfer", workload="ids", time_s=1)
    monkeypatch.setitem(DEFECTS, "key-forgotten", replace(DEFECTS["key-forgotten"], guarantee="P8", run=short))
    assert main(["key-forgotten", "--directory", str(tmp_path)]) == 1
    output = capsys.readouterr().out
    assert output.count("undecided with the verdict FAIL") == 3
    assert "survived: key-forgotten" in output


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
