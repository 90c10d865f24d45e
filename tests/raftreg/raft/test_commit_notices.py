"""A commit index gets a message of its own, unless the next entry is about to carry it."""

import pytest

from tests.harness.raft.voters import led, request_read_index


def commit(cluster, value):
    """Returns whether the leader announces the commit at once."""
    acknowledged = []
    cluster.propose("A", value, acknowledged)
    cluster.tick("A")
    cluster.exchange("A", "B")
    assert acknowledged == [value]
    cluster.tick("A")
    cluster.exchange("A", "B")
    return value in cluster.values("B")


def test_writes_in_a_row_carry_the_commit_index_and_the_last_one_is_announced_soon(make_cluster):
    cluster = led(make_cluster)
    assert [commit(cluster, value) for value in "wxyz"] == [True, False, False, False]
    assert cluster.values("B") == [*"wxy"]
    assert 0 < cluster.nodes["A"].due_in_s() < 0.003
    cluster.tick("A", after=0.003)
    cluster.deliver("A", "B")
    assert cluster.values("B") == [*"wxyz"]
    assert cluster.nodes["A"].due_in_s() is None


@pytest.mark.parametrize(("pause_s", "size"), [(0.003, 1), (0, 2000)])
def test_writes_after_a_pause_and_large_ones_are_announced_at_once(make_cluster, pause_s, size):
    cluster = led(make_cluster)
    for value in "xyz":
        cluster.clock.now += pause_s
        assert commit(cluster, value * size)


def test_a_read_at_a_follower_does_not_wait_for_the_announcement(make_cluster):
    cluster = led(make_cluster)
    assert [commit(cluster, value) for value in "xy"] == [True, False]
    indexes = request_read_index(cluster, "B")
    cluster.pump(step=0)
    assert indexes == [cluster.nodes["B"].applied]
    assert cluster.values("B") == [*"xy"]


def test_a_follower_acknowledges_an_entry_before_it_applies_the_previous_one(make_cluster):
    cluster, applied_at_commit = led(make_cluster), []
    commit(cluster, "x"), commit(cluster, "y")
    cluster.nodes["B"].on_commit(lambda _seconds: applied_at_commit.append(cluster.values("B")))
    commit(cluster, "z")
    assert (applied_at_commit, cluster.values("B")) == ([["x"]], ["x", "y"])
