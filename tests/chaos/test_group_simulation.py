"""Schedules of zone groups: they pass, a seed determines them, and they notice a missing rule."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.simulation import __main__ as simulation
from chaos.simulation.runs import Bench, Job

# Schedules in which a missing rule must show. A change of the code gives every seed another schedule.
SEARCHED = 40


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with contextlib.closing(Bench(tmp_path)) as made:
        yield made


@pytest.mark.slow
def test_a_seed_gives_the_same_events_again_after_another_one(bench: Bench) -> None:
    first, other, again = (bench.run(Job(seed, 0, groups=True)) for seed in (2, 3, 2))
    assert (first.violation, other.violation) == (None, None)
    assert first.events == again.events != other.events


@pytest.mark.slow
def test_the_verdict_counts_what_happened_and_a_violation_names_its_command(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(simulation, "run_all", lambda jobs, *_: ((job, bench.run(job)) for job in jobs))
    assert simulation.main(["--groups", "--seeds", "2"]) == 0
    verdict = capsys.readouterr().out.splitlines()[-1]
    assert re.fullmatch(
        r"sim: 2 schedules, .* [1-9]\d* elections, .*\d+ transfers, [1-9]\d* uploads, .*wipes, .*: PASS", verdict
    )
    simulation.main(["--groups", "--without", "groups-acknowledge-commits"])
    assert re.search(r"to repeat it: make sim SEEDS=1 BASE=\d+ GROUPS=1", capsys.readouterr().out)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "kinds", "violation"),
    [
        ("groups-acknowledge-commits", (), "acknowledged or shown"),
        ("group-reads-catch-up", (), "acknowledged or shown"),
        pytest.param(
            "group-refusals-are-confirmed", ("pause", "partition"), "acknowledged or shown", marks=pytest.mark.release
        ),
        ("group-leaders-apply-their-log", ("kill", "partition"), "rows at index|lost a session"),
        pytest.param("uploads-leave-receipts", (), "was refused, but its image has", marks=pytest.mark.release),
        pytest.param(
            "recovered-groups-give-up-numbers",
            ("recover", "kill", "partition"),
            "it was shown for",
            marks=pytest.mark.release,
        ),
    ],
)
def test_without_a_rule_a_schedule_of_a_group_ends_in_a_violation(
    bench: Bench, rule: str, kinds: tuple[str, ...], violation: str
) -> None:
    outcomes = (bench.run(Job(seed, 0, kinds=kinds, without=rule, groups=True)) for seed in range(SEARCHED))
    assert any(re.search(violation, outcome.violation or "") for outcome in outcomes)
