"""`make coverage` counts the branches that child processes take, and knows the files of the core parts."""

import pytest

from chaos.checkout import ROOT
from ops.dev import branch_coverage
from ops.dev.branch_coverage import Branches

USED = "raftreg/listeners/transports.py"
UNUSED = "zonegw/blobs/retention.py"
# A fork takes one of the two branches of `abort`, and ends without clean-up.
CHILD = """
import os, sys, types
from raftreg.listeners.transports import abort
if os.fork():
    os.wait()
else:
    try:
        abort(types.SimpleNamespace(is_closing=lambda: sys.argv[1] == "closing"))
    finally:
        os._exit(0)
"""
PARENT = "import subprocess, sys; subprocess.run([sys.executable, '-c', *sys.argv[1:]], check=True)"


@pytest.mark.release
def test_forks_of_children_count_and_later_runs_add_to_a_measurement(tmp_path):
    settings = branch_coverage.write_settings(tmp_path)
    for state, taken in (("closing", 1), ("open", 2)):
        assert branch_coverage.run_measured(settings, ["-c", PARENT, CHILD, state]) == 0
        files = branch_coverage.count_branches(settings, [ROOT / USED, ROOT / UNUSED])
        assert files[USED] == Branches(2, taken)
        assert files[UNUSED].percent == 0


def test_the_files_of_the_core_parts_exist():
    assert [path for paths in branch_coverage.CORE.values() for path in paths if not (ROOT / path).exists()] == []


def test_a_package_includes_its_subpackages():
    files = {"raftreg/main.py": Branches(2, 1), "raftreg/state/a.py": Branches(2, 2)}
    files["raftreg/state/ids/b.py"] = Branches(8, 2)
    assert branch_coverage.group_by_package(files) == {"raftreg": Branches(2, 1), "raftreg/state": Branches(10, 4)}
    assert branch_coverage.group_by_core_part(files)["IDs"].percent == 25
