"""Runs `raftreg` and `zonegw` as processes: commands, peers and gateways."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from chaos.cluster.processes import Process, wait_until
from raftreg.service.process_end import EXIT_FATAL
from tests.harness.commands import forked_command, started
from tests.harness.gateway import WAIT_S, settings
from tests.harness.registry import free_ports
from tests.harness.serving_peers import wait_until_ready

COMMAND = [sys.executable, "-m", "raftreg.cli.main"]
END_WAIT_S = 30.0


def raftreg(*arguments: object, status: int | None = 0) -> str:
    """Run `raftreg ARGUMENT...` as a process, and return its output and errors.

    It must exit with `status`, unless that is None, and must not print a traceback.
    """
    done = subprocess.run(
        forked_command("raftreg.cli.main", *arguments),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
        check=False,
    )
    assert status in (done.returncode, None), done.stdout
    assert "Traceback" not in done.stdout
    return done.stdout


@contextlib.contextmanager
def serving(directory: Path, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a peer as a process, and kill it at the end if it is still running."""
    with (directory.parent / f"{directory.name}.log").open("ab") as log:
        process = started([*COMMAND, "serve", *options, str(directory)], stdout=log)
        try:
            yield process
        finally:
            if process.poll() is None:
                process.kill()
            process.wait(10)


@contextlib.contextmanager
def new_registry(
    directory: Path, names: str, *options: str, away: str = ""
) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """Create a registry, and run its voters as processes, except those that are `away`."""
    raftreg("init", directory, *peer_arguments(names), *options)
    present = "".join(name for name in names if name not in away)
    with contextlib.ExitStack() as stack:
        processes = {name: stack.enter_context(serving(directory / name)) for name in present}
        wait_until_ready(directory, present)
        yield processes


def peer_arguments(names: str) -> list[str]:
    """Return `--peer` arguments with free loopback ports. Each character of `names` is a peer."""
    ports = iter(free_ports(2 * len(names)))
    return [part for n in names for part in ("--peer", f"{n}=127.0.0.1:{next(ports)},127.0.0.1:{next(ports)}")]


def terminate(*processes: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM to the processes, and assert that each exits with status 0."""
    for process in processes:
        process.send_signal(signal.SIGTERM)
    for process in processes:
        assert process.wait(20) == 0


def assert_ended_fatally(process: Process, *output: str) -> None:
    """Wait for the process to exit with EXIT_FATAL, and assert that its log contains each string of `output`."""
    assert wait_until(lambda: process.exit_status is not None, END_WAIT_S), process.ending()
    assert process.exit_status == EXIT_FATAL, process.ending()
    for sentence in ("stopping at once", *output):
        assert sentence in process.log.read_text(), process.ending()


@contextlib.asynccontextmanager
async def process(directory: Path, *, log: int | IO[bytes] = asyncio.subprocess.DEVNULL, **options: Any) -> Any:
    """Run `zonegw serve` as a process, and yield it with the URL of its Images API. `options` go to `settings`."""
    settings(directory, **options)
    gateway = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "zonegw.cli.main", "serve", "--config", str(directory / "zonegw.toml"),
        stdout=asyncio.subprocess.PIPE, stderr=log,
    )  # fmt: skip
    try:
        assert gateway.stdout is not None
        async with asyncio.timeout(WAIT_S):
            line = (await gateway.stdout.readline()).decode()
        yield gateway, line.split()[-1]
    finally:
        with contextlib.suppress(ProcessLookupError):
            gateway.kill()
        await gateway.wait()
