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
        ended = await asyncio.to_thread(raftreg_cli.main, [*shlex.split(line), "--config", str(cluster.directory)])
    assert ended == status, err.getvalue()
    return SimpleNamespace(out=out.getvalue(), err=err.getvalue())


def run_main(command: Callable[[list[str]], int], *arguments: object, status: int = 0) -> str:
    """Run a command in this process; return its output and errors."""
    output, umask = io.StringIO(), os.umask(0o022)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        ended = command([str(argument) for argument in arguments])
    os.umask(umask)
    assert ended == status, output.getvalue()
    return output.getvalue()


async def output(main: Callable[[Sequence[str]], int], arguments: Sequence[object], status: int) -> str:
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
        ended = await asyncio.to_thread(main, [str(argument) for argument in arguments])
    assert ended == status, printed.getvalue()
    return printed.getvalue()


async def raftreg(cluster: Registry, *arguments: object, status: int = 0) -> str:
    return await output(raftreg_cli.main, [*arguments, "--config", cluster.directory], status)


async def retire(cluster: Registry, *options: str, status: int = 0) -> str:
    return await raftreg(cluster, "zone", "retire", "fra", "--new-home", "ams", *options, status=status)


async def zonegw(directory: Path, *arguments: str, status: int = 0) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        ended = await asyncio.to_thread(zonegw_cli.main, [*arguments, "--config", str(directory / "zonegw.toml")])
    assert ended == status, output.getvalue()
    return output.getvalue()


async def operator(zone: Zone, capsys: pytest.CaptureFixture[str], *words: str) -> Any:
    """The JSON output of a command; None if it fails."""
    config = zone.gateway.config.data_dir.parent / "zonegw.toml"
    status = await asyncio.to_thread(zonegw_cli.main, [*words, "--json", "--config", str(config)])
    printed = capsys.readouterr().out
    return json.loads(printed) if status == 0 else None


async def zonegw_data(*arguments, status=0):
    """Run `zonegw data ARGUMENT...`, and return its JSON output."""
    chosen = zonegw_cli.parser().parse_args(["data", *map(str, arguments), "--json"])
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert await asyncio.to_thread(chosen.run, chosen) == status, printed.getvalue()
    return json.loads(printed.getvalue())
