"""`make test` and `make test-all`: pytest with the tests and the bounds of the target.

    python -m ops.dev.test [--slow-too | --slow-only | --ahead | --exhaustive] [PYTEST ARGUMENT...]

Without a choice: all tests but those marked slow, in under ten minutes on two cores. `--slow-only` takes about 30.
`--ahead` repeats the tests of dates and ages with the clock 400 days ahead, in two minutes. `--slow-too` is all
of this. Only `--exhaustive` runs the tests that are marked so, in a quarter of an hour: run them after a change of
Raft, storage or `chaos`. If there are several choices, the last one counts.

Test modules are spread over a few processes; `-n 0` runs them in one, for a debugger. The exit status is
pytest's.
"""

from __future__ import annotations

import faulthandler
import os
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

# About twice what the tests take on two idle cores. A run that takes longer hangs.
SESSION_TIMEOUT_S = 24 * 60
SLOW_SESSION_TIMEOUT_S = 55 * 60
SLOWEST_SHOWN_MAX = 10
# Each test may start a dozen processes of its own, and waits for them a third of the time.
PROCESSES_MAX = 4
PROCESSES = min(PROCESSES_MAX, (os.cpu_count() or 1) + 1)
COMPILE_TIMEOUT_S = 60
# pytest can't end a test that blocks the interpreter. The process then ends this long after the session's bound.
GRACE_S = 240
# Memory of one process, without mapped files. A test that leaks fails with MemoryError; without this bound the kernel
# would kill the run or another program.
MEMORY_MAX_BYTES = 4 << 30

AHEAD_DAYS = 400
# Stored examples, certificates, tokens, and what is kept for a time. Other tests make all their data anew.
AHEAD = (
    "tests/formats", "tests/raftreg/backup", "tests/raftreg/credentials", "tests/raftreg/test_certificates.py",
    "tests/zonegw/database", "tests/zonegw/identity", "tests/zonegw/images", "tests/zonegw/test_with_registry.py",
)  # fmt: skip
SLEEP_SOURCE = Path(__file__).with_name("faketime_sleep.c")

QUICK = "not slow and not exhaustive"
CHOICES: dict[str, tuple[list[str], int]] = {
    "": (["-m", QUICK], SESSION_TIMEOUT_S),
    "--slow-too": (["-m", "not exhaustive"], SESSION_TIMEOUT_S + SLOW_SESSION_TIMEOUT_S),
    "--slow-only": (["-m", "slow"], SLOW_SESSION_TIMEOUT_S),
    "--exhaustive": (["-m", "exhaustive"], SLOW_SESSION_TIMEOUT_S),
    "--ahead": (["-m", QUICK, *AHEAD], SESSION_TIMEOUT_S),
}


def pytest_arguments(choice: str, rest: Sequence[str]) -> list[str]:
    """The arguments for pytest: the target's own, then the caller's, which take precedence."""
    selection, session_timeout_s = CHOICES[choice]
    bounds = [f"--session-timeout={session_timeout_s}", f"--durations={SLOWEST_SHOWN_MAX}", "--durations-min=1"]
    # Tests of a module share expensive fixtures, so a module stays in one process. A process that ended because of a
    # hanging test is not replaced: the new one would begin with the same test.
    spread = ["-n", str(PROCESSES), "--dist", "loadfile", "--max-worker-restart=0"]
    return [*selection, *bounds, *spread, *rest]


def limit_memory() -> None:
    """Bound the memory of this process and of its children (Linux; elsewhere the limit has little effect)."""
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    limit = MEMORY_MAX_BYTES if hard == resource.RLIM_INFINITY else min(MEMORY_MAX_BYTES, hard)
    resource.setrlimit(resource.RLIMIT_DATA, (limit, hard))


def run(choice: str, rest: Sequence[str]) -> int:
    """Run the tests in this process; the exit status."""
    limit_memory()
    # To a descriptor of its own: pytest redirects the standard ones while a test runs.
    faulthandler.dump_traceback_later(CHOICES[choice][1] + GRACE_S, exit=True, file=os.dup(2))
    status = pytest.main(pytest_arguments(choice, rest))
    faulthandler.cancel_dump_traceback_later()
    return 0 if choice == "--slow-only" and status == pytest.ExitCode.NO_TESTS_COLLECTED else int(status)


def run_ahead(rest: Sequence[str]) -> int:
    """Run the tests of `--ahead` in a process whose wall clock is ahead; where that is impossible, print the reason."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if shutil.which("faketime") is None or compiler is None:
        print(f"SKIPPED: tests with the clock {AHEAD_DAYS} days ahead need faketime and a C compiler; run make deps")
        return 0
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
