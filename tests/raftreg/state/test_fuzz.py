"""A short run of the fuzzer."""

from __future__ import annotations

import os
import subprocess
import sys
from random import Random

import pytest

from chaos.fuzz.apply import fuzz
from raftreg.state import limits
from tests.harness.seeds import SEED

COMMANDS = 1000


@pytest.mark.slow
def test_random_histories_are_applied_alike_by_all_peers() -> None:
    """The same run in another process, with another order of sets, ends with the same digests."""
    code = f"from random import Random; from chaos.fuzz.apply import fuzz; print(fuzz(Random({SEED}), {COMMANDS})[0])"
    print("repeat it with: python -c", repr(code))
    with subprocess.Popen(
        [sys.executable, "-c", code], env=os.environ | {"PYTHONHASHSEED": "7"}, stdout=subprocess.PIPE, text=True
    ) as other:
        chain, reached = fuzz(Random(SEED), COMMANDS)
        output, _ = other.communicate()
    assert output.split() == [chain]
    assert len(reached) > 20


@pytest.mark.slow
def test_the_invariants_hold_while_gateways_are_removed_all_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "UNUSED_GATEWAY_KEPT_US", 0)
    monkeypatch.setattr(limits, "REVOKED_GATEWAY_KEPT_US", 0)
    print("seed:", SEED)
    _, reached = fuzz(Random(SEED), COMMANDS)
    assert len(reached) > 20
