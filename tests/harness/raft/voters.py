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
    """Let `name` ask for votes in its next tick, whatever it heard of a leader."""
    core = cluster.nodes[name].core
    core.set_private("transferInProgress", True)
    core.set_private("raftElectionDeadline", 0)
    cluster.tick(name)


def write(cluster: Cluster, name: str, values: list[str]) -> list[str]:
    """Offer values at a leader; the list that is returned fills as they are acknowledged."""
    acknowledged: list[str] = []
    for value in values:
        cluster.propose(name, value, acknowledged)
    return acknowledged


def takes_a_write(cluster: Cluster, leader: str) -> bool:
    acknowledged = write(cluster, leader, ["after"])
    cluster.settle()
    return acknowledged == ["after"]


def staleness(cluster: Cluster, name: str) -> float:
    """The staleness of a voter or observer that knows it."""
    reported = cluster.nodes[name].staleness_s()
    assert reported is not None
    return reported


def request_read_index(cluster: Cluster, name: str) -> list[int | None]:
    """Ask a voter for a read index; its answer lands in the list."""
    answers: list[int | None] = []
    cluster.nodes[name].read_index(answers.append)
    return answers


Made = TypeVar("Made", bound=Cluster)


def led(make_cluster: Callable[..., Made], names: str = "ABC", *, by: str = "A", **options: Any) -> Made:
    """A cluster with a leader."""
    cluster = make_cluster(names, **options)
    cluster.elect(by)
    cluster.settle()
    return cluster


def behind_a_snapshot(make_cluster: Callable[..., Cluster], values: int, **options: Any) -> Cluster:
    """C was away while A and B wrote and trimmed their logs."""
    cluster = led(make_cluster, **options)
    cluster.isolate("C")
    write(cluster, "A", [f"value{number}" for number in range(values)])
    cluster.pump("AB", rounds=8, step=A_HEARTBEAT_LATER)
    assert cluster.log("A")[0][0] > 10
    return cluster


def with_and_without(*replaced: tuple[Any, ...]) -> pytest.MarkDecorator:
    """Run a test with a rule of the product, and without it: with these attributes replaced. `rule` says which."""
    return pytest.mark.parametrize("rule", [None, replaced], ids=["rule-on", "rule-off"], indirect=True)


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    made: list[Cluster] = []

    def make(names: str, *, kind: type[Cluster] = Cluster, **options: Any) -> Cluster:
        made.append(kind(tmp_path / str(len(made)), names, **options))
        return made[-1]

    yield make
    for cluster in reversed(made):  # each restores the clock that it found
        cluster.close()
