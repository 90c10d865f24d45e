"""Clusters of real processes for system tests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from chaos.cluster.cluster import Cluster
from raftreg.credentials.certificates import api_client_context
from tests.harness.registry import Http
from tests.harness.seeds import SEED

MakeCluster = Callable[..., Cluster]


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    """Creates clusters without starting them, each in a directory whose name contains a space. Stops them after the
    test.
    """
    made: list[Cluster] = []

    def make(**options: Any) -> Cluster:
        made.append(Cluster(tmp_path / f"the cluster {len(made)}", **options))
        return made[-1]

    yield make
    for cluster in made:
        cluster.stop()


async def started(make_cluster: MakeCluster, **options: Any) -> Cluster:
    cluster = make_cluster(**options)
    await asyncio.to_thread(cluster.start)
    return cluster


@contextlib.asynccontextmanager
async def asking(cluster: Cluster, name: str) -> AsyncIterator[Http]:
    """A plain HTTP client of one peer or observer, with the operator's certificate and without retries."""
    connector = aiohttp.TCPConnector(ssl=api_client_context(cluster.wiring.operator_tls()))
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(30)) as session:
        yield Http(session, cluster.url(name))


@pytest.fixture
def seed() -> int:
    return SEED
