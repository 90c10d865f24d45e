"""Starts a cluster of real processes (`chaos.cluster`), and sends requests to its peers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import aiohttp

from chaos.cluster.cluster import Cluster
from raftreg.credentials.certificates import api_client_context
from tests.harness.registry import Http

MakeCluster = Callable[..., Cluster]


async def started(make_cluster: MakeCluster, **options: Any) -> Cluster:
    cluster = make_cluster(**options)
    await asyncio.to_thread(cluster.start)
    return cluster


@contextlib.asynccontextmanager
async def asking(cluster: Cluster, name: str) -> AsyncIterator[Http]:
    """Yield a plain HTTP client of one peer or observer, with the operator's certificate and without retries."""
    connector = aiohttp.TCPConnector(ssl=api_client_context(cluster.wiring.operator_tls()))
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(30)) as session:
        yield Http(session, cluster.url(name))
