"""Runs commands of `raftreg` and `zonegw` in the test's own process, and returns their output."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftreg.cli import main as raftreg_cli
from tests.harness.gateway import Zone
from tests.harness.registry import Registry
from zonegw.cli import main as zonegw_cli


async def run(cluster, line, status=0):
    """Run `raftreg LINE` against a registry. Returns its output and errors separately, as `out` and `err`."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        exit_status = await asyncio.to_thread(
            raftreg_cli.main, [*shlex.split(line), "--config", str(cluster.directory)]
        )
    assert exit_status == status, err.getvalue()
    return SimpleNamespace(out=out.getvalue(), err=err.getvalue())


def run_main(command: Callable[[list[str]], int], *arguments: object, status: int = 0) -> str:
    """Call a program's `main` in this thread, assert its exit status, and return its output and errors."""
    output = io.StringIO()
    umask = os.umask(0o022)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        exit_status = command([str(argument) for argument in arguments])
    os.umask(umask)
    assert exit_status == status, output.getvalue()
    return output.getvalue()


async def output(main: Callable[[Sequence[str]], int], arguments: Sequence[object], status: int) -> str:
    """Call a program's `main` in another thread, assert its exit status, and return its output and errors."""
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
        exit_status = await asyncio.to_thread(main, [str(argument) for argument in arguments])
    assert exit_status == status, printed.getvalue()
    return printed.getvalue()


async def raftreg(cluster: Registry, *arguments: object, status: int = 0) -> str:
    """Run `raftreg ARGUMENT...` against a registry, and return its output and errors."""
    return await output(raftreg_cli.main, [*arguments, "--config", cluster.directory], status)


async def retire(cluster: Registry, *options: str, status: int = 0) -> str:
    """Run `raftreg zone retire --yes` for fra, with ams as the new home. Return its output, or else its errors."""
    printed = await run(cluster, shlex.join(["zone", "retire", "fra", "--new-home", "ams", "--yes", *options]), status)
    return printed.err if status else printed.out


async def zonegw(directory: Path, *arguments: str, status: int = 0) -> str:
    """Run `zonegw ARGUMENT...` with the configuration in `directory`, and return its output and errors."""
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        exit_status = await asyncio.to_thread(zonegw_cli.main, [*arguments, "--config", str(directory / "zonegw.toml")])
    assert exit_status == status, output.getvalue()
    return output.getvalue()


async def operator(zone: Zone, capsys: pytest.CaptureFixture[str], *words: str) -> Any:
    """Run `zonegw WORD... --json` for a zone's gateway. Return the decoded output, or None if the command fails."""
    config = zone.gateway.config.data_dir.parent / "zonegw.toml"
    status = await asyncio.to_thread(zonegw_cli.main, [*words, "--json", "--config", str(config)])
    printed = capsys.readouterr().out
    return json.loads(printed) if status == 0 else None


async def command(*arguments, status=0):
    """Run `zonegw data ARGUMENT...`, and return its JSON output.

    Keep this name: `tests/formats/servers.py` also imports it from the harness of earlier releases.
    """
    parsed = zonegw_cli.parser().parse_args(["data", *map(str, arguments), "--json"])
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert await asyncio.to_thread(parsed.run, parsed) == status, printed.getvalue()
    return json.loads(printed.getvalue())
