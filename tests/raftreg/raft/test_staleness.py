"""The staleness that a voter reports is never too low, also after elections and with frames that arrive late."""

from __future__ import annotations

import pytest

from raftreg.config import Limits
from raftreg.raft.status import Status
from raftreg.raft.transport import RaftTransport
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    LONG_AFTER,
    Cluster,
    MakeCluster,
    led,
    staleness,
    stand,
    with_and_without,
    write,
)

LONG_LOG = Limits(snapshot_chunk_bytes=64, log_keep_entries=1000)
AN_HOUR_S = 3600.0


def elect_with(cluster: Cluster, name: str, voter: str) -> None:
    """`name` becomes the leader with the vote of one other; nothing of its term has left it afterwards."""
    stand(cluster, name)
    cluster.exchange(name, voter)
    assert cluster.nodes[name].is_leader


def acknowledge_through(cluster: Cluster, leader: str, follower: str, other: str) -> float:
    """A value that `leader` and `follower` hold and the leader alone knows to be committed; when that was."""
    acknowledged = write(cluster, leader, ["x"])
    cluster.tick(leader)
    cluster.lose(leader, other)
    cluster.exchange(leader, follower)
    assert acknowledged == ["x"]
    return cluster.clock.now


def date_by_the_arrival(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the rule that a follower dates an announcement of its leader by its own earlier clock."""
    # The clock that is sent is then never the lesser one of the two.
    monkeypatch.setattr("raftreg.raft.transport.age_now", lambda: cluster.clock.now + 10 * AN_HOUR_S)


def is_honest(cluster: Cluster, name: str, acknowledged_at: float) -> bool:
    """Whether a voter that lacks the value says that its state is older than the acknowledgement."""
    reported = cluster.nodes[name].staleness_s()
    return "x" in cluster.values(name) or reported is None or reported >= cluster.clock.now - acknowledged_at


@with_and_without((Status, "has_applied_own_term", lambda status: status.is_leader))
def test_a_new_leader_is_not_fresh_before_it_has_applied_an_entry_of_its_own(
    make_cluster: MakeCluster, rule: bool
) -> None:
    """B holds a committed value in its log, but not in its state, when a majority first confirms it as the leader."""
    cluster = led(make_cluster, limits=LONG_LOG)
    acknowledged_at = acknowledge_through(cluster, "A", "B", "C")
    cluster.crash("A")
    cluster.clock.now += LONG_AFTER
    elect_with(cluster, "B", "C")
    cluster.lose("B", "C")  # its first entry is late, heartbeats are not
    seen = []
    for _ in range(12):
        cluster.tick("B", after=A_HEARTBEAT_LATER)
        cluster.exchange("B", "C")
        seen.append(is_honest(cluster, "B", acknowledged_at) and is_honest(cluster, "C", acknowledged_at))
    assert all(seen) is rule
    assert cluster.values("B") == ["x"]
    assert staleness(cluster, "B") < 1.0


@with_and_without((RaftTransport, "_forget_sent", lambda _self: None))
def test_a_leader_does_not_announce_a_confirmation_of_an_earlier_term(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, rule: bool
) -> None:
    """A led, followed C, and leads again an hour later. When it was last confirmed then says nothing about now. (What
    B's clock was then would tell B so too; that rule is off in the second run as well.)"""
    cluster = make_cluster("ABC", limits=LONG_LOG)
    if not rule:
        date_by_the_arrival(cluster, monkeypatch)
    cluster.elect("A")
    cluster.settle(times=2)
    cluster.elect("C", after=LONG_AFTER)
    cluster.settle()
    acknowledged_at = acknowledge_through(cluster, "C", "A", "B")
    cluster.crash("C")
    cluster.clock.now += AN_HOUR_S
    elect_with(cluster, "A", "B")
    honest = True
    for _ in range(12):
        cluster.deliver("A", "B", 1)
        honest = honest and all(is_honest(cluster, name, acknowledged_at) for name in "AB")
        cluster.deliver("B", "A")
        honest = honest and all(is_honest(cluster, name, acknowledged_at) for name in "AB")
        cluster.tick("A", after=A_HEARTBEAT_LATER)
    assert honest is rule
    assert cluster.values("B") == ["x"]


@with_and_without()
def test_a_frame_that_waited_long_on_its_way_makes_nothing_fresh(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, rule: bool
) -> None:
    """A heartbeat waits in the socket of B while B is stopped. When it goes on it reads that the leader was confirmed
    an instant ago, which was true some twenty seconds and some writes ago."""
    cluster = make_cluster("ABC")
    if not rule:
        date_by_the_arrival(cluster, monkeypatch)
    cluster.elect("A")
    cluster.settle(times=2)
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    waiting = list(cluster.queues[("A", "B")])
    assert waiting
    stopped_at = cluster.clock.now
    acknowledged = write(cluster, "A", [f"value{number}" for number in range(3)])
    cluster.pump("AC", rounds=20, step=1.0)
    assert len(acknowledged) == 3
    cluster.queues[("A", "B")].clear()
    cluster.queues[("A", "B")].extend(waiting)
    cluster.deliver("A", "B")
    assert cluster.values("B") == []
    assert (staleness(cluster, "B") >= cluster.clock.now - stopped_at) is rule
    if rule:
        cluster.settle()
        assert staleness(cluster, "B") < 1.0


def test_a_follower_that_hears_its_leader_is_fresh_within_a_few_heartbeats(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ABC")
    cluster.elect("A")
    cluster.pump(rounds=40, step=A_HEARTBEAT_LATER)
    for name in cluster.nodes:
        assert staleness(cluster, name) < 5 * A_HEARTBEAT_LATER
    cluster.isolate("C")
    cluster.pump(rounds=40, step=A_HEARTBEAT_LATER)
    assert staleness(cluster, "C") >= 40 * A_HEARTBEAT_LATER
