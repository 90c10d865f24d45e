"""Running gateways and their registry, for tests that need no other settings."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import Zone, running
from tests.harness.registry import Registry, registry
from zonegw.config.limits import Limits
from zonegw.database.local_store import LocalStore


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LocalStore]:
    """An empty gateway database."""
    store = LocalStore(tmp_path / "store", Limits())
    yield store
    store.close()


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[Zone]:
    """A gateway without a registry."""
    async with running(tmp_path) as zone:
        yield zone


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Registry]:
    async with registry(tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def client(cluster: Registry) -> AsyncIterator[Client]:
    """An operator's client of the registry."""
    async with cluster.client() as client:
        yield client


@pytest.fixture
def limits() -> dict[str, Any]:
    """Limits of fra and ams. Tests that need others parametrize this one."""
    return {}


@pytest.fixture
async def fra(tmp_path: Path, cluster: Registry, limits: dict[str, Any]) -> AsyncIterator[Zone]:
    """The gateway of zone fra, connected to the registry. Its directory is `tmp_path / "fra"`."""
    async with running(tmp_path / "fra", registry=cluster, **limits) as fra:
        await fra.drained()
        yield fra


@pytest.fixture
async def ams(tmp_path: Path, cluster: Registry, fra: Zone, limits: dict[str, Any]) -> AsyncIterator[Zone]:
    """The gateway of another zone. It and fra know each other."""
    async with running(tmp_path / "ams", registry=cluster, zone="ams", **limits) as ams:
        await ams.drained()
        for zone in (fra, ams):
            await zone.gateway.sync.zones.refresh()
        yield ams
