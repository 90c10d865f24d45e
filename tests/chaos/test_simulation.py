"""`make sim` as its users run it: its result, reproducible seeds, and rules whose removal must cause a violation."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.simulation import __main__ as simulation
from chaos.simulation.runs import Job
from chaos.simulation.schedule import UNDER_FAULTS_MIN, Outcome

ROOT = Path(__file__).resolve().parents[2]
FAILED_STATUS, USAGE_STATUS = 1, 2
# Schedules in which a missing rule must show. A change of the code gives every seed another schedule.
SEARCHED = 150
# Rule -> a seed and number of voters from which on a violation was soon found without the rule.
MISSED_BY = {
    "reads-have-a-barrier": (0, 3),
    "restart-resumes": (4, 3),
    "older-snapshots-are-refused": (73, 3),
    "reads-return-the-state": (0, 3),
    "keys-are-remembered": (0, 3),
    "keys-belong-to-callers": (0, 3),
    "merged-allocations-are-divided": (0, 3),
    "dates-are-of-the-majority": (40, 3),
    "sessions-apply-once": (45, 3),
    "keys-outlive-clock-jumps": (40, 3),
    "timeouts-grow-with-commits": (110, 5),
    "grown-sets-elect-a-leader": (0, 5),
    "stuck-voters-name-the-way-out": (0, 3),
    "stores-appear-complete": (0, 3),
    "epochs-have-numbers-of-their-own": (0, 3),
    "ages-count-suspensions": (3, 3),
    "later-disks-recover": (0, 3),
    "founders-hear-all": (0, 3),
    "founders-void-earlier-answers": (0, 3),
}
# Rules that matter only under faults which few seeds draw together.
RESTORES = ("--faults", "restored", "crash", "lost-request")
ONLY_UNDER = {
    "stores-appear-complete": RESTORES,
    "epochs-have-numbers-of-their-own": RESTORES,
    "ages-count-suspensions": ("--faults", "suspension", "partition", "lost-request"),
    **dict.fromkeys(("later-disks-recover", "founders-hear-all", "founders-void-earlier-answers"), ("--declared",)),
}


def simulate(directory: Path, *arguments: object) -> subprocess.CompletedProcess[str]:
    """Run the command in its own directory, where it writes its traces."""
    return subprocess.run(
        [sys.executable, "-m", "chaos.simulation", *map(str, arguments)],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.release
def test_the_last_line_gives_the_result_and_counts_of_the_schedules(tmp_path: Path) -> None:
    """Not among the slow ones: it notices a part of a peer that the simulator lacks."""
    done = simulate(tmp_path, "--seeds", 4, "--base", 40)
    assert done.returncode == 0, done.stdout + done.stderr
    output = re.fullmatch(
        r"sim: 4 schedules, [\d,]+ acknowledged writes \(([\d,]+) under faults, [\d,]+ after them\), .* faults of \d+ "
        r"kinds, 0 stuck, 0 violations: PASS",
        done.stdout.splitlines()[-1],
    )
    assert output is not None, done.stdout
    assert int(output[1].replace(",", "")) >= 4 * UNDER_FAULTS_MIN


def test_a_run_that_is_stopped_says_what_it_did_until_then(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def stopped(jobs: list[Job], *_: object) -> Iterator[tuple[Job, Outcome]]:
        yield jobs[0], Outcome(jobs[0].seed, under_faults=1234)
        raise SystemExit(143)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(simulation, "run_all", stopped)
    with pytest.raises(SystemExit):
        simulation.main(["--seeds", "4"])
    output = capsys.readouterr().out
    assert "stopped after 1 of 4 schedules" in output
    assert "1,234" in output
    assert "PASS" not in output


@pytest.mark.release
@pytest.mark.parametrize("kind", ["--observers=1", "--declared"])
def test_a_seed_gives_the_same_events_again(tmp_path: Path, kind: str) -> None:
    """Also in another process and together with other seeds."""
    alone = simulate(tmp_path, "--seeds", 1, "--base", 51, "--peers", 5, kind, "--trace")
    again = simulate(tmp_path, "--seeds", 2, "--base", 50, "--peers", 5, kind, "--trace", "--jobs", 1)
    assert (alone.returncode, again.returncode) == (0, 0), alone.stdout + again.stdout
    digest = re.compile(r"^events of seed 51: (\w+)$", re.MULTILINE)
    assert digest.findall(alone.stdout) == digest.findall(again.stdout) != []


@pytest.mark.release
def test_a_violation_is_reported_with_its_last_events_and_the_command_that_repeats_it(tmp_path: Path) -> None:
    seed, voters = MISSED_BY["reads-have-a-barrier"]
    done = simulate(tmp_path, "--seeds", 1, "--base", seed, "--peers", voters, "--without", "reads-have-a-barrier")
    assert "read revision" in done.stdout
    assert "make sim SEEDS=1 BASE=0 PEERS=3" in done.stdout
    trace = re.search(r"the last \d+ events: (\S+)", done.stdout)
    assert trace is not None
    assert "client-" in (tmp_path / trace[1]).read_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize(("rule", "found_by"), MISSED_BY.items())
def test_without_a_rule_a_schedule_ends_in_a_violation(tmp_path: Path, rule: str, found_by: tuple[int, int]) -> None:
    seed, voters = found_by
    cluster = ("--peers", voters, *ONLY_UNDER.get(rule, ()))
    done = simulate(tmp_path, "--seeds", SEARCHED, "--base", seed, *cluster, "--without", rule)
    assert done.stdout.splitlines()[-1].endswith("needed to find a violation: PASS"), done.stdout
    assert not re.search("TypeError|AttributeError", done.stdout), "the ablation no longer fits the code"
    found = re.search(r"make sim SEEDS=1 BASE=(\d+)", done.stdout)
    assert found is not None
    assert simulate(tmp_path, "--seeds", 1, "--base", found[1], *cluster).returncode == 0


@pytest.mark.exhaustive
def test_a_search_names_the_first_seed_that_fails_although_a_later_one_ends_sooner(tmp_path: Path) -> None:
    """Without this rule some schedules end after a few events, and others are stuck only at the bound of events."""
    search = ("--seeds", SEARCHED, "--base", 2, "--peers", 3, "--without", "restart-resumes")
    alone, together = (simulate(tmp_path, *search, "--jobs", jobs) for jobs in (1, 3))
    assert alone.returncode == 0, alone.stdout + alone.stderr
    found = re.compile(r"^(?:seed \d+|sim: .*)", re.MULTILINE)
    assert found.findall(together.stdout) == found.findall(alone.stdout) != []


@pytest.mark.release
def test_a_rule_that_no_schedule_misses_fails_the_run(tmp_path: Path) -> None:
    done = simulate(tmp_path, "--seeds", 1, "--base", 40, "--peers", 3, "--without", "chunks-commit-nothing",
                    "--faults", "lost-request", "flap", "clock-jump")  # fmt: skip
    assert done.returncode == FAILED_STATUS
    assert done.stdout.splitlines()[-1].endswith("found no violation: FAIL")


@pytest.mark.parametrize("arguments", [["--seeds", "0"], ["--peers", "4"], ["--faults", "plague"], ["--without", "x"]])
def test_what_cannot_be_run_is_refused(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as refused:
        simulation.main(arguments)
    assert refused.value.code == USAGE_STATUS
    assert arguments[1] in capsys.readouterr().err
