"""A voter that lost its disk: its old acknowledgements and votes never count, neither with a leader that remembers them
nor during an election. An intact voter is never treated as one that lost its disk.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from raftreg.config import Limits
from raftreg.raft.engine import Core
from raftreg.raft.messages import CaughtUp
from raftreg.raft.positions import Hello, Positions, has_forgotten
from raftreg.raft.recovery import VoterRecovery
from raftreg.storage.identity import initialise
from raftreg.storage.records import Position
from raftreg.storage.store import Store
from tests.harness.raft.snapshots import lost
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    LONG_AFTER,
    SMALL_SNAPSHOTS,
    Cluster,
    MakeCluster,
    led,
    stand,
    with_and_without,
    write,
)

LONG_LOG = Limits(snapshot_chunk_bytes=64, log_keep_entries=1000)


def lose_entries(cluster: Cluster, source: str, target: str, *, above: int) -> None:
    """Of the frames in flight, those whose entries begin above an index are lost."""
    queue = cluster.queues[(source, target)]
    flying = list(zip(cluster.in_flight(source, target), list(queue), strict=True))
    queue.clear()
    queue.extend(frame for message, frame in flying if not message.get("entries") or message["entries"][0][1] <= above)


def replace_disk(cluster: Cluster, name: str) -> None:
    """The process dies with its disk and starts on an empty one, as after `raftreg rejoin`."""
    cluster.crash(name)
    cluster.wipe(name)
    cluster.start(name)


@with_and_without((Core, "forget_match", lambda *_: None))
def test_acknowledgements_of_a_replaced_disk_commit_nothing(
    make_cluster: MakeCluster, rule: bool, small_batches: None
) -> None:
    """B acknowledged four entries that only the leader has as well. Its disk is replaced; it recovers up to what is
    committed, without them. When C gets them, two of five hold them, and the leader must not count a third."""
    cluster = led(make_cluster, "ABCDE", limits=LONG_LOG)
    cluster.cut |= {("A", peer) for peer in "CDE"}
    acknowledged = write(cluster, "A", [f"value{number}" for number in range(4)])
    for _ in range(3):
        cluster.tick("A", after=A_HEARTBEAT_LATER)
        cluster.exchange("A", "B")
    leader = cluster.nodes["A"]
    assert leader.match_index("B") == leader.journal.last_index == leader.commit_index + 4
    replace_disk(cluster, "B")
    cluster.heal("B")
    cluster.cut -= {("A", peer) for peer in "CDE"}
    recover_without_the_tail(cluster, leader.commit_index)
    for peer in "BDE":
        cluster.disconnect("A", peer)
    cluster.pump("AC", rounds=6, step=A_HEARTBEAT_LATER)
    assert cluster.log("C") == cluster.log("A")
    for name in "AC":
        cluster.crash(name)
    cluster.connect_all()
    cluster.elect("B", voters="DE", after=LONG_AFTER)
    cluster.settle()
    assert (lost(acknowledged, cluster.values("B")) == []) is rule
    assert (acknowledged == []) is rule


def recover_without_the_tail(cluster: Cluster, committed: int) -> None:
    """A's heartbeats reach all voters, its entries above `committed` reach none, until B votes again."""
    for _ in range(60):
        cluster.tick("A", after=A_HEARTBEAT_LATER)
        for peer in "BCDE":
            lose_entries(cluster, "A", peer, above=committed)
            cluster.exchange("A", peer)
        if not cluster.nodes["B"].recovering:
            break
    assert cluster.nodes["B"].role == "follower"
    assert committed <= cluster.log("B")[-1][0] < cluster.log("A")[-1][0]


def a_vote_under_way(cluster: Cluster) -> list[bytes]:
    """D stands in term 2 with B's vote; its request to C is still on its way when B's disk is replaced. The frames."""
    cluster.elect("A")
    cluster.settle()
    stand(cluster, "D")
    cluster.exchange("D", "B")
    held = list(cluster.queues[("D", "C")])
    assert [message["type"] for message in cluster.in_flight("D", "C")] == ["request_vote"]
    for peer in "ACE":
        cluster.cut |= {("D", peer), (peer, "D")}
        cluster.lose("D", peer)
    replace_disk(cluster, "B")
    for peer in "ACE":
        cluster.connect("B", peer)
    return held


