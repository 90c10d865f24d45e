"""Runs one Makefile target: makes the environments that it needs, then replaces itself by the target's program.

    python3 -I ops/dev/targets.py TARGET [ARGUMENT...]        (ops/dev/start.sh finds the Python)

Uses the standard library only. Exit status 3: set-up failed; the message says what to do.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from chaos.cluster import environment
from ops.dev import setup

# Stopping takes seconds. One that takes longer hangs.
DOWN_TIMEOUT_S = 120

# State files, below .run, of the development cluster and of an interrupted `make run` or `make cloud`.
STATE_FILES = ("cluster.json", "story/cluster.json", "cloud/cluster.json")
CACHES = (".mypy_cache", ".ruff_cache", ".pytest_cache", ".hypothesis", ".import_linter_cache", "build", "dist")


@dataclass(frozen=True)
class Target:
    """The program of a target: module, first arguments, needed environments, and whether it opens many files."""

    module: str
    arguments: tuple[str, ...] = ()
    environments: tuple[setup.Environment, ...] = (setup.DEVELOPMENT,)
    many_files: bool = True


WITH_CLIENTS = (setup.DEVELOPMENT, setup.CLIENTS)
OF_SLOW_TESTS = (setup.CONTRACT, setup.OPENSTACK, setup.GLANCE, setup.ANSIBLE, setup.DOCS)
# The gate of every change has no test that needs them.
OF_RELEASE_TESTS = (setup.HORIZON, setup.IMAGE_MANAGER)

TARGETS = {
    "run": Target("ops.story.__main__", environments=WITH_CLIENTS),
    "cloud": Target("ops.cloud", environments=(*WITH_CLIENTS, setup.OPENSTACK)),
    "up": Target("ops.dev.cluster", ("up",)),
    "down": Target("ops.dev.cluster", ("down",), many_files=False),
    "test": Target("ops.dev.test", environments=WITH_CLIENTS),
    "test-all": Target("ops.dev.test", ("--slow-too",), environments=(*WITH_CLIENTS, *OF_SLOW_TESTS)),
    "coverage": Target("ops.dev.branch_coverage", environments=WITH_CLIENTS),
    "docs": Target("ops.docs.site", environments=(setup.DEVELOPMENT, setup.DOCS), many_files=False),
    "check": Target("ops.dev.check", many_files=False),
    "sim": Target("chaos.simulation"),
    "chaos": Target("chaos"),
    "defects": Target("chaos.defects"),
    "bench": Target("ops.bench"),
    "soak": Target("ops.soak"),
    "backup-load": Target("ops.backup_load.__main__"),
    "package": Target("ops.package", many_files=False),
}


def main(arguments: Sequence[str]) -> int:
    name, *rest = arguments
    if name in PLAIN:
        return PLAIN[name](rest)
    target = TARGETS[name]
    if name == "down" and not any((setup.RUN_DIR / state).exists() for state in STATE_FILES):
        print("No development cluster is running.")
        return 0
    limit = environment.raise_open_files_limit()
    if target.many_files and limit < environment.OPEN_FILES_MIN:
        raise setup.SetupError(environment.open_files_advice(limit))
    setup.prepare(*target.environments)
    if name == "test-all" and "--gate" not in rest:
        setup.prepare(*OF_RELEASE_TESTS)
    _become(setup.DEVELOPMENT, ["-m", target.module, *target.arguments, *rest])
    return 0


def _become(env: setup.Environment, arguments: Sequence[str]) -> None:
    """Replace this process, so that signals reach the program and its exit status is returned."""
    sys.stdout.flush()
    os.chdir(setup.ROOT)
    python = str(env.python)
    os.execve(python, [python, *arguments], environment.clean(os.environ))


def _deps(arguments: Sequence[str]) -> int:
    from ops.dev import deps

    environment.raise_open_files_limit()
    return deps.main(arguments)


def _lock(arguments: Sequence[str]) -> int:
    from ops.dev import lock

    return lock.main(arguments)


def _versions(arguments: Sequence[str]) -> int:
    from ops.dev import versions

    return versions.main(arguments)


def _clean(arguments: Sequence[str]) -> int:
    """Stop the clusters, then remove all generated files. Refused while `make run` or `make cloud` runs."""
    if arguments:
        raise setup.SetupError(f"make clean takes no arguments, but got: {' '.join(arguments)}")
    for name, lock in (("run", "story.lock"), ("cloud", "cloud.lock")):
        if _is_held(setup.RUN_DIR / lock):
            raise setup.SetupError(
                f"make {name} is running in this checkout; end it with Ctrl-C, then run make clean again."
            )
    if running := [state for state in STATE_FILES if (setup.RUN_DIR / state).exists()]:
        _stop_clusters(running)
    for name in (".run", ".venv", *CACHES):
        _remove(setup.ROOT / name)
    for package in ("raftreg", "zonegw", "chaos", "ops", "tests"):
        for cache in (setup.ROOT / package).rglob("__pycache__"):
            _remove(cache)
    return 0


def _is_held(lock_file: Path) -> bool:
    """Whether another process holds this lock."""
    if not lock_file.exists():
        return False
    with lock_file.open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _stop_clusters(state_files: Sequence[str]) -> None:
    python = setup.DEVELOPMENT.python
    files = " and ".join(f".run/{state}" for state in state_files)
    advice = f"Stop its processes (their pids are in {files}), remove that file, and run make clean again."
    if not python.exists():
        raise setup.SetupError(f"A cluster was started, but .venv, which can stop it, is missing.\n{advice}")
    done = subprocess.run(
        [str(python), "-m", "ops.dev.cluster", "down"],
        cwd=setup.ROOT,
        env=environment.clean(os.environ),
        stdin=subprocess.DEVNULL,
        check=False,
        timeout=DOWN_TIMEOUT_S,
    )
    if done.returncode != 0:
        raise setup.SetupError(f"A cluster could not be stopped.\n{advice}")


def _remove(path: Path) -> None:
    if path.is_symlink() or path.is_file():
        path.unlink()
    elif path.exists():
        shutil.rmtree(path)


PLAIN: dict[str, Callable[[Sequence[str]], int]] = {
    "deps": _deps,
    "lock": _lock,
    "test-versions": _versions,
    "clean": _clean,
}


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except setup.SetupError as error:
        print(error, file=sys.stderr)
        sys.exit(3)
    except PermissionError as error:
        print(f"No permission: {error}. Run make as the user who owns this checkout.", file=sys.stderr)
        sys.exit(3)
    except KeyboardInterrupt:
        sys.exit(130)
