"""A tick costs one record in the write-ahead file, and LMDB follows at checkpoints that are bounded."""

import os
from contextlib import closing

import pytest

from raftreg.raft import commits
from raftreg.raft.commits import CHECKPOINT_PERIOD_S, REPAIR_SHOWN_S
from raftreg.raft.node import RaftNode
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import WRITE_AHEAD
from raftreg.storage.store import Store
from raftreg.storage.write_ahead import FILE_BYTES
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


def flip_bit(file, at):
    content = bytearray(file.read_bytes())
    content[at] ^= 1
    file.write_bytes(content)


def rename_over(file, content):
    file.with_name("copy").write_bytes(content)
    file.with_name("copy").replace(file)


HARMS = {
    "deleted": lambda file, _older: file.unlink(),
    "emptied": lambda file, _older: os.truncate(file, 0),
    "cut": lambda file, _older: os.truncate(file, FILE_BYTES - 1),
    "extended": lambda file, _older: os.truncate(file, FILE_BYTES + 1),
    "zeroed": lambda file, _older: file.write_bytes(bytes(FILE_BYTES)),
    "first bit": lambda file, _older: flip_bit(file, 0),
    "last bit": lambda file, _older: flip_bit(file, -1),
    "older content": lambda file, older: file.write_bytes(older),
    "older file": rename_over,
}


@pytest.mark.parametrize("harm", HARMS)
def test_running_voters_repair_any_harm_to_their_files_and_survive_the_next_crash(cluster, harm):
    files = [cluster.directory / name / "store" / WRITE_AHEAD for name in "ABC"]
    older = [file.read_bytes() for file in files]
    write_each(cluster, ["before"])
    for file, content in zip(files, older, strict=True):
        HARMS[harm](file, content)
    cluster.settle()
    for node in cluster.nodes.values():
        assert WRITE_AHEAD in node.commits.problem.text
        assert node.store.find_write_ahead_harm() is None
    write_each(cluster, ["after"])
    logs = {name: cluster.log(name)[-2:] for name in "ABC"}
    for name in "ABC":
        cluster.crash(name)
    assert [cluster.start(name).recovering for name in "ABC"] == [False] * 3
    assert {name: cluster.log(name)[-2:] for name in "ABC"} == logs


def test_a_repair_is_shown_for_a_while(cluster):
    (cluster.directory / "B" / "store" / WRITE_AHEAD).unlink()
    cluster.settle()
    assert [name for name in "ABC" if cluster.nodes[name].commits.problem] == ["B"]
    cluster.clock.now += REPAIR_SHOWN_S + 1
    assert not cluster.nodes["B"].commits.problem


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
