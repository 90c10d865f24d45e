"""`python -m tests.harness.next_copy_state`: the process with which the simulated next release copies its state."""

import runpy

import pytest

from tests.harness.next_release import pretend

if __name__ == "__main__":
    pretend(pytest.MonkeyPatch())
    runpy.run_module("raftreg.peer.copy_state", run_name="__main__")
