"""The schedules under which pysyncobj alone loses or falsely acknowledges writes, against our journal, transport rules
and snapshots. Each runs twice: with the rule, where nothing is lost, and with exactly that rule switched off, where the
fault must show. A schedule that no longer shows the fault would prove nothing.
"""

from __future__ import annotations

import pytest

from raftreg.raft.elections import Elections
from raftreg.raft.journal import Journal
from raftreg.raft.node import RaftNode
from raftreg.raft.snapshots import Snapshots
from raftreg.raft.transport import RaftTransport
from raftreg.storage.store import Store
from tests.harness.raft.snapshots import diverged_then_behind_a_snapshot, lost, served_by_b
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    LONG_AFTER,
    WHOLE_SNAPSHOTS,
    Cluster,
    MakeCluster,
    led,
    stand,
    with_and_without,
    write,
)


def forget_the_hidden_tail(journal: Journal) -> None:
    """What pysyncobj's own journal does: a truncated tail is gone."""
    journal._forget(journal._stash)
    journal._stash = []


@pytest.fixture
def repeated_resets(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader sends its data again for every reset. Safety must not depend on that."""
    monkeypatch.setattr(RaftTransport, "is_repeated_reset", lambda *_: False)


@with_and_without((Journal, "end_message", forget_the_hidden_tail))
@pytest.mark.usefixtures("small_batches", "repeated_resets")
def test_a_resend_that_is_cut_off_half_way_takes_back_nothing_acknowledged(cluster: Cluster, rule: bool) -> None:
    """Two heartbeats in flight make two resets, so the same entries are sent twice; the leader dies in the second."""
    cluster.isolate("C")
    acknowledged = write(cluster, "A", [f"value{number}" for number in range(4)])
    cluster.tick("A")
    cluster.lose("A", "B")
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    resets = cluster.in_flight("B", "A")
    assert [message["reset"] for message in resets] == [True, True]
    cluster.deliver("B", "A", 1)
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    cluster.deliver("B", "A", 1)
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("B", "A")
    assert acknowledged == [f"value{number}" for number in range(4)]
    first_half = cluster.deliver("A", "B", 1)
    assert 0 < len(first_half[0]["entries"]) < 4
    cluster.crash("A")
    cluster.heal("C")
    cluster.elect("B", voters="C", after=LONG_AFTER)
    cluster.settle()
    assert (lost(acknowledged, cluster.values("B")) == []) is rule


@with_and_without((Journal, "_hide", lambda *_: None))
def test_a_message_without_entries_commits_nothing_of_a_tail_that_it_truncates(cluster: Cluster, rule: bool) -> None:
    """A was isolated with entries that nobody else has. The new leader's first message has no room for its entries."""
    last = cluster.nodes["A"].core.entry(cluster.nodes["A"].core.last_index())
    assert last is not None
    cluster.isolate("A")
    for number in range(4):
        cluster.propose("A", f"divergent{number}", [])
    cluster.tick("A")
    cluster.elect("B", voters="C", after=LONG_AFTER)
    acknowledged = write(cluster, "B", [f"value{number}" for number in range(4)])
    cluster.pump("BC", rounds=4, step=A_HEARTBEAT_LATER)
    assert len(acknowledged) == 4
    cluster.nodes["A"].receive("B", {
        "type": "append_entries", "term": cluster.nodes["B"].term, "commit_index": cluster.nodes["B"].applied,
        "entries": [], "prevLogIdx": last.log_index, "prevLogTerm": last.term,
    })  # fmt: skip
    cluster.tick("A")
    assert (cluster.values("A") == []) is rule


@with_and_without()
def test_a_vote_is_remembered_after_a_restart(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, rule: bool
) -> None:
    """B votes for A, restarts, and is asked by C for its vote in the same term."""
    if not rule:
        monkeypatch.setattr(Store, "put_hard_state", lambda *_: None)
        monkeypatch.setattr(Store, "check_log", lambda *_: None)  # it would refuse a log of a later term
    cluster = make_cluster("ABC")
    cluster.isolate("C")
    stand(cluster, "A")
    cluster.exchange("A", "B")
    assert cluster.nodes["A"].is_leader
    cluster.crash("B")
    cluster.start("B")
    cluster.connect("B", "C")
    stand(cluster, "C")
    cluster.exchange("C", "B")
    assert cluster.nodes["A"].term == cluster.nodes["C"].term
    assert cluster.nodes["C"].is_leader is not rule


@with_and_without((Elections, "send_term", lambda *_: None))
def test_a_voter_in_a_higher_term_is_heard_and_follows_again(cluster: Cluster, rule: bool) -> None:
    """C stood for election while no frame passed. It ignores the leader's lower term, and no voter votes for it."""
    silent = {(a, b) for a in "ABC" for b in "ABC" if a != b and "C" in (a, b)}
    cluster.cut |= silent
    for _ in range(3):
        stand(cluster, "C")
    cluster.cut -= silent
    assert cluster.nodes["C"].term > cluster.nodes["A"].term
    cluster.pump(rounds=60, step=A_HEARTBEAT_LATER)
    (leader,) = [name for name, node in cluster.nodes.items() if node.is_leader]
    acknowledged = write(cluster, leader, ["after"])
    cluster.pump(rounds=20, step=A_HEARTBEAT_LATER)
    assert acknowledged == ["after"]
    assert (cluster.values("C") == ["after"]) is rule


@with_and_without((RaftTransport, "accepts_acknowledgement", lambda _self, _message: True))
def test_an_acknowledgement_of_an_older_term_commits_nothing(make_cluster: MakeCluster, rule: bool) -> None:
    """B's acknowledgements of term 1 reach A when it leads again in term 3, with other entries at those indexes."""
    cluster = led(make_cluster, "ABCDE")
    write(cluster, "A", [f"old{number}" for number in range(4)])
    cluster.tick("A")
    for peer in "CDE":
        cluster.lose("A", peer)
    cluster.deliver("A", "B")
    delayed = list(cluster.queues.pop(("B", "A")))
    assert delayed
    cluster.elect("C", voters="DE", after=LONG_AFTER)
    cluster.pump("CA", rounds=4, step=A_HEARTBEAT_LATER)
    cluster.clock.now += LONG_AFTER
    for peer in "BE":
        cluster.cut.add(("A", peer))
    cluster.queues.clear()
    cluster.elect("A", voters="CD")
    cluster.queues[("B", "A")].extend(delayed)
    cluster.cut.add(("A", "D"))
    acknowledged = write(cluster, "A", [f"new{number}" for number in range(3)])
    cluster.tick("A")
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.exchange("A", "C")
    cluster.deliver("B", "A")
    cluster.tick("A")
    cluster.crash("A")
    cluster.crash("C")
    cluster.queues.clear()
    cluster.cut.clear()
    cluster.connect_all()
    cluster.elect("D", after=LONG_AFTER)
    cluster.settle()
    assert (lost(acknowledged, cluster.values("D")) == []) is rule


def test_a_kill_at_any_moment_of_log_compaction_forgets_no_acknowledged_entry(make_cluster: MakeCluster) -> None:
    """State, trimmed log and applied index are one transaction: before its commit neither exists, after it both do."""
    cluster = make_cluster("A")
    cluster.settle()
    acknowledged: list[str] = []
    for round_ in range(12):
        for number in range(5):
            cluster.propose("A", f"value{round_}.{number}", acknowledged)
        for _turn in range(round_ % 4 + 1):
            cluster.tick("A")
        assert cluster.log("A")[0][0] <= cluster.nodes["A"].applied - 1
        cluster.crash("A")
        cluster.start("A")
        cluster.settle()
        assert lost(acknowledged, cluster.values("A")) == []
        assert len(cluster.log("A")) <= 10
    assert len(acknowledged) >= 20


@with_and_without()
def test_a_snapshot_that_cannot_be_installed_is_never_acknowledged(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, rule: bool
) -> None:
    """pysyncobj swallows the error and acknowledges A's divergent tail as if it were B's log; we end the process."""
    cluster = make_cluster("ABC")
    diverged_then_behind_a_snapshot(cluster, tail=100)

    def disk_fails(_store: object) -> None:
        raise OSError("no space left on device")

    monkeypatch.setattr(type(cluster.nodes["A"].store), "flip_generation", disk_fails)
    if not rule:
        monkeypatch.setattr(Snapshots, "_guarded", lambda _self, step: step())
        monkeypatch.setattr(RaftTransport, "claims_too_much", lambda *_: False)  # a second rule against the same
    acknowledged = served_by_b(cluster)
    if rule:
        assert "installing a snapshot failed" in cluster.dead["A"]
        assert acknowledged == []
    else:
        assert acknowledged != [], "an entry with a single copy was acknowledged"


def test_a_snapshot_with_a_hole_is_refused_and_sent_again(make_cluster: MakeCluster) -> None:
    """One chunk is lost in a flap that neither side noticed."""
    cluster = make_cluster("ABC")
    diverged_then_behind_a_snapshot(cluster, tail=3)
    cluster.heal("A")
    lost_chunks = 0
    for _round in range(40):
        cluster.tick("B", after=A_HEARTBEAT_LATER)
        cluster.deliver("A", "B")
        chunks = [i for i, m in enumerate(cluster.in_flight("B", "A")) if m.get("serialized")]
        if len(chunks) > 2 and not lost_chunks:
            del cluster.queues[("B", "A")][chunks[1]]
            lost_chunks += 1
        cluster.deliver("B", "A")
        cluster.exchange("B", "C")
        assert cluster.nodes["A"].snapshots.installed == 0 or lost_chunks
    assert lost_chunks == 1
    assert cluster.nodes["A"].snapshots.installed == 1
    assert cluster.values("A") == cluster.values("B") == cluster.values("C")


def test_a_long_snapshot_does_not_make_the_leader_step_down(make_cluster: MakeCluster) -> None:
    """Chunks are answered one by one; without that the leader hears nothing until the last."""
    cluster = make_cluster("ABC")
    diverged_then_behind_a_snapshot(cluster, tail=3)
    cluster.heal("A")
    chunks = answers = 0
    while cluster.nodes["A"].snapshots.installed == 0:
        cluster.tick("B", after=A_HEARTBEAT_LATER)
        cluster.deliver("A", "B")
        while cluster.queues[("B", "A")]:
            chunk = cluster.deliver("B", "A", 1)[0].get("serialized") is not None
            chunks += chunk
            answers += chunk and any(m["type"] == "next_node_idx" for m in cluster.in_flight("A", "B"))
            cluster.deliver("A", "B")
        assert chunks < 1000
    assert answers == chunks > 3


@with_and_without((RaftTransport, "without_unchecked_commit", lambda _self, message: message))
def test_a_snapshot_chunk_commits_nothing_of_a_divergent_tail(make_cluster: MakeCluster, rule: bool) -> None:
    """A led, was cut off with clients waiting, and comes back as a follower that needs a snapshot."""
    cluster = make_cluster("ABC")
    waiting = diverged_then_behind_a_snapshot(cluster, tail=3)
    cluster.heal("A")
    for _round in range(12):
        for source, target in (("A", "B"), ("C", "B"), ("B", "C")):
            cluster.deliver(source, target)
        cluster.tick("B", after=A_HEARTBEAT_LATER)
        cluster.deliver("B", "A", 1)
        if waiting:
            break
    assert (waiting == []) is rule
    if rule:
        cluster.settle(times=2)
        assert cluster.values("A") == cluster.values("B")


@with_and_without((Journal, "end_message", forget_the_hidden_tail), (Snapshots, "_is_newer", lambda *_: True))
@pytest.mark.usefixtures("repeated_resets")
def test_a_second_copy_of_a_snapshot_deletes_no_later_entry(make_cluster: MakeCluster, rule: bool) -> None:
    """Two resets in flight make the same snapshot leave twice; in between B has acknowledged newer entries."""
    cluster = led(make_cluster, limits=WHOLE_SNAPSHOTS)
    cluster.isolate("C")
    cluster.isolate("B")
    cluster.connect("A", "C")
    write(cluster, "A", [f"x{number}" for number in range(30)])
    cluster.pump("AC", rounds=6, step=A_HEARTBEAT_LATER)
    cluster.isolate("C")
    cluster.connect("A", "B")
    cluster.prepare_snapshot("A")
    leader = cluster.nodes["A"].core
    for node in leader.otherNodes:  # the entries of a link that broke: sent, as far as the leader knows
        leader.set_next_index(node, leader.last_index() + 1)
    for _ in range(2):
        cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    assert len(cluster.in_flight("B", "A")) == 2
    cluster.deliver("B", "A", 1)
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    assert cluster.nodes["B"].snapshots.installed == 1
    acknowledged = write(cluster, "A", [f"new{number}" for number in range(3)])
    cluster.tick("A")
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    end_of_log = cluster.log("B")[-1]
    cluster.deliver("B", "A", 1)
    for _round in range(6):
        cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("B", "A")
    while cluster.in_flight("A", "B")[0].get("serialized"):
        cluster.deliver("A", "B", 1)
    assert acknowledged == ["new0", "new1", "new2"]
    assert (cluster.log("B")[-1] == end_of_log) is rule
    cluster.crash("A")
    cluster.heal("C")
    cluster.elect("B", voters="BC", after=LONG_AFTER)
    cluster.settle()
    assert (lost(acknowledged, cluster.values("B")) == []) is rule


def test_the_engine_is_the_one_that_was_audited(make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another source of pysyncobj is refused at start, with the version to install."""
    monkeypatch.setattr("raftreg.raft.engine._ENGINE_SHA256", "0" * 64)
    with pytest.raises(RuntimeError, match=r"pysyncobj==0\.3\.17"):
        make_cluster("A")


def test_voters_elect_a_leader_by_themselves_and_another_one_when_it_dies(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ABC")
    leaders = []
    for _ in range(2):
        cluster.pump(rounds=60, step=A_HEARTBEAT_LATER)
        (leader,) = [name for name, node in cluster.nodes.items() if node.is_leader]
        leaders.append(leader)
        cluster.crash(leader)
    assert leaders[0] != leaders[1]


def test_a_voter_that_was_cut_off_deposes_no_leader_when_it_returns(cluster: Cluster) -> None:
    """Pre-vote: while cut off in silence it stands in no election, so its term does not rise."""
    term = cluster.nodes["A"].term
    for peer in "AB":
        cluster.cut |= {("C", peer), (peer, "C")}
    cluster.pump(rounds=60, step=A_HEARTBEAT_LATER)
    cluster.cut.clear()
    cluster.pump(rounds=20, step=A_HEARTBEAT_LATER)
    assert cluster.nodes["A"].is_leader
    assert {node.term for node in cluster.nodes.values()} == {term}


def test_one_leader_per_term_and_nothing_applied_twice_after_many_elections(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ABC")
    acknowledged: list[str] = []
    leaders: dict[int, str] = {}
    for round_, name in enumerate("ABCABC"):
        cluster.elect(name, after=LONG_AFTER)
        node: RaftNode = cluster.nodes[name]
        assert leaders.setdefault(node.term, name) == name
        cluster.propose(name, f"round{round_}", acknowledged)
        cluster.settle()
    values = cluster.values("A")
    assert values == [f"round{round_}" for round_ in range(6)] == acknowledged
    assert cluster.values("B") == cluster.values("C") == values


def test_a_timeout_that_ends_within_a_tick_does_not_skip_the_pre_vote(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower = cluster.nodes["C"]
    term = follower.term

    def pass_the_deadline() -> None:
        cluster.clock.now = follower.core.election_deadline + 0.001

    with monkeypatch.context() as patch:
        patch.setattr(follower.snapshots, "begin_tick", pass_the_deadline)
        cluster.tick("C")
    cluster.tick("C")
    assert follower.term == term
    assert cluster.in_flight("C", "B")[-1]["type"] == "pre_vote"