def goals_by_a_majority(recovery: VoterRecovery, _echoed: object) -> None:
    """What a leader that does not wait for every voter would do."""
    for peer, goal in recovery._goals.items():
        caught_up = CaughtUp(type="caught_up", term=recovery._status.term, index=goal.index)
        recovery._mailbox.send_after_commit(peer, caught_up)
    recovery._goals.clear()


@with_and_without((VoterRecovery, "send_goals", goals_by_a_majority))
def test_no_vote_under_way_elects_a_second_leader_beside_a_voter_that_forgot_it(
    make_cluster: MakeCluster, rule: bool
) -> None:
    """Before D has confirmed the leader, B must not vote again: it would elect E in the very term in which it elects
    D."""
    cluster = make_cluster("ABCDE", limits=LONG_LOG)
    held = a_vote_under_way(cluster)
    for _ in range(60):
        cluster.pump("ABCE", rounds=1, step=A_HEARTBEAT_LATER)
        if not cluster.nodes["B"].recovering:
            break
    assert cluster.nodes["B"].recovering is rule
    cluster.queues.clear()
    stand(cluster, "E")
    for peer in "AB":
        cluster.exchange("E", peer)
    cluster.queues[("D", "C")].extend(held)
    cluster.cut.discard(("C", "D"))
    cluster.exchange("D", "C")
    leaders = [name for name, node in cluster.nodes.items() if node.is_leader and node.term == 2]
    assert (len(leaders) < 2) is rule


@pytest.mark.slow
@with_and_without((VoterRecovery, "forget_goal", lambda *_: None))
def test_the_end_of_a_recovery_is_never_that_of_an_earlier_one(make_cluster: MakeCluster, rule: bool) -> None:
    """A leads all the time. C loses its disk twice, and B confirms a goal of the first time during the second."""
    cluster = led(make_cluster, "ABCDE", limits=replace(SMALL_SNAPSHOTS, append_window_bytes=8, log_keep_entries=1000))
    leader = cluster.nodes["A"]

    def exchange(names: str, pause_s: float = A_HEARTBEAT_LATER / 4) -> None:
        cluster.tick("A")
        for name in names:
            cluster.exchange("A", name)
        cluster.clock.now += pause_s

    replace_disk(cluster, "C")
    cluster.heal("C")
    until(
        lambda: any(message["type"] == "caught_up" for message in cluster.in_flight("A", "C")),
        lambda: exchange("CBDE"),
    )
    until(lambda: bool(leader.recovery._goals), lambda: exchange("BDE"))
    cluster.crash("B")
    cluster.settle()
    assert not cluster.nodes["C"].recovering
    cluster.isolate("E")
    values = [f"value{number:03}" for number in range(100)]
    acknowledged = write(cluster, "A", values)
    cluster.settle("ACD", times=12)
    assert acknowledged == values
    for name in "AD":
        cluster.connect(name, "E")
    replace_disk(cluster, "C")
    cluster.heal("C")
    cluster.start_and_connect("B")
    until(lambda: not cluster.nodes["C"].recovering, lambda: exchange("BCDE", 0.05), 1000)
    assert (set(values) <= set(cluster.values("C"))) is rule


