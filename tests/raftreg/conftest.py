"""Fixtures for tests of the registry."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.simulation.clock import Clock
from raftreg.client.client import Client
from tests.harness.registry import Http, Registry, registry


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Registry]:
    """A running registry of one peer, `a`."""
    async with registry(tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def plain(tmp_path: Path) -> AsyncIterator[Registry]:
    """A peer without TLS, so that tests can intercept its connections."""
    async with registry(tmp_path, api_tls=False) as cluster:
        yield cluster


@pytest.fixture
async def http(cluster: Registry) -> AsyncIterator[Http]:
    async with cluster.http() as http:
        yield http


@pytest.fixture
async def client(cluster: Registry) -> AsyncIterator[Client]:
    async with cluster.client() as client:
        yield client


@pytest.fixture
def clock() -> Clock:
    return Clock()
