"""The release that the targets are relative to, on this interpreter and with its own locked dependencies."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import sys
import tempfile
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from chaos.cluster.cluster import Cluster, started
from ops.bench.load import Missing, System
from ops.bench.targets import BASELINE, BASELINE_COMMIT
from ops.dev import setup
from ops.measure.connections import Http
from ops.package.release import BuildError
from ops.soak import images, releases


def install(commit: str = BASELINE_COMMIT) -> releases.Release:
    """Build and install a commit below .run, once for each interpreter. Raises Missing."""

    def build(directory: Path) -> None:
        setup.say(f"installing the release {commit} into .run/soak")
        releases.install_earlier(directory, commit)

    try:
        directory = images.made_once(f"release-{commit}-{zlib.crc32(sys.version.encode()):08x}", build)
    except BuildError as error:
        raise Missing(str(error)) from error
    return releases.Release(BASELINE, directory / "env" / "bin" / "python")


@contextlib.asynccontextmanager
async def cluster(commit: str, *, has_gateway: bool) -> AsyncIterator[Cluster]:
    """Run three peers of a commit, and with `has_gateway` a single gateway. Raises Missing."""
    release = await asyncio.to_thread(install, commit)
    with tempfile.TemporaryDirectory(prefix="bench-") as base:
        made = releases.InstalledCluster(Path(base), release, has_group=False)
        async with started(made, gateways_run=has_gateway):
            yield made


@contextlib.asynccontextmanager
async def running(
    commit: str, system: Callable[[Cluster], Awaitable[System[Http]]], *, has_gateway: bool
) -> AsyncIterator[System[Http]]:
    """Run a cluster of a commit, and yield the System that `system` builds from it. Raises Missing."""
    async with cluster(commit, has_gateway=has_gateway) as made:
        yield dataclasses.replace(await system(made), name=BASELINE, version=f"{commit} on the same Python")
