"""Schedules in which a simulated voter lags and needs a snapshot."""

from __future__ import annotations

from tests.harness.raft.voters import A_HEARTBEAT_LATER, Cluster, write


def lost(acknowledged: list[str], survivors: list[str]) -> list[str]:
    """Return the acknowledged values that are missing from `survivors`."""
    return [value for value in acknowledged if value not in survivors]


def diverged_then_behind_a_snapshot(cluster: Cluster, tail: int) -> list[str]:
    """Leave A with `tail` uncommitted entries, while B leads C and compacts the log that A would need.

    Return the list that receives the acknowledgements of A's entries.
    """
    cluster.elect("A")
    cluster.settle()
    cluster.isolate("A")
    waiting = write(cluster, "A", [f"uncommitted{number}" for number in range(tail)])
    cluster.tick("A")
    cluster.elect("B", voters="C", after=3)
    write(cluster, "B", [f"B{number}" for number in range(40)])
    cluster.pump("BC", rounds=6, step=A_HEARTBEAT_LATER)
    assert cluster.log("B")[0][0] > 10
    assert cluster.log("A")[-1][0] == 2 + tail
    return waiting


def served_by_b(cluster: Cluster) -> list[str]:
    """Connect the lagging A to B alone, and propose three writes at B meanwhile. Return the acknowledged values."""
    cluster.isolate("C")
    cluster.connect("A", "B")
    acknowledged: list[str] = []
    for round_ in range(20):
        if round_ == 10:
            acknowledged = write(cluster, "B", [f"new{number}" for number in range(3)])
        cluster.tick("B", after=A_HEARTBEAT_LATER)
        cluster.exchange("B", "A")
    return acknowledged


def one_round(cluster: Cluster, leader: str, *, to: str, frames: int | None = None) -> None:
    """Run one heartbeat, in which the leader exchanges frames with all voters. The voter `to` gets at most `frames`."""
    cluster.tick(leader, after=A_HEARTBEAT_LATER)
    for peer in cluster.names:
        if peer not in (leader, to):
            cluster.exchange(leader, peer)
    cluster.deliver(leader, to, frames)
    cluster.deliver(to, leader)
