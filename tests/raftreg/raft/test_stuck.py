"""A group that can't elect a leader, or end a recovery, says why and what to do."""

from __future__ import annotations

from raftreg.peer.stuck import why_no_leader, why_recovery_waits
from tests.harness.raft.voters import Cluster, MakeCluster, led


def put_back(cluster: Cluster, names: str) -> None:
    """These voters get new disks while all are stopped; then all start again."""
    for name in "ABC":
        cluster.crash(name)
    for name in names:
        cluster.wipe(name)
    for name in "ABC":
        cluster.start(name)


def test_too_many_forgotten_disks_lead_to_recover(make_cluster: MakeCluster) -> None:
    cluster = led(make_cluster, compares_clocks=True)
    put_back(cluster, "AB")
    cluster.connect_all()
    cluster.settle(times=4)
    for name in "ABC":
        assert cluster.nodes[name].leader is None
        why = why_no_leader(cluster.nodes[name])
        assert why.startswith("A, B can't vote")
        assert "No leader can be elected any more: stop all peers and run `raftreg recover" in why
        assert "only moved the directories of these voters, stop them and run `raftreg adopt DIR`" in why


def test_a_missing_voter_is_named_with_the_one_that_recovers(make_cluster: MakeCluster) -> None:
    cluster = led(make_cluster, compares_clocks=True)
    put_back(cluster, "B")
    cluster.connect("A", "B")
    cluster.settle(times=4)
    assert "B can't vote" in why_no_leader(cluster.nodes["A"])
    assert "Start C; if that is impossible" in why_no_leader(cluster.nodes["A"])
    assert "it can't reach C: see whether it runs" in (why_recovery_waits(cluster.nodes["B"]) or "")
    cluster.heal("C")
    cluster.settle(times=4)
    assert why_recovery_waits(cluster.nodes["B"]) is None
    assert not cluster.nodes["B"].recovering


def test_a_voter_that_is_away_is_named(make_cluster: MakeCluster) -> None:
    cluster = led(make_cluster, compares_clocks=True)
    cluster.isolate("A")
    assert why_no_leader(cluster.nodes["A"]) == "not connected with B, C. Start 1 of them, or repair the links"
