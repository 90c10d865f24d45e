"""A leader sends a peer on a slow link everything once, in few and small messages."""

from collections import deque
from dataclasses import replace

import pytest

from raftreg.config import Limits
from raftreg.raft import flow_control
from raftreg.raft.flow_control import SLOW_MESSAGE_BYTES, Flow
from raftreg.raft.messages import Message
from raftreg.raft.transport import RaftTransport
from tests.harness.raft.voters import A_HEARTBEAT_LATER, Cluster, MakeCluster, led, with_and_without, write

VALUE_BYTES = 4000
VALUES = [f"{number:0{VALUE_BYTES}}" for number in range(40)]
ROUND_TRIP_HEARTBEATS = 16
to_observer_and_voter = pytest.mark.parametrize("peer", "OC")


def lagging(make_cluster: MakeCluster, peer: str, **limits: int) -> Cluster:
    """Return a cluster in which `peer` has just reconnected, and lacks `VALUES`."""
    cluster = led(make_cluster, observers="O", limits=replace(Limits(), **limits))
    write(cluster, "A", VALUES)
    cluster.tick("A")
    cluster.isolate(peer)
    cluster.settle()
    cluster.heal(peer)
    return cluster


def run_delayed(cluster: Cluster, peer: str, round_trips: int) -> list[Message]:
    """Delay the leader's frames to `peer`, and return the append_entries that have arrived."""
    in_flight: deque[list[bytes]] = deque([] for _ in range(ROUND_TRIP_HEARTBEATS))
    arrived: list[Message] = []
    queue = cluster.queues["A", peer]
    for _ in range(round_trips * ROUND_TRIP_HEARTBEATS):
        cluster.pump(set(cluster.nodes) - {peer}, rounds=1, step=A_HEARTBEAT_LATER)
        in_flight.append(list(queue))
        queue.clear()
        queue.extend(in_flight.popleft())
        arrived += cluster.deliver("A", peer)
        cluster.deliver(peer, "A")
    return [message for message in arrived if message["type"] == "append_entries"]


def count_entries(messages: list[Message]) -> int:
    return sum(len(message.get("entries", ())) for message in messages)


@to_observer_and_voter
@with_and_without((RaftTransport, "is_repeated_reset", lambda *_: False))
def test_missing_entries_are_sent_once_in_small_messages(make_cluster: MakeCluster, peer: str, rule: bool) -> None:
    cluster = lagging(make_cluster, peer)
    messages = run_delayed(cluster, peer, round_trips=4)
    assert cluster.values(peer) == VALUES
    assert (count_entries(messages) == len(VALUES)) is rule
    assert max(len(message["entries"]) for message in messages) <= SLOW_MESSAGE_BYTES // VALUE_BYTES + 1


@to_observer_and_voter
@with_and_without((RaftTransport, "continue_after_snapshot", lambda *_: None))
def test_a_snapshot_has_small_chunks_and_its_entries_are_not_sent_too(
    make_cluster: MakeCluster, peer: str, rule: bool
) -> None:
    cluster = lagging(make_cluster, peer, log_keep_entries=10)
    messages = run_delayed(cluster, peer, round_trips=4)
    assert cluster.values(peer) == VALUES
    chunks = [message["serialized"][0][1] for message in messages if "serialized" in message]
    assert chunks == list(range(len(chunks)))
    assert len(chunks) > len(VALUES) * VALUE_BYTES / SLOW_MESSAGE_BYTES
    assert (count_entries(messages) == 0) is rule


@with_and_without((Flow, "is_due", lambda _: True))
def test_a_distant_observer_gets_a_few_heartbeats_per_round_trip(make_cluster: MakeCluster, rule: bool) -> None:
    heartbeats = run_delayed(led(make_cluster, observers="O"), "O", round_trips=6)
    assert (15 <= len(heartbeats) <= 30) is rule


def test_a_voter_that_has_caught_up_gets_every_heartbeat(cluster: Cluster) -> None:
    assert len(run_delayed(cluster, "C", round_trips=3)) >= 2 * ROUND_TRIP_HEARTBEATS


def test_an_observer_that_reads_without_acknowledging_gets_a_bounded_part_of_the_log(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flow_control, "_UNACKNOWLEDGED_BYTES_MAX", 2 * VALUE_BYTES)
    cluster = led(make_cluster, observers="O", limits=Limits())
    messages = []
    for value in VALUES:
        write(cluster, "A", [value])
        cluster.pump("ABC", rounds=1, step=A_HEARTBEAT_LATER)
        messages += cluster.deliver("A", "O")
    assert count_entries(messages) == 2
    cluster.settle()
    assert cluster.values("O") == VALUES
