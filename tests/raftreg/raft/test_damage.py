"""A damaged voter stops only while the others can spare it: the last good quorum is never taken away."""

from __future__ import annotations

import shutil

import pytest

from raftreg.config import Limits
from raftreg.raft.damage import Damage
from raftreg.storage.store import Store
from tests.harness.raft.digests import compared_often, corrupt_row, pass_digest_period, with_values
from tests.harness.raft.voters import A_HEARTBEAT_LATER, LONG_AFTER, MakeCluster, with_and_without, write


@pytest.fixture(autouse=True)
def with_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    compared_often(monkeypatch)


def test_a_deviating_voter_keeps_running_until_the_others_are_a_connected_majority(
    make_cluster: MakeCluster,
) -> None:
    """C goes away right after its answer: B alone keeps A able to commit, so B must not stop before C is back."""
    cluster = with_values(make_cluster)
    corrupt_row(cluster, "B")
    for _ in range(60):
        cluster.tick("A", after=A_HEARTBEAT_LATER)
        if any(m["type"] == "digest_wanted" for m in cluster.in_flight("A", "B")):
            break
        cluster.pump(rounds=1)
    cluster.deliver("A", "C")
    cluster.deliver("A", "B")
    cluster.deliver("C", "A")
    cluster.crash("C")
    pass_digest_period(cluster, times=2)
    assert cluster.dead == {}
    assert cluster.nodes["B"].damage.found is not None
    assert "once the others have a quorum without it" in cluster.nodes["B"].damage.problem.messages()[0]
    assert any("peer B" in error for error in cluster.nodes["A"].damage.problem.messages())
    acknowledged = write(cluster, "A", ["with the damaged one"])
    cluster.settle()
    assert acknowledged == ["with the damaged one"]
    cluster.start_and_connect("C")
    cluster.settle()
    assert cluster.dead.keys() == {"B"}


@with_and_without((Damage, "may_stop", lambda *_: True))
def test_two_voters_that_find_damage_at_the_same_time_do_not_both_stop(make_cluster: MakeCluster, rule: bool) -> None:
    """Scrubs have found damage on two voters: the second one must keep running, or no majority would be left."""
    cluster = with_values(make_cluster)
    for name in "BC":
        cluster.nodes[name].damage.report("a row has rotted")
    cluster.pump(rounds=20, step=A_HEARTBEAT_LATER)
    assert len(cluster.dead) == (1 if rule else 2)
    acknowledged = write(cluster, "A", ["after"])
    cluster.pump(rounds=10, step=0.01)
    assert acknowledged == (["after"] if rule else [])


def test_a_damaged_leader_keeps_running_while_the_others_are_no_majority(make_cluster: MakeCluster) -> None:
    cluster = with_values(make_cluster)
    cluster.crash("C")
    cluster.nodes["A"].damage.report("a row has rotted")
    cluster.pump("AB", rounds=30, step=A_HEARTBEAT_LATER)
    assert cluster.dead == {}
    assert cluster.nodes["A"].is_leader
    cluster.start_and_connect("C")
    cluster.pump(rounds=30, step=A_HEARTBEAT_LATER)
    assert cluster.dead.keys() == {"A"}


def test_a_lagging_voter_does_not_replace_a_damaged_one(make_cluster: MakeCluster) -> None:
    """C is connected, but misses what A and B have committed."""
    cluster = with_values(make_cluster)
    acknowledged = write(cluster, "A", ["only at A and B"])
    for _ in range(4):
        cluster.tick("A")
        cluster.exchange("A", "B")
    assert acknowledged == ["only at A and B"]
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    node = cluster.nodes["A"].damage
    assert cluster.nodes["B"].applied == cluster.nodes["A"].applied
    assert not node.may_stop("B", cluster.nodes["B"].applied)
    cluster.settle()
    assert node.may_stop("B", cluster.nodes["B"].applied)
    assert node.may_stop("an observer", 1 << 40), "an observer is not part of a quorum"


def test_a_voter_stops_before_it_replaces_what_it_has_applied(make_cluster: MakeCluster) -> None:
    """The disks of A and B are put back to an older state, and C has what they lack."""
    cluster = make_cluster("ABC", limits=Limits())
    cluster.elect("A")
    write(cluster, "A", ["old"])
    cluster.pump(rounds=30, step=A_HEARTBEAT_LATER)
    for name in "AB":
        shutil.copytree(cluster.directory / name, cluster.directory / f"older {name}")
    acknowledged = write(cluster, "A", [f"lost {number}" for number in range(8)])
    cluster.settle()
    assert len(acknowledged) == 8
    for name in "ABC":
        cluster.crash(name)
    for name in "AB":
        shutil.rmtree(cluster.directory / name)
        (cluster.directory / f"older {name}").rename(cluster.directory / name)
        cluster.start(name)
    cluster.connect("A", "B")
    cluster.elect("A", "AB", after=LONG_AFTER)
    write(cluster, "A", ["new"])
    cluster.settle("AB")
    cluster.start_and_connect("C")
    cluster.settle(times=3)
    assert "other voters were rolled back to an older state" in cluster.dead["C"]
    store = Store(cluster.directory / "C", map_size_bytes=1 << 30)
    try:
        assert b"lost 7" in [bytes(value) for _, value in store.view().scan(b"value:", b"value:\xff")]
        assert store.load_log()[-1].term < cluster.nodes["A"].term
    finally:
        store.close()
