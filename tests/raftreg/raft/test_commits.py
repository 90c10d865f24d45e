"""A tick costs one record in the write-ahead file, and LMDB follows at checkpoints that are bounded."""

from contextlib import closing

import pytest

from raftreg.raft import commits
from raftreg.raft.commits import CHECKPOINT_PERIOD_S
from raftreg.raft.node import RaftNode
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import WRITE_AHEAD
from raftreg.storage.store import Store
from tests.harness.raft.voters import A_HEARTBEAT_LATER, led, stand, takes_a_write, write


def checkpoints(cluster, name):
    return cluster.nodes[name].store.env.info()["last_txnid"]


def write_each(cluster, values):
    for value in values:
        acknowledged = write(cluster, "A", [value])
        cluster.pump(rounds=2)
        assert acknowledged == [value]


@pytest.fixture
def cluster(make_cluster):
    cluster = led(make_cluster)
    cluster.settle()
    return cluster


def test_writes_cause_one_checkpoint_after_its_period_and_an_idle_voter_makes_none(cluster):
    before = {name: checkpoints(cluster, name) for name in "ABC"}
    write_each(cluster, [f"value {number}" for number in range(20)])
    cluster.pump(rounds=5, step=A_HEARTBEAT_LATER)
    assert {name: checkpoints(cluster, name) for name in "ABC"} == before
    cluster.settle(times=3)
    assert {name: checkpoints(cluster, name) - 1 for name in "ABC"} == before
    assert cluster.nodes["A"].commits.is_checkpointed


def test_much_applying_brings_the_checkpoint_forward(cluster):
    before = checkpoints(cluster, "B")
    cluster.nodes["B"].commits.record_apply(cluster.clock.now - 2 * commits._APPLYING_MAX_S)
    assert 2 * commits._APPLYING_MAX_S < CHECKPOINT_PERIOD_S
    cluster.tick("B")
    assert checkpoints(cluster, "B") == before + 1


def test_all_voters_crash_before_a_checkpoint_and_lose_nothing(cluster):
    values = [f"value {number}" for number in range(5)]
    write_each(cluster, values)
    for name in "ABC":
        cluster.crash(name)
    for name in "ABC":
        cluster.start(name)
    assert cluster.values("B") == []
    cluster.tick("B")
    assert cluster.values("B") == values[:-1], "it knew that these were committed"
    cluster.connect_all()
    cluster.elect("B")
    cluster.settle()
    assert cluster.values("C") == values


def test_a_voter_without_its_file_helps_to_elect_nobody_until_it_has_caught_up(cluster):
    cluster.isolate("C")
    write_each(cluster, ["only at A and B"])
    for name in "AB":
        cluster.crash(name)
    (cluster.directory / "B" / "store" / WRITE_AHEAD).unlink()
    cluster.start_and_connect("B")
    stand(cluster, "C")
    cluster.pump(rounds=3)
    assert not cluster.nodes["C"].is_leader
    cluster.start_and_connect("A")
    stand(cluster, "A")  # C has used its vote of this term
    cluster.elect("A")
    cluster.settle(times=3)
    assert not cluster.nodes["B"].recovering
    assert takes_a_write(cluster, "A")
    assert cluster.values("B") == ["only at A and B", "after"]


def test_a_node_whose_tick_has_failed_commits_nothing_when_it_stops(cluster):
    node, before = cluster.nodes["A"], checkpoints(cluster, "A")
    node.on_take_entries(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        node.tick()
    node.save_applied()
    assert checkpoints(cluster, "A") == before


def test_a_running_voter_replaces_a_deleted_file(cluster):
    write_each(cluster, ["before"])
    (cluster.directory / "B" / "store" / WRITE_AHEAD).unlink()
    cluster.settle()
    write_each(cluster, ["after"])
    log = cluster.log("B")
    cluster.crash("B")
    node = cluster.start("B")
    assert (node.recovering, cluster.log("B")[-1]) == (False, log[-1])


@pytest.fixture
def killed_sole_voter(make_cluster):
    cluster = make_cluster("A")
    cluster.settle(times=2)
    write_each(cluster, ["last"])
    cluster.crash("A")
    return cluster


def test_a_sole_voters_last_record_says_that_its_entry_is_committed(killed_sole_voter):
    with closing(Store(killed_sole_voter.directory / "A", map_size_bytes=1 << 26, read_only=True)) as store:
        assert store.commit_index() == store.last_log_entry().log_index


def test_a_sole_voter_refuses_to_start_until_its_file_is_back(killed_sole_voter):
    cluster = killed_sole_voter
    file = cluster.directory / "A" / "store" / WRITE_AHEAD
    aside = file.rename(cluster.directory / "aside")
    with (
        closing(Store(cluster.directory / "A", map_size_bytes=1 << 26, sync=False)) as store,
        pytest.raises(StoreError, match=r"is missing.*put the right file back.*raftreg recover"),
    ):
        cluster.run("A", RaftNode, store, print)
    aside.rename(file)
    cluster.start("A")
    cluster.settle()
    assert cluster.values("A") == ["last"]
