"""Steps that many schedules of simulated voters share (`chaos.simulation.voters`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

from chaos.simulation.voters import (
    A_HEARTBEAT_LATER,
    HEARTBEAT_S,
    LONG_AFTER,
    SMALL_SNAPSHOTS,
    START_S,
    TIMING,
    WHOLE_SNAPSHOTS,
    Cluster,
    applied_index,
    apply_value,
)

__all__ = [
    "A_HEARTBEAT_LATER",
    "HEARTBEAT_S",
    "LONG_AFTER",
    "SMALL_SNAPSHOTS",
    "START_S",
    "TIMING",
    "WHOLE_SNAPSHOTS",
    "Cluster",
    "applied_index",
    "apply_value",
]
MakeCluster = Callable[..., Cluster]


def stand(cluster: Cluster, name: str) -> None:
    """Make `name` stand for election now, even if it has recently heard from a leader."""
    core = cluster.nodes[name].core
    core.set_private("transferInProgress", True)
    core.set_private("raftElectionDeadline", 0)
    cluster.tick(name)


def write(cluster: Cluster, name: str, values: list[str]) -> list[str]:
    """Propose values at a leader. Return a list that receives each value when it is acknowledged."""
    acknowledged: list[str] = []
    for value in values:
        cluster.propose(name, value, acknowledged)
    return acknowledged


def takes_a_write(cluster: Cluster, leader: str) -> bool:
    """Propose a value, let the cluster settle, and return whether the value was acknowledged."""
    acknowledged = write(cluster, leader, ["after"])
    cluster.settle()
    return acknowledged == ["after"]


def staleness(cluster: Cluster, name: str) -> float:
    """Return the staleness in seconds of a voter or observer, which must know it."""
    reported = cluster.nodes[name].staleness_s()
    assert reported is not None
    return reported


def request_read_index(cluster: Cluster, name: str) -> list[int | None]:
    """Ask a voter for a read index. Return a list that will receive the response."""
    responses: list[int | None] = []
    cluster.nodes[name].read_index(responses.append)
    return responses


Made = TypeVar("Made", bound=Cluster)


def led(make_cluster: Callable[..., Made], names: str = "ABC", *, by: str = "A", **options: Any) -> Made:
    """Return a settled cluster whose leader is `by`."""
    cluster = make_cluster(names, **options)
    cluster.elect(by)
    cluster.settle()
    return cluster


def behind_a_snapshot(make_cluster: Callable[..., Cluster], values: int, **options: Any) -> Cluster:
    """Return a cluster in which C is partitioned, and needs a snapshot because A and B have compacted their logs."""
    cluster = led(make_cluster, **options)
    cluster.isolate("C")
    write(cluster, "A", [f"value{number}" for number in range(values)])
    cluster.pump("AB", rounds=8, step=A_HEARTBEAT_LATER)
    assert cluster.log("A")[0][0] > 10
    return cluster


def with_and_without(*replaced: tuple[Any, ...]) -> pytest.MarkDecorator:
    """Run a test twice: with a safety rule of the product, and with that rule switched off.

    Each of `replaced` holds arguments of `monkeypatch.setattr` that switch it off. The fixture `rule` is true if the
    rule is on.
    """
    return pytest.mark.parametrize("rule", [None, replaced], ids=["rule-on", "rule-off"], indirect=True)


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    """Yield a function that creates simulated clusters, and close them after the test."""
    clusters: list[Cluster] = []

    def make(names: str, *, kind: type[Cluster] = Cluster, **options: Any) -> Cluster:
        clusters.append(kind(tmp_path / str(len(clusters)), names, **options))
        return clusters[-1]

    yield make
    for cluster in reversed(clusters):  # each restores the clock that it found
        cluster.close()
