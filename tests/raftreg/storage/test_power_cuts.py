"""A voter's power is cut at every write and sync of its two files, and it has kept all that it had promised."""

import json
import os
import subprocess
import sys

import pytest

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.power_loss import recorder
from tests.harness.seeds import SEED

pytestmark = [pytest.mark.needs("cc"), pytest.mark.slow]
RUN_MAX_S = 300


def run(*arguments, variables=None):
    command = [sys.executable, "-m", "tests.raftreg.storage.power_loss_voter", *map(str, arguments)]
    env = environment.clean(os.environ) | (variables or {})
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=RUN_MAX_S, check=False)


def live_and_check(library, directory, *defect):
    lived = run("live", directory, *defect, variables=recorder.preload(library, directory / "record", directory / "B"))
    assert lived.returncode == 0, lived.stderr
    return run("check", directory, SEED)


def test_no_cut_loses_a_vote_or_an_entry_and_none_is_taken_for_corruption(library, tmp_path):
    checked = live_and_check(library, tmp_path)
    assert checked.returncode == 0, checked.stderr
    cuts = json.loads(checked.stdout)
    both = [
        f"{phase}: {file}"
        for phase in ("vote", "append", "truncation", "restart", "stop")
        for file in ("data.mdb", "data.wal")
    ]
    for place in [*both, "checkpoint: data.mdb", "snapshot: data.mdb"]:
        assert cuts.get(place, 0) >= 2, cuts


@pytest.mark.release
@pytest.mark.parametrize("defect", ["no sync", "truncation without checkpoint"])
def test_the_cuts_find_a_defect(library, tmp_path, defect):
    checked = live_and_check(library, tmp_path, defect)
    assert "AssertionError: B " in checked.stderr
