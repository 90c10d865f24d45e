"""Clusters of real processes for system tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.cluster import Cluster
from tests.harness.process_cluster import MakeCluster
from tests.harness.seeds import SEED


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


@pytest.fixture
def seed() -> int:
    return SEED
