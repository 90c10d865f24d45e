"""A cluster per test, closed whatever happens."""

from __future__ import annotations

import pytest

from raftreg.raft import engine
from tests.harness.raft.voters import Cluster, MakeCluster, led, make_cluster

__all__ = ["make_cluster"]  # a fixture


@pytest.fixture
def rule(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    for one in request.param or ():
        monkeypatch.setattr(*one)
    return request.param is None


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> Cluster:
    """Voters A, B and C; A leads."""
    return led(make_cluster)


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """append_entries of two entries or so, so that a re-send is split into several messages."""
    monkeypatch.setattr(engine, "APPEND_BATCH_BYTES", 8)
    monkeypatch.setattr(engine, "ENTRY_BYTES_MAX", 1 << 20)
