"""`make test` and `make test-all`: pytest with the tests of the target.

    python -m ops.dev.test [--slow-too | --slow-only | --gate | --release | --ahead | --exhaustive] [PYTEST ARGUMENT...]

Without a choice: all tests but the slow ones; none may be skipped. `--gate` and `--release` divide the slow ones into
those of every change and those marked `release`. `--ahead` repeats the tests of dates and ages with the clock 400 days
ahead. `--slow-too` is all of this. Only `--exhaustive` runs the tests that are marked so. If there are several choices,
the last one counts. With `--no-skips`, a test that lacks a program or a service fails.

Test modules are spread over a few processes; `-n 0` runs them in one, for a debugger. The exit status is
pytest's.
"""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

SLOWEST_SHOWN_MAX = 10
# Quick tests wait for nearly half of their time and slow ones for more, so there are more processes than cores.
CORES = min(4, os.cpu_count() or 1)
COMPILE_TIMEOUT_S = 60
# Memory of one process, without mapped files. A test that leaks fails with MemoryError; without this bound the kernel
# would kill the run or another program.
MEMORY_MAX_BYTES = 4 << 30

AHEAD_DAYS = 400
# Stored examples, certificates, tokens, and what is kept for a time. Other tests make all their data anew.
AHEAD = (
    "tests/formats", "tests/raftreg/backup", "tests/raftreg/credentials",
    "tests/zonegw/database", "tests/zonegw/identity", "tests/zonegw/images", "tests/zonegw/test_with_registry.py",
)  # fmt: skip
# These make all their data anew too, and take long.
NOT_AHEAD = (
    "tests/formats/test_previous_release.py",
    "tests/zonegw/database/test_queue_shares.py", "tests/zonegw/database/test_write_queue.py",
    "tests/zonegw/identity/test_keystone.py", "tests/zonegw/identity/test_unified_limits.py",
)  # fmt: skip
SLEEP_SOURCE = Path(__file__).with_name("faketime_sleep.c")

QUICK = "not slow and not exhaustive"
GATE = "slow and not release and not exhaustive"
# The arguments that select the tests, and the number of processes.
CHOICES: dict[str, tuple[list[str], int]] = {
    "": (["-m", QUICK, "--no-skips"], CORES + 2),
    "--slow-too": (["-m", "not exhaustive"], CORES + 2),
    "--slow-only": (["-m", "slow and not exhaustive"], CORES + 2),
    "--gate": (["-m", GATE], CORES + 3),
    "--release": (["-m", "release and not exhaustive"], CORES + 2),
    "--exhaustive": (["-m", "exhaustive"], CORES + 1),
    "--ahead": (["-m", "not exhaustive", *AHEAD, *(f"--deselect={name}" for name in NOT_AHEAD)], CORES + 1),
}


def pytest_arguments(choice: str, rest: Sequence[str]) -> list[str]:
    """The arguments for pytest: the target's own, then the caller's, which take precedence."""
    selection, processes = CHOICES[choice]
    slowest = [f"--durations={SLOWEST_SHOWN_MAX}", "--durations-min=1"]
    costs = f"--costs=.run/costs/{choice.removeprefix('--') or 'quick'}.tsv"
    return [*selection, *slowest, costs, "-n", str(processes), *rest]


def limit_memory() -> None:
    """Bound the memory of this process and of its children (Linux; elsewhere the limit has little effect)."""
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    limit = MEMORY_MAX_BYTES if hard == resource.RLIM_INFINITY else min(MEMORY_MAX_BYTES, hard)
    resource.setrlimit(resource.RLIMIT_DATA, (limit, hard))


def run(choice: str, rest: Sequence[str]) -> int:
    """Run the tests in this process; the exit status."""
    limit_memory()
    status = pytest.main(pytest_arguments(choice, rest))
    return 0 if choice == "--slow-only" and status == pytest.ExitCode.NO_TESTS_COLLECTED else int(status)


def run_ahead(rest: Sequence[str]) -> int:
    """Run the tests of `--ahead` in a process whose wall clock is ahead; where that is impossible, print the reason."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if shutil.which("faketime") is None or compiler is None:
        print(f"SKIPPED: tests with the clock {AHEAD_DAYS} days ahead need faketime and a C compiler; run make deps")
        return int("--no-skips" in rest)
    print(f"The tests with the clock {AHEAD_DAYS} days ahead:", flush=True)
    with tempfile.TemporaryDirectory(prefix="raftreg-") as directory:
        library = f"{directory}/faketime_sleep.so"
        compiling = [compiler, "-shared", "-fPIC", "-O2", "-o", library, str(SLEEP_SOURCE)]
        subprocess.run(compiling, check=True, timeout=COMPILE_TIMEOUT_S)
        # faketime sets LD_PRELOAD; ours must come first.
        preloaded = ["sh", "-c", 'LD_PRELOAD="$0:$LD_PRELOAD" exec "$@"', library]
        tests = [sys.executable, "-m", "ops.dev.test", "--ahead", *rest]
        return subprocess.run(
            ["faketime", "-f", f"+{AHEAD_DAYS}d", *preloaded, *tests],
            env=os.environ | {"FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1"},
            check=False,
        ).returncode


def main(arguments: Sequence[str]) -> int:
    """Run the chosen tests and return the exit status."""
    choice, rest = "", list(arguments)
    while rest and rest[0] in CHOICES:
        choice = rest.pop(0)
    if choice == "--ahead" and "FAKETIME" not in os.environ:
        return run_ahead(rest)
    status = run(choice, rest)
    # With arguments of the caller, only the tests that they select are run.
    ahead = run_ahead([]) if choice == "--slow-too" and not rest else 0
    return status or ahead


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
