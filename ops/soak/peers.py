"""Clusters for measured runs."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import ProcessError
from chaos.workloads.images_api import ImagesApi
from raftreg.client.client import Client
from raftreg.state.schema import Image

_STATUS_MAX_S = 120.0


@contextlib.asynccontextmanager
async def running(
    *, gateways_run: bool = True, keep_logs_in: Path | None = None, **options: Any
) -> AsyncIterator[Cluster]:
    """Run three registry peers with default timing, syncs and mutual TLS, and the gateways that `gateways` names.

    Without `gateways_run` the gateways' files are written, but the caller starts the gateways. `keep_logs_in` is a
    directory that is replaced by the logs, which are otherwise deleted with the cluster.
    """
    with tempfile.TemporaryDirectory(prefix="soak-") as base:
        if keep_logs_in is not None:
            _redirect_logs(Path(base), keep_logs_in)
        async with started(Cluster(Path(base), **{"gateways": {}, **options}), gateways_run=gateways_run) as cluster:
            yield cluster


def _redirect_logs(base: Path, directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    (base / "logs").symlink_to(directory)


async def status_of(api: ImagesApi) -> dict[str, Any]:
    """Return the status of a gateway. Repeats requests that time out on a busy machine."""
    async with asyncio.timeout(_STATUS_MAX_S):
        while True:
            with contextlib.suppress(TimeoutError):
                return await api.status()


async def differences(cluster: Cluster) -> list[str]:
    """Return a sentence for each difference between the peers' states at the same applied index."""
    states = {}
    for peer in cluster.peers:
        async with cluster.client(at=peer) as client:
            await client.list_images(limit=1)  # linearizable: this peer has applied everything acknowledged
            states[peer] = {image["uuid"]: image async for image in _images(client)}
    first, *others = cluster.peers
    return await asyncio.to_thread(_compare_digests, cluster) + [
        f"{peer} differs from {first} in image {uuid}"
        for peer in others
        for uuid in sorted(states[first].keys() | states[peer].keys())
        if states[first].get(uuid) != states[peer].get(uuid)
    ]


def _compare_digests(cluster: Cluster) -> list[str]:
    """Return the error of `raftreg verify`, which compares the peers' digests, or an empty list if they are equal."""
    try:
        cluster.raftreg("verify", "--config", cluster.wiring.registry)
    except ProcessError as error:
        return [str(error)]
    return []


async def _images(client: Client) -> AsyncIterator[Image]:
    async for chunk in client.bootstrap(consistency="stale"):
        for image in chunk["images"]:
            yield image
