"""Finds, installs and runs the programs of the systems to compare with. Every failure is reported as `Missing`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path

from chaos.checkout import RUN_DIR
from chaos.cluster import environment
from chaos.cluster.processes import Process, until
from chaos.cluster.programs import search_path
from ops.bench.load import Missing
from ops.dev import setup

# Glance imports for many seconds on a busy machine.
START_MAX_S = 120.0
_SHOWN_CHARACTERS_MAX = 600


def installed(name: str, package: str) -> str:
    """Return the path of a program from the system or from `make deps`. Raises Missing."""
    if (found := shutil.which(name, path=search_path())) is None:
        raise Missing(f"{name} is not installed: install the package {package}, or run `make deps`")
    return found


def find(program: str, package: str, elsewhere: Iterable[Path] = ()) -> Path:
    """Return the path of a program in PATH or `elsewhere`, or else install its conda-forge package in .run/PACKAGE."""
    prefix = RUN_DIR / package
    places = [os.environ.get("PATH", os.defpath), *map(str, elsewhere), str(prefix / "bin")]
    if found := shutil.which(program, path=os.pathsep.join(places)):
        return Path(found).resolve()
    if shutil.which("micromamba") is None:
        raise Missing(f"{program} is not in PATH, nor is micromamba, which could install it; install one of them")
    setup.say(f"installing {package} from conda-forge into .run/{package}")
    run(["micromamba", "create", "-q", "-y", "--prefix", prefix, "--override-channels", "-c", "conda-forge", package])
    return prefix / "bin" / program


def run(command: Sequence[str | Path], cwd: str = "/", env: Mapping[str, str] | None = None) -> str:
    """Run a command to its end and return its output."""
    shown = " ".join(map(str, command))
    env = env or environment.for_pip(os.environ)
    try:
        done = subprocess.run(
            command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, errors="replace", timeout=setup.INSTALL_TIMEOUT_S, check=False,
        )  # fmt: skip
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Missing(f"'{shown}' failed: {error}") from error
    if done.returncode != 0:
        raise Missing(f"'{shown}' failed ({done.returncode}): {done.stdout[-_SHOWN_CHARACTERS_MAX:].strip()}")
    return done.stdout


@contextlib.asynccontextmanager
async def serving(processes: Sequence[Process], is_ready: Callable[[], Awaitable[bool]]) -> AsyncIterator[None]:
    """Run servers for as long as the block lasts. It begins when they are ready."""

    async def ready() -> bool:
        if ended := [process for process in processes if not process.running]:
            raise Missing(ended[0].ending())
        return await is_ready()

    try:
        for process in processes:
            process.start()
        try:
            await until(ready, START_MAX_S)
        except TimeoutError:
            raise Missing(f"not ready after {START_MAX_S:.0f} s. {processes[0].ending()}") from None
        yield
    finally:
        for process in processes:
            await asyncio.to_thread(process.stop)
