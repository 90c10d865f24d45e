"""Former names of `make bench` and `make soak` say what took their place, and start it."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence

import pytest

from chaos.checkout import ROOT
from ops.bench import __main__ as bench
from ops.bench.parts import PARTS, QUICK, Plan
from ops.bench.targets import Figures
from ops.measure.retired import RETIRED
from ops.soak import __main__ as soak
from ops.soak.outcome import Outcome

pytestmark = pytest.mark.slow

Make = Callable[[str], dict[str, list[object]]]
KNOWN = {"bench": PARTS, "soak": soak.RUNS}


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch) -> Make:
    """Runs a command line without measuring. Returns the plan or count of each start, by the name of the run."""
    started: dict[str, list[object]] = {}

    def measure_parts(names: Sequence[str], plan: Plan) -> Figures:
        for name in names:
            started.setdefault(name, []).append(plan)
        return Figures()

    def measure_run(name: str, count: int | None) -> Outcome:
        started.setdefault(name, []).append(count)
        return Outcome(name)

    def run(command: str) -> dict[str, list[object]]:
        target, *arguments = command.split()
        monkeypatch.setattr(sys, "argv", [target, *arguments])
        assert (bench.main(arguments) if target == "bench" else soak.main()) == 0
        return started

    monkeypatch.setattr(bench, "_measure", measure_parts)
    monkeypatch.setattr(soak, "_measure", measure_run)
    return run


@pytest.mark.parametrize(
    ("command", "runs", "named"),
    [
        ("bench ceilings", [], "docs/design/registry.md"),
        ("bench ceilings --quick", [], "docs/design/registry.md"),
        ("bench scale", ["state", "distance"], "replaced by state and distance"),
        ("soak gateways", ["zones"], "replaced by zones"),
        ("soak checker --count 10", [], "test_linearizability.py"),
        ("soak identity", [], "test_keystone.py"),
        ("soak console kills", ["kills"], "test_console.py"),
    ],
)
def test_a_retired_name_says_what_took_its_place_and_starts_only_that(
    make: Make, capsys: pytest.CaptureFixture[str], command: str, runs: list[str], named: str
) -> None:
    assert list(make(command)) == runs
    assert named in capsys.readouterr().out


def test_the_options_of_a_retired_name_reach_the_runs_in_its_place(make: Make) -> None:
    assert make("soak gateways --count 7")["zones"] == [7]
    make("bench scale --quick")
    quick, larger = make("bench scale --images 40000")["state"]
    assert quick == QUICK
    assert isinstance(larger, Plan)
    assert larger.state_images == 40_000


@pytest.mark.parametrize("target", KNOWN)
def test_without_a_name_each_run_starts_once(make: Make, capsys: pytest.CaptureFixture[str], target: str) -> None:
    assert {name: len(starts) for name, starts in make(target).items()} == dict.fromkeys(KNOWN[target], 1)
    assert "replaced" not in capsys.readouterr().out


@pytest.mark.parametrize("names", ["gateways zones", "zones gateways", "gateways gateways"])
def test_a_run_starts_once_for_its_own_name_and_a_retired_one(make: Make, names: str) -> None:
    assert make(f"soak {names}") == {"zones": [None]}


@pytest.mark.parametrize("command", ["bench scale gateways", "soak gateways ceilings"])
def test_an_unknown_name_is_refused(make: Make, capsys: pytest.CaptureFixture[str], command: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        make(command)
    assert f"{command.rpartition(' ')[2]} is not one of" in capsys.readouterr().err


@pytest.mark.parametrize(("target", "name"), RETIRED)
def test_what_took_the_place_of_a_run_exists(target: str, name: str) -> None:
    retired = RETIRED[target, name]
    assert name not in KNOWN[target]
    assert set(retired.runs) <= set(KNOWN[target])
    assert all((ROOT / file).is_file() for file in re.findall(r"[\w/]+\.(?:py|md)", retired.instead))
    assert all(run in KNOWN[other] for other, run in re.findall(r"make (\w+) ARGS=([\w-]+)", retired.instead))
