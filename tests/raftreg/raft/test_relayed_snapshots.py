"""An observer's snapshot continues after a leader change, and starts again only if it must."""

from dataclasses import replace

import pytest

from raftreg.raft import snapshot_relay
from raftreg.raft.snapshot_relay import SnapshotRelay
from tests.harness.raft.observers import observed, run
from tests.harness.raft.voters import A_HEARTBEAT_LATER, SMALL_SNAPSHOTS, with_and_without, write

# An observer gets a chunk per heartbeat.
THIN = replace(SMALL_SNAPSHOTS, observers_bytes_per_s_max=500, snapshot_resume_s=60.0)
VALUES = [f"{number:0100}" for number in range(60)]


@pytest.fixture
def cluster(make_cluster):
    """Return a cluster in which the observer O has the first chunks of a snapshot of the leader A."""
    cluster = observed(make_cluster, limits=THIN)
    cluster.isolate("O")
    write(cluster, "A", VALUES)
    cluster.settle()
    cluster.heal("O")
    run(cluster, rounds=10)
    assert 1 < held(cluster).next_sequence < len(VALUES) / 2
    return cluster


def held(cluster):
    return cluster.nodes["O"].snapshots.held()


def write_for(cluster, leader, rounds):
    """Write in each of these heartbeats, and return the IDs of the snapshots that O had a part of meanwhile."""
    begun = set()
    for number in range(rounds):
        write(cluster, leader, [f"{leader}{number}"])
        cluster.pump(rounds=1, step=A_HEARTBEAT_LATER)
        if held(cluster):
            begun.add(held(cluster).snapshot_id)
    return begun


def catch_up(cluster, leader):
    """Run until O has all values. Return the IDs of the snapshots that it had a part of meanwhile."""
    begun = write_for(cluster, leader, rounds=10)
    for _ in range(1000):
        cluster.pump(rounds=1, step=A_HEARTBEAT_LATER)
        if held(cluster):
            begun.add(held(cluster).snapshot_id)
        elif cluster.values("O") == cluster.values(leader):
            return begun
    raise AssertionError("the observer has not caught up")


@with_and_without((SnapshotRelay, "covers", lambda *_: False))
def test_a_snapshot_continues_through_several_leader_changes(cluster, rule):
    begun = {held(cluster).snapshot_id}
    for leader in "BCAB":
        cluster.elect(leader)
        begun |= write_for(cluster, leader, rounds=8)
    assert held(cluster)
    begun |= catch_up(cluster, "B")
    assert (len(begun) == 1) is rule
    assert cluster.nodes["O"].snapshots.installed == 1


@with_and_without((SnapshotRelay, "kept_from", lambda _: None))
def test_followers_keep_the_log_that_follows_the_snapshot(cluster, rule):
    begun = write_for(cluster, "A", rounds=20)
    cluster.elect("B")
    begun |= catch_up(cluster, "B")
    assert (len(begun) == 1) is rule


def test_followers_compact_their_log_once_the_observer_has_caught_up(cluster):
    catch_up(cluster, "A")
    write_for(cluster, "A", rounds=20)
    assert max(len(cluster.log(voter)) for voter in "ABC") < 10


def test_followers_compact_their_log_if_the_request_to_keep_it_is_not_renewed(cluster):
    cluster.crash("O")
    cluster.crash("A")
    cluster.elect("B", voters="C", after=THIN.snapshot_resume_s + 1)
    write(cluster, "B", VALUES)
    cluster.settle()
    assert max(len(cluster.log(voter)) for voter in "BC") < 10


def test_a_snapshot_waits_for_a_former_leader_that_is_briefly_unreachable(cluster):
    first = held(cluster)
    cluster.isolate("A")
    cluster.elect("B", voters="C")
    write_for(cluster, "B", rounds=30)
    cluster.heal("A")
    assert catch_up(cluster, "B") == {first.snapshot_id}


@pytest.mark.parametrize(("returns", "cause"), [(True, "no voter has its file"), (False, "A did not send the rest")])
def test_a_snapshot_starts_again_if_its_maker_has_ended(cluster, monkeypatch, caplog, returns, cause):
    monkeypatch.setattr(snapshot_relay, "_WAIT_MAX_S", 3.0)
    cluster.crash("A")
    cluster.elect("B", voters="C")
    if returns:
        cluster.start_and_connect("A")
    assert len(catch_up(cluster, "B")) == 2
    assert cause in caplog.text


def test_a_snapshot_resumes_when_every_chunk_that_was_sent_has_arrived(cluster):
    run(cluster, rounds=1)
    cluster.deliver("A", "O")
    first = held(cluster)
    cluster.isolate("O")
    cluster.heal("O")
    for _ in range(10):
        run(cluster, rounds=1)
        assert held(cluster).next_sequence >= first.next_sequence


def test_the_status_reports_a_long_snapshot_and_its_restarts(cluster):
    receiving = cluster.nodes["O"].snapshots.receiving
    assert not receiving
    cluster.isolate("O")
    run(cluster, rounds=round(11 / A_HEARTBEAT_LATER))
    assert "has been receiving a snapshot for 1" in receiving.text
    cluster.nodes["A"].snapshots.spool.drop()
    cluster.heal("O")
    run(cluster, rounds=10)
    assert "Restarts of the transfer: 1" in receiving.text
    catch_up(cluster, "A")
    assert not receiving
