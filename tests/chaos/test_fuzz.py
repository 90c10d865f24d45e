"""A few generated inputs for each part that `make soak ARGS=fuzz` tries without a listener, and what it must find."""

from __future__ import annotations

import pytest

from chaos.fuzz import parts
from raftreg.raft import node
from raftreg.raft.snapshots import Snapshots
from tests.harness.seeds import SEED
from zonegw.sync import registry_images


@pytest.mark.slow
@pytest.mark.parametrize("part", ["feed", "frames", "snapshots"])
def test_generated_inputs_stop_no_part(part: str) -> None:
    """A problem names the command that repeats it."""
    assert parts.check(part, SEED, 1000).problems == {}


@pytest.mark.release
def test_a_rule_that_is_missing_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry_images, "check", lambda image: None)
    monkeypatch.setattr(node, "_TERM_STEP_MAX", 1 << 63)
    monkeypatch.setattr(Snapshots, "_refuse", lambda self, why: True)
    for part in ("feed", "frames", "snapshots"):
        # One run of the feed finds it with about half of the seeds, and each new command changes what a seed gives.
        runs = ((seed, parts.check(part, seed, 3000)) for seed in range(7, 19))
        seed, problem = next((seed, problem) for seed, run in runs for problem in run.problems.values())
        assert f"repeat it: python -m chaos.fuzz {part} --seed {seed} --count 3000" in problem
