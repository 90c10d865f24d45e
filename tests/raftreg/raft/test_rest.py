"""A node says for how long it needs no tick, and nothing is late because of that."""

from __future__ import annotations

from collections.abc import Callable

from raftreg.raft.clock import now
from raftreg.raft.read_rounds import ROUNDS_IN_FLIGHT_MAX
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    HEARTBEAT_S,
    SMALL_SNAPSHOTS,
    Cluster,
    behind_a_snapshot,
    led,
    request_read_index,
)

MakeCluster = Callable[..., Cluster]


def test_a_leader_rests_until_its_next_heartbeat(make_cluster: MakeCluster) -> None:
    cluster = led(make_cluster)
    cluster.pump(rounds=1, step=A_HEARTBEAT_LATER)
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    rest_s = cluster.nodes["A"].rest_s()
    assert HEARTBEAT_S <= rest_s < 1.1 * HEARTBEAT_S
    cluster.tick("A", after=rest_s)
    assert "append_entries" in [message["type"] for message in cluster.in_flight("A", "B")]


def test_a_follower_rests_beyond_the_next_heartbeat_but_not_beyond_its_election(make_cluster: MakeCluster) -> None:
    follower = led(make_cluster).nodes["B"]
    assert follower.rest_s() > HEARTBEAT_S
    follower.core.set_election_deadline(now() + HEARTBEAT_S / 4)
    assert follower.rest_s() < HEARTBEAT_S / 2


def test_no_node_rests_without_a_leader(make_cluster: MakeCluster) -> None:
    assert [node.rest_s() for node in make_cluster("ABC").nodes.values()] == [0, 0, 0]


def test_a_leader_does_not_rest_while_a_peer_needs_its_snapshot(make_cluster: MakeCluster) -> None:
    cluster = behind_a_snapshot(make_cluster, 60, limits=SMALL_SNAPSHOTS)
    cluster.heal("C")
    rests_s = []
    for _ in range(60):
        cluster.pump(rounds=1, step=A_HEARTBEAT_LATER)
        cluster.tick("A", after=A_HEARTBEAT_LATER)
        rests_s.append(cluster.nodes["A"].rest_s())
    assert cluster.values("C") == cluster.values("A")
    assert min(rests_s) == 0 < rests_s[-1]


def test_a_read_that_waited_for_a_place_gets_its_round_at_once(make_cluster: MakeCluster) -> None:
    """All earlier rounds are confirmed in one tick, so that no further message would cause the next."""
    cluster = led(make_cluster)
    leader = cluster.nodes["A"]
    for _ in range(ROUNDS_IN_FLIGHT_MAX + 1):
        last = request_read_index(cluster, "A")
        assert not leader.tick()
    cluster.deliver("A", "B")
    cluster.tick("B")
    for message in cluster.in_flight("B", "A"):
        leader.receive("B", message)
    assert leader.tick()
    assert last == []
    assert not leader.tick()
