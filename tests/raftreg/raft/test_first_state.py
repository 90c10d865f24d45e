"""The founders of a registry begin with a state, and no peer applies a log to a state that the log doesn't follow."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftreg.peer.first_state import write_first_state
from raftreg.protocol.wire import pack
from raftreg.raft.transport import RaftTransport
from raftreg.state import machine, queries
from raftreg.state.encoding.tables import read_head, write_head
from tests.harness.raft.voters import (
    LONG_AFTER,
    WHOLE_SNAPSHOTS,
    Cluster,
    led,
    stand,
    takes_a_write,
    with_and_without,
    write,
)
from tests.harness.state_life import START_US, create

WHOLE_LOG = replace(WHOLE_SNAPSHOTS, log_keep_entries=1000)
OTHER_REVISION = 7

ENTRIES_SUFFICE = (RaftTransport, "needs_snapshot", lambda *_: False)


class Registries(Cluster):
    """Peers with the registry's state machine. Each proposed value creates an image.

    The voters in `from_index_1` stand for another release: they write no first state, their log begins at index 1,
    and their empty state has another revision.
    """

    def __init__(self, directory, names, *, from_index_1="", **options):
        self.from_index_1 = from_index_1
        self.sent_snapshots = set()
        super().__init__(directory, names, limits=WHOLE_LOG, **options)

    def run(self, name, kind, store, fatal):
        has_first_state = name not in self.from_index_1
        if has_first_state:
            write_first_state(store)
        elif machine.applied_index(store.view()) == 0:
            head = read_head(store.view())
            head.revision = OTHER_REVISION
            write_head(store.view(), head)
        own = {"apply": machine.apply, "applied_index": machine.applied_index, "has_first_state": has_first_state}
        return super().run(name, lambda store, **options: kind(store, **options | own), store, fatal)

    def _append(self, name, value, acknowledged):
        self.nodes[name].append(pack([1, START_US, [create(value)]]), lambda _result: acknowledged.append(value))

    def deliver(self, source, target, frames=None):
        messages = super().deliver(source, target, frames)
        if any(message.get("serialized") for message in messages):
            self.sent_snapshots.add(target)
        return messages

    def state(self, name):
        view = self.nodes[name].store.view()
        return machine.applied_index(view), queries.revision(view), machine.digest(view)


def test_founders_begin_with_the_same_state_and_need_no_snapshot(make_cluster):
    cluster = make_cluster("ABC", kind=Registries)
    assert cluster.log("A") == cluster.log("B") == cluster.log("C") == [(2, 0), (3, 0)]
    cluster.isolate("C")
    cluster.elect("A", "B")
    assert takes_a_write(cluster, "A")
    cluster.heal("C")
    cluster.settle()
    assert cluster.state("A") == cluster.state("B") == cluster.state("C")
    assert cluster.sent_snapshots == set()


def test_a_founder_that_restarts_keeps_what_it_has_applied(make_cluster):
    cluster = led(make_cluster, kind=Registries)
    assert takes_a_write(cluster, "A")
    log = cluster.log("C")
    cluster.crash("C")
    cluster.start_and_connect("C")
    assert cluster.log("C") == log
    cluster.settle()
    assert cluster.state("C") == cluster.state("A")


@pytest.mark.parametrize("name", ["C", "O"], ids=["voter", "observer"])
def test_an_empty_peer_gets_a_snapshot_although_the_leader_has_every_entry(make_cluster, name):
    cluster = led(make_cluster, kind=Registries, observers="O")
    assert takes_a_write(cluster, "A")
    cluster.crash(name)
    cluster.wipe(name)
    cluster.sent_snapshots.clear()
    cluster.start_and_connect(name)
    assert cluster.log(name) == [(1, 0)]
    cluster.settle(times=3)
    assert cluster.log("A")[0] == (2, 0)
    assert cluster.sent_snapshots == {name}
    assert cluster.state(name) == cluster.state("A")


@with_and_without(ENTRIES_SUFFICE)
def test_an_empty_peer_does_not_apply_a_log_that_begins_at_index_1(make_cluster, rule):
    """Without the rule, it applies that log to its own empty state, and differs from the leader."""
    cluster = led(make_cluster, kind=Registries, observers="O", from_index_1="ABC")
    assert takes_a_write(cluster, "A")
    cluster.settle(times=2)
    assert cluster.log("A")[0] == (1, 0)
    assert cluster.nodes["O"].applied == cluster.nodes["A"].applied
    assert ("O" in cluster.sent_snapshots) is rule
    assert (cluster.state("O") == cluster.state("A")) is rule


def with_late_founder(make_cluster, writes):
    """Return a cluster in which C has only the first state, and has just met a leader whose log begins at index 1."""
    cluster = make_cluster("ABC", kind=Registries, from_index_1="AB")
    cluster.isolate("C")
    cluster.elect("A", "B")
    acknowledged = write(cluster, "A", [f"image {number}" for number in range(writes)])
    cluster.settle("AB")
    assert len(acknowledged) == writes
    assert (cluster.log("A")[0], cluster.log("C")) == ((1, 0), [(2, 0), (3, 0)])
    cluster.heal("C")
    return cluster


@with_and_without(ENTRIES_SUFFICE)
def test_a_founder_with_only_the_first_state_joins_a_leader_whose_log_begins_at_index_1(make_cluster, rule):
    """Without the rule, it never finds an entry that it shares with the leader."""
    cluster = with_late_founder(make_cluster, writes=5)
    cluster.settle(times=3)
    assert (cluster.state("C") == cluster.state("A")) is rule


@pytest.mark.parametrize("writes", [1, 2])
def test_a_founder_takes_a_snapshot_whose_entries_overlap_those_of_its_first_state(make_cluster, writes):
    """A leader keeps sending the same snapshot, so later writes wouldn't help a founder that refuses it."""
    cluster = with_late_founder(make_cluster, writes)
    assert cluster.nodes["A"].applied == cluster.nodes["C"].applied + writes - 1
    cluster.settle(times=3)
    assert cluster.state("C") == cluster.state("A")
    cluster.crash("C")
    cluster.start_and_connect("C")
    cluster.crash("B")
    assert takes_a_write(cluster, "A")
    assert cluster.state("C") == cluster.state("A")


def test_a_founder_that_has_led_without_a_commit_joins_a_leader_whose_log_begins_at_index_1(make_cluster):
    cluster = make_cluster("ABC", kind=Registries, from_index_1="AB")
    stand(cluster, "C")
    cluster.exchange("C", "B")
    cluster.isolate("C")
    assert cluster.log("C") == [(2, 0), (3, 0), (4, 1)]
    cluster.clock.now += LONG_AFTER
    stand(cluster, "B")
    cluster.settle("AB")
    assert takes_a_write(cluster, "B")
    cluster.heal("C")
    cluster.settle(times=3)
    assert cluster.state("C") == cluster.state("B")