def test_a_recovering_voter_votes_again_when_the_candidate_that_was_out_is_back(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ABCDE", limits=LONG_LOG)
    a_vote_under_way(cluster)
    cluster.pump("ABCE", rounds=60, step=A_HEARTBEAT_LATER)
    assert cluster.nodes["B"].role == "recovering"
    cluster.connect_all()
    cluster.pump(rounds=60, step=A_HEARTBEAT_LATER)
    assert {node.role for node in cluster.nodes.values()} == {"leader", "follower"}


@with_and_without((Positions, "merge", lambda *_: None))
def test_a_former_leader_whose_disk_is_rolled_back_is_noticed(cluster: Cluster, rule: bool) -> None:
    """A leader does not acknowledge its own entries, so it sends its position to the others. C remembers; A comes back
    with the disk of some minutes ago, and C must not be elected with its vote while B, who has the rest, is away."""
    acknowledged = write(cluster, "A", ["before"])
    cluster.pump(rounds=20, step=A_HEARTBEAT_LATER)
    shutil.copytree(cluster.directory / "A", cluster.directory / "copy", ignore=shutil.ignore_patterns("lock.mdb"))
    for number in range(5):
        cluster.propose("A", f"after{number}", acknowledged)
    cluster.pump(rounds=30, step=A_HEARTBEAT_LATER)
    cluster.isolate("C")
    cluster.propose("A", "last", acknowledged)
    cluster.pump("AB", rounds=10, step=A_HEARTBEAT_LATER)
    assert acknowledged[-1] == "last"
    for name in "AB":
        cluster.crash(name)
    shutil.rmtree(cluster.directory / "A")
    (cluster.directory / "copy").rename(cluster.directory / "A")
    cluster.start("A")
    cluster.connect("A", "C")
    stand(cluster, "C")
    cluster.pump(rounds=3)
    assert cluster.nodes["A"].recovering is rule
    assert cluster.nodes["C"].is_leader is not rule


def test_a_voter_whose_tail_is_replaced_batch_by_batch_is_not_taken_for_rolled_back(
    make_cluster: MakeCluster, small_batches: None
) -> None:
    """B led in term 2 and wrote entries that no voter acknowledged; C leads in term 3 and replaces it a batch at a
    time. The link flaps in between, when B's log is shorter and of an older term than C has seen it."""
    cluster = make_cluster("ABC", limits=LONG_LOG)
    cluster.elect("C")
    cluster.settle()
    cluster.isolate("B")
    write(cluster, "C", [f"C{number}" for number in range(8)])  # these reach no other voter
    cluster.tick("C")
    cluster.isolate("C")
    cluster.connect("A", "B")
    cluster.clock.now += LONG_AFTER
    stand(cluster, "B")
    cluster.exchange("B", "A")
    assert cluster.nodes["B"].is_leader
    write(cluster, "B", [f"B{number}" for number in range(9)])
    cluster.tick("B")
    cluster.isolate("B")
    cluster.crash("C")
    cluster.start("C")
    cluster.connect("B", "C")  # C sees B's tail of term 2
    cluster.isolate("B")
    cluster.connect("A", "C")
    cluster.clock.now += LONG_AFTER
    for _ in range(3):
        if not cluster.nodes["C"].is_leader:
            stand(cluster, "C")
            cluster.pump("AC", rounds=3)
    assert cluster.nodes["C"].is_leader
    cluster.crash("A")
    cluster.connect("B", "C")
    seen = cluster.log("B")[-1]
    until(lambda: cluster.log("B")[-1][1] == 1, lambda: replicate_one_frame(cluster, "C", "B"))
    assert cluster.log("B")[-1] < seen
    cluster.disconnect("B", "C")
    cluster.connect("B", "C")
    assert not cluster.nodes["B"].recovering
    acknowledged = write(cluster, "C", ["after"])
    cluster.pump("BC", rounds=60, step=A_HEARTBEAT_LATER)
    assert acknowledged == ["after"]


def replicate_one_frame(cluster: Cluster, leader: str, follower: str) -> None:
    cluster.tick(leader, after=A_HEARTBEAT_LATER)
    cluster.deliver(leader, follower, 1)
    cluster.deliver(follower, leader)


def until(condition: Callable[[], bool], step: Callable[[], None], steps_max: int = 100) -> None:
    for _ in range(steps_max):
        if condition():
            return
        step()
    raise AssertionError("it did not come to that")


# -- what is remembered of one voter ------------------------------------------------------------------------------


@pytest.fixture
def positions(tmp_path: Path) -> Positions:
    """C's memory of B: acknowledged index 40 to the leader of term 7 with the store `old`."""
    initialise(tmp_path, cluster_id="test", peer="C", peers="ABC")
    store = Store(tmp_path, map_size_bytes=1 << 24)
    made = Positions(store)
    assert made.greet("B", Hello("old", term=6, last_index=12))
    made.acknowledged("B", 7, 40)
    return made


@pytest.mark.parametrize(
    "hello",
    [
        Hello("old", term=7, last_index=40),
        Hello("old", term=8, last_index=3),  # the leader of term 8 is cutting its tail
        Hello("other", term=7, last_index=1, recovering=True),
        Hello("new", term=7, last_index=40, recovered=(7, 40)),
        Hello("new", term=9, last_index=55, recovered=(8, 41)),
    ],
    ids=["as-remembered", "older-tail-in-a-newer-term", "recovering", "recovered-up-to-there", "recovered-beyond"],
)
def test_a_voter_that_kept_its_promises_or_made_up_for_them_is_accepted(positions: Positions, hello: Hello) -> None:
    assert positions.greet("B", hello)


@pytest.mark.parametrize(
    "hello",
    [
        Hello("old", term=7, last_index=39),
        Hello("old", term=6, last_index=90),
        Hello("new", term=7, last_index=90),
        Hello("new", term=9, last_index=90, recovered=(6, 99)),
        Hello("new", term=6, last_index=90, recovered=(7, 40)),
    ],
    ids=["shorter", "older-term", "another-disk", "recovered-before-that", "recovered-and-rolled-back"],
)
def test_a_voter_that_has_forgotten_something_must_recover(positions: Positions, hello: Hello) -> None:
    assert not positions.greet("B", hello)
    assert has_forgotten(positions.shared()["B"], hello)
    assert positions.greet("B", Hello(hello.store_id, hello.term, hello.last_index, recovering=True))


def test_a_hello_that_was_overtaken_by_news_of_the_voter_is_no_sign_of_forgetting(positions: Positions) -> None:
    """B says hello, acknowledges more to the leader A, and this position reaches C through A before the hello does."""
    overtaken = Hello("old", term=7, last_index=40)
    positions.merge({"B": Position(7, 41, "old")})
    assert not positions.greet("B", overtaken)
    now_on_disk = Hello("old", term=7, last_index=41)
    assert not has_forgotten(positions.shared()["B"], now_on_disk)
    assert positions.greet("B", now_on_disk)


def test_remembered_positions_survive_a_restart(positions: Positions) -> None:
    store = positions._store
    positions.flush()
    store.commit()
    assert not Positions(store).greet("B", Hello("old", term=7, last_index=39))


def test_a_recovered_voter_is_accepted_by_one_that_was_away_meanwhile(cluster: Cluster) -> None:
    """B's new disk recovers while its link to C is down (C still follows A): C has never seen that store."""
    cluster.propose("A", "value", [])
    cluster.settle()
    replace_disk(cluster, "B")
    cluster.connect("A", "B")
    cluster.pump(rounds=60, step=A_HEARTBEAT_LATER)
    assert cluster.nodes["B"].role == "follower"
    cluster.connect("B", "C")
    assert not cluster.nodes["B"].recovering
    cluster.crash("A")
    cluster.elect("C", voters="B", after=LONG_AFTER)


def test_a_voter_that_crashes_after_recovery_began_is_still_recovering(cluster: Cluster) -> None:
    """B's empty disk is passed off as intact; C notices, and forgets what B had promised once B says it recovers."""
    cluster.crash("B")
    cluster.wipe("B", recovering=False)
    cluster.start("B")
    cluster.connect("B", "C")
    assert cluster.nodes["B"].recovering
    cluster.tick("C")
    cluster.crash("B")
    cluster.start("B")
    cluster.connect("B", "C")
    assert cluster.nodes["B"].recovering
