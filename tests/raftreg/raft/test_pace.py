"""Slow disks: a cluster whose disks are all slow is slow, not dead."""

from __future__ import annotations

import pytest

from raftreg.config import Timing
from raftreg.raft.pace import Pace
from tests.harness.raft.voters import A_HEARTBEAT_LATER, Cluster, MakeCluster, with_and_without, write


def make_slow(cluster: Cluster, name: str, commit_s: float) -> None:
    """Make each record and checkpoint of this voter take `commit_s`. Meanwhile nothing runs, here on all voters."""
    store = cluster.nodes[name].store
    commit = store.commit
    write_ahead = store.write_ahead

    def commit_slowly() -> None:
        commit()
        cluster.clock.now += commit_s

    def write_ahead_slowly() -> bool:
        is_written = write_ahead()
        if is_written:
            cluster.clock.now += commit_s
        return is_written

    store.commit = commit_slowly  # type: ignore[method-assign]
    store.write_ahead = write_ahead_slowly  # type: ignore[method-assign]


@pytest.mark.slow
@with_and_without((Pace, "extra_s", 0.0))
@pytest.mark.parametrize("commit_s", [0.7, 3.0])
def test_a_cluster_whose_disks_are_all_slow_keeps_its_leader(
    make_cluster: MakeCluster, rule: bool, commit_s: float
) -> None:
    cluster = make_cluster("ABC", compares_clocks=True)
    for name in "ABC":
        make_slow(cluster, name, commit_s)
    cluster.pump(rounds=150, step=A_HEARTBEAT_LATER)
    leaders = [name for name in "ABC" if cluster.nodes[name].is_leader]
    terms = {cluster.nodes[name].term for name in "ABC"}
    acknowledged = write(cluster, leaders[0], ["x"]) if leaders else []
    for _ in range(20):
        if leaders:
            write(cluster, leaders[0], ["more"])
        cluster.pump(rounds=3, step=A_HEARTBEAT_LATER)
    kept = acknowledged == ["x"] and terms == {cluster.nodes[name].term for name in "ABC"}
    assert kept is rule


def test_a_leader_gives_way_only_to_a_quicker_disk() -> None:
    pace = Pace(Timing())
    pace.committed(10.0)
    assert pace.extra_s == 0
    pace.committed(0.4)
    pace.record_report("B", 0.35)
    assert pace.quicker() == []
    pace.record_report("C", 0.01)
    pace.record_report("D", float("nan"))
    for _ in range(5):
        assert pace.quicker() == []  # C may not have told yet that its disk became slow too
        pace.committed(0.4)
    assert pace.quicker() == ["C"]
    pace.record_report("C", 0.35)
    assert pace.quicker() == []
