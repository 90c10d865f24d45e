"""Rules of the consensus core, one directed schedule each: reads of a deposed leader, votes, repair of divergent logs,
transfer, snapshots beside writes and restarts, one-way links, bounds of the log.
"""

from __future__ import annotations

from typing import Any

import pytest

from raftreg.config import Limits
from raftreg.state.encoding.tables import View
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    LONG_AFTER,
    TIMING,
    Cluster,
    MakeCluster,
    behind_a_snapshot,
    led,
    request_read_index,
    stand,
    takes_a_write,
    write,
)

LONG_LOG = Limits(snapshot_chunk_bytes=64, log_keep_entries=10_000)


# -- reads --------------------------------------------------------------------------------------------------------


def test_a_leader_that_was_paused_answers_no_linearizable_read_from_its_old_state(cluster: Cluster) -> None:
    """A stands still while B is elected and writes; old echoes wait in its sockets when it goes on."""
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    for peer in "BC":
        cluster.deliver("A", peer)
    old_echoes = {link: list(cluster.queues.pop(link)) for link in (("B", "A"), ("C", "A"))}
    assert all(old_echoes.values())
    cluster.clock.now += LONG_AFTER
    stand(cluster, "B")
    cluster.pump("BC", rounds=4)
    acknowledged = write(cluster, "B", ["newer"])
    cluster.pump("BC", rounds=6, step=A_HEARTBEAT_LATER)
    assert acknowledged == ["newer"]
    for link in old_echoes:
        cluster.queues[link].clear()
        cluster.queues[link].extend(old_echoes[link])
    assert cluster.nodes["A"].is_leader
    answers = request_read_index(cluster, "A")
    for peer in "BC":
        cluster.deliver(peer, "A")
    assert answers == []
    cluster.settle(times=2)
    assert answers == [None]
    assert cluster.values("A") == ["newer"]


def test_a_leader_without_a_majority_confirms_no_read_and_gives_them_up_when_it_steps_down(
    cluster: Cluster,
) -> None:
    for peer in "BC":
        cluster.cut |= {("A", peer), (peer, "A")}
    answers = request_read_index(cluster, "A")
    cluster.pump("A", rounds=20, step=A_HEARTBEAT_LATER)
    assert answers == []
    cluster.pump("A", rounds=2, step=TIMING.leader_fallback_s)
    assert answers == [None]
    assert not cluster.nodes["A"].is_leader


@pytest.mark.parametrize("asked_at", ["A", "B"])
def test_a_read_index_covers_every_write_acknowledged_before_it_was_asked_for(cluster: Cluster, asked_at: str) -> None:
    """At the leader, and at a follower which has not heard of the commit yet."""
    acknowledged = write(cluster, "A", ["one", "two"])
    cluster.tick("A")
    cluster.exchange("A", "C")
    assert acknowledged == ["one", "two"]
    assert cluster.values("B") == []
    answers = request_read_index(cluster, asked_at)
    cluster.settle()
    (index,) = answers
    assert index is not None
    assert index >= cluster.nodes["A"].journal.last_index
    assert cluster.nodes[asked_at].applied >= index


def test_a_new_leader_confirms_reads_only_when_it_has_applied_all_earlier_commits(cluster: Cluster) -> None:
    """B leads before it knows that "value" is committed: the index of a read reaches its own first entry."""
    acknowledged = write(cluster, "A", ["value"])
    cluster.tick("A")
    cluster.lose("A", "C")
    cluster.exchange("A", "B")
    assert acknowledged == ["value"]
    cluster.crash("A")
    cluster.clock.now += LONG_AFTER
    stand(cluster, "B")
    cluster.exchange("B", "C")
    assert cluster.nodes["B"].is_leader
    assert cluster.values("B") == []
    answers = request_read_index(cluster, "B")
    cluster.settle()
    (index,) = answers
    assert index is not None
    assert index > 3
    assert cluster.values("B") == ["value"]


def test_a_follower_s_read_index_request_fails_when_the_link_to_the_leader_breaks(cluster: Cluster) -> None:
    answers = request_read_index(cluster, "B")
    cluster.disconnect("A", "B")
    cluster.tick("B")
    assert answers == [None]


def test_a_leader_gives_up_the_reads_of_followers_when_it_is_deposed(cluster: Cluster) -> None:
    answers = request_read_index(cluster, "B")
    cluster.deliver("B", "A")
    cluster.nodes["A"].receive("C", {"type": "term", "term": cluster.nodes["A"].term + 1})
    cluster.tick("A")
    cluster.deliver("A", "B")
    assert answers == [None]


def test_an_answer_to_a_read_of_an_earlier_life_is_not_taken_for_one_to_a_later_read(cluster: Cluster) -> None:
    """B asks, and its process is replaced before a majority has confirmed the leader. The new process, which numbers
    its reads as the old one did, asks after another value was acknowledged."""
    cluster.settle()
    cluster.nodes["B"].read_index(lambda _index: None)
    cluster.deliver("B", "A")
    cluster.lose("A", "C")
    cluster.crash("B")
    cluster.start_and_connect("B")
    acknowledged = write(cluster, "A", ["value"])
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    assert cluster.nodes["B"].leader == "A"
    cluster.exchange("A", "C")
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.exchange("A", "C")
    assert acknowledged == ["value"]
    answers: list[int | None] = []
    cluster.nodes["B"].read_index(answers.append)
    cluster.deliver("A", "B")
    cluster.settle()
    assert answers == [cluster.nodes["A"].commit_index]


# -- order within a tick ------------------------------------------------------------------------------------------


def test_votes_and_acknowledgements_leave_after_the_commit_and_only_append_entries_before_it(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before the disk has written, a tick sends nothing that promises durability."""
    cluster = make_cluster("ABC")
    left_early: list[str] = []

    def watched(name: str) -> None:
        node = cluster.nodes[name]
        tick, commit = node.tick, node.commits.commit
        waiting_before: dict[str, int] = {}

        def tick_watched() -> bool:
            waiting_before.update({peer: len(cluster.in_flight(name, peer)) for peer in node.others})
            return tick()

        def commit_watched() -> None:
            for peer in node.others:
                left_early.extend(m["type"] for m in cluster.in_flight(name, peer)[waiting_before[peer] :])
            commit()

        monkeypatch.setattr(node, "tick", tick_watched)
        monkeypatch.setattr(node.commits, "commit", commit_watched)

    for name in "ABC":
        watched(name)
    stand(cluster, "A")
    for peer in "BC":
        cluster.exchange("A", peer)
    assert cluster.nodes["A"].is_leader
    acknowledged = write(cluster, "A", ["value"])
    for _ in range(3):
        cluster.tick("A")
        for peer in "BC":
            cluster.exchange("A", peer)
    assert acknowledged == ["value"]
    assert set(left_early) == {"append_entries"}


# -- elections ----------------------------------------------------------------------------------------------------


def test_a_voter_answers_a_repeated_request_for_its_vote_once(make_cluster: MakeCluster) -> None:
    """pysyncobj counts every vote that it receives, so no voter may send two in one term, not even after a restart."""
    cluster = make_cluster("ABCDE")
    stand(cluster, "A")
    (request,) = [m for m in cluster.in_flight("A", "B") if m["type"] == "request_vote"]
    cluster.deliver("A", "B")
    cluster.nodes["B"].receive("A", request)
    cluster.tick("B")
    votes = [m for m in cluster.in_flight("B", "A") if m["type"] == "response_vote"]
    assert len(votes) == 1
    cluster.crash("B")
    cluster.start_and_connect("B")
    cluster.nodes["B"].receive("A", request)
    cluster.nodes["B"].receive("C", request)
    cluster.tick("B")
    assert [m for peer in "AC" for m in cluster.in_flight("B", peer) if m["type"] == "response_vote"] == []


def test_a_voter_denies_a_pre_vote_while_it_hears_a_leader_and_grants_it_when_that_one_is_silent(
    cluster: Cluster,
) -> None:
    request = {"type": "pre_vote", "term": 2, "last_log_index": 99, "last_log_term": 1}

    def granted() -> bool:
        cluster.queues[("C", "B")].clear()
        cluster.nodes["C"].receive("B", request)
        cluster.tick("C")
        return any(m["type"] == "pre_vote_granted" for m in cluster.in_flight("C", "B"))

    assert not granted()
    cluster.clock.now += TIMING.raft_min_timeout_s
    assert granted()
    request["last_log_index"] = 1
    assert not granted()


def a_fraction_of_a_timeout(cluster: Cluster) -> None:
    cluster.pump(rounds=40, step=TIMING.raft_min_timeout_s / 80)


@pytest.mark.parametrize(("lagging", "successor"), [(None, "B"), ("B", "C")])
def test_a_leader_whose_process_ended_is_replaced_before_the_timeout_in_one_election(
    cluster: Cluster, lagging: str | None, successor: str
) -> None:
    if lagging:
        cluster.disconnect("A", lagging)
        assert takes_a_write(cluster, "A")
        cluster.nodes[lagging].status.heard_leader()
    term = cluster.nodes["A"].term
    cluster.crash("A")
    for name in "BC":
        cluster.nodes[name].elections.process_ended("A")
    a_fraction_of_a_timeout(cluster)
    assert (cluster.nodes[successor].is_leader, cluster.nodes[successor].term) == (True, term + 1)


def test_a_voter_that_alone_is_refused_by_the_leaders_machine_deposes_nobody(cluster: Cluster) -> None:
    """A firewall answers as the machine of an ended process does."""
    term = cluster.nodes["A"].term
    cluster.disconnect("A", "B")
    cluster.nodes["B"].elections.process_ended("A")
    a_fraction_of_a_timeout(cluster)
    assert cluster.nodes["A"].is_leader
    assert {node.term for node in cluster.nodes.values()} == {term}


def test_the_end_of_a_follower_changes_nothing(cluster: Cluster) -> None:
    cluster.crash("C")
    cluster.nodes["B"].elections.process_ended("C")
    assert cluster.nodes["B"].leader == "A"


def test_a_leader_that_can_send_but_receives_nothing_is_replaced(cluster: Cluster) -> None:
    """One-way partition: its heartbeats arrive, so no voter would stand for election if it did not step down by
    itself."""
    cluster.cut |= {("B", "A"), ("C", "A")}
    cluster.pump(rounds=30, step=TIMING.leader_fallback_s / 20)
    cluster.pump(rounds=80, step=A_HEARTBEAT_LATER)
    assert not cluster.nodes["A"].is_leader
    (leader,) = [name for name, node in cluster.nodes.items() if node.is_leader]
    assert takes_a_write(cluster, leader)


def test_a_leader_that_receives_but_cannot_send_is_replaced_and_then_follows(
    cluster: Cluster,
) -> None:
    cluster.cut |= {("A", "B"), ("A", "C")}
    late = write(cluster, "A", ["never acknowledged"])
    cluster.pump(rounds=80, step=A_HEARTBEAT_LATER)
    (leader,) = [name for name, node in cluster.nodes.items() if node.is_leader]
    assert leader != "A"
    assert late == []
    cluster.cut.clear()
    cluster.pump(rounds=40, step=A_HEARTBEAT_LATER)
    acknowledged = write(cluster, leader, ["after"])
    cluster.settle()
    assert acknowledged == ["after"]
    assert cluster.values("A") == ["after"]


# -- repair -------------------------------------------------------------------------------------------------------


def divergent(make_cluster: MakeCluster, tail: int) -> Cluster:
    """Only A holds a long tail of entries; B leads with C and has kept its whole log."""
    cluster = led(make_cluster, limits=LONG_LOG)
    cluster.isolate("A")
    write(cluster, "A", [f"a{number}" for number in range(tail)])
    cluster.tick("A")
    cluster.elect("B", voters="C", after=LONG_AFTER)
    write(cluster, "B", [f"b{number}" for number in range(tail)])
    cluster.pump("BC", rounds=6, step=A_HEARTBEAT_LATER)
    assert len(cluster.values("B")) == tail
    return cluster


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("heartbeats_in_flight", [1, 3])
def test_a_long_divergent_tail_is_repaired_within_seconds_however_many_resets_are_in_flight(
    make_cluster: MakeCluster, heartbeats_in_flight: int
) -> None:
    """Walking back one entry per heartbeat would take half a minute here, and with several in flight never end."""
    cluster = divergent(make_cluster, tail=300)
    cluster.heal("A")
    leader = cluster.nodes["B"].core
    for node in leader.otherNodes:  # as if everything had been sent on a link that broke
        leader.set_next_index(node, leader.last_index() + 1)
    started = cluster.clock.now
    while cluster.log("A") != cluster.log("B"):
        for _ in range(heartbeats_in_flight):
            cluster.tick("B", after=A_HEARTBEAT_LATER)
        cluster.exchange("B", "A")
        cluster.exchange("B", "C")
        assert cluster.clock.now - started < 5.0
    cluster.settle()
    assert cluster.values("A") == cluster.values("B")


# -- snapshots ----------------------------------------------------------------------------------------------------


def half_a_snapshot_to_c(cluster: Cluster) -> None:
    cluster.heal("C")
    while not cluster.nodes["C"].snapshots.held():
        cluster.tick("A", after=A_HEARTBEAT_LATER)
        cluster.deliver("A", "C", 1)
        cluster.deliver("C", "A")
        cluster.exchange("A", "B")
    for _ in range(3):
        cluster.tick("A")
        cluster.deliver("A", "C", 1)
        cluster.deliver("C", "A")
    assert cluster.nodes["C"].snapshots.installed == 0
    assert sum(1 for _ in cluster.nodes["C"].store.installing_view().scan(b"", b"\xff")) > 0


def test_a_restart_in_the_middle_of_an_installation_shows_the_old_state_and_reclaims_the_half_installed_one(
    make_cluster: MakeCluster,
) -> None:
    cluster = behind_a_snapshot(make_cluster, values=30)
    half_a_snapshot_to_c(cluster)
    cluster.crash("C")
    node = cluster.start("C")
    assert cluster.values("C") == []
    assert (node.applied, node.store.generation) == (2, 1)
    abandoned = list(node.store._garbage_generations)
    assert abandoned
    for _ in range(3):
        cluster.tick("C", after=A_HEARTBEAT_LATER)
    assert node.store._garbage_generations == []
    assert node.store.reclaim(1) == 0
    cluster.heal("C")
    cluster.settle(times=2)
    assert cluster.values("C") == cluster.values("A")
    assert node.store._garbage_generations == []


def test_a_state_is_the_old_or_the_new_one_after_a_crash_at_any_chunk_of_an_installation(
    make_cluster: MakeCluster,
) -> None:
    """C crashes before the commit of each chunk; afterwards its state is that of one commit."""
    cluster = behind_a_snapshot(make_cluster, values=30)
    complete = cluster.values("A")
    crashes = 0
    for attempt in range(60):
        cluster.heal("C")
        left = attempt
        while "C" in cluster.nodes and left >= 0 and cluster.nodes["C"].snapshots.installed == 0:
            cluster.tick("A", after=A_HEARTBEAT_LATER)
            cluster.deliver("C", "A")
            cluster.exchange("A", "B")
            while left >= 0 and cluster.queues[("A", "C")] and "C" in cluster.nodes:
                left -= 1
                if left < 0:
                    cluster.fail_next_commit("C")
                cluster.deliver("A", "C", 1)
        if "C" not in cluster.nodes:
            crashes += 1
            cluster.start("C")
        elif cluster.nodes["C"].snapshots.installed:
            break
        else:
            cluster.crash("C")
            cluster.start("C")
        node = cluster.nodes["C"]
        assert cluster.values("C") in ([], complete)
        assert node.applied <= node.journal.last_index
    assert crashes > 5
    cluster.settle()
    assert cluster.values("C") == complete


# -- bounds -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("limits", "entries_max"),
    [
        (Limits(log_keep_entries=10, log_keep_bytes=1 << 20), 2 * 10 + 5),
        (Limits(log_keep_entries=10_000, log_keep_bytes=200), 2 * 200 // 10 + 5),
    ],
    ids=["by number", "by bytes"],
)
def test_the_log_is_trimmed_to_its_bounds_on_every_voter_and_survives_a_restart(
    make_cluster: MakeCluster, limits: Limits, entries_max: int
) -> None:
    cluster = led(make_cluster, limits=limits)
    longest = 0
    for number in range(120):
        cluster.propose("A", f"value{number:04}", [])
        cluster.pump(rounds=1)
        longest = max(longest, *(len(cluster.log(name)) for name in "ABC"))
    cluster.settle()
    assert longest <= entries_max + 1
    for name in "ABC":
        cluster.crash(name)
        node = cluster.start(name)
        assert len(cluster.log(name)) <= entries_max
        assert node.journal.bytes == sum(len(entry[0]) for entry in node.journal[:])
        assert node.journal.first_index < node.applied
        assert cluster.values(name) == [f"value{number:04}" for number in range(120)]


def test_an_entry_that_cannot_be_applied_ends_the_process_before_anything_is_released(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tick in which apply fails acknowledges nothing, and the entry is not skipped after the restart."""
    acknowledged = write(cluster, "A", ["poison"])
    cluster.tick("A")
    for peer in "BC":
        cluster.exchange("A", peer)
        if acknowledged:
            break
    assert acknowledged == ["poison"]

    def fails(view: View, index: int, payload: bytes | None) -> Any:
        raise RuntimeError("a bug in apply")

    monkeypatch.setattr(cluster.nodes["B"], "_apply", fails)
    cluster.tick("A", after=A_HEARTBEAT_LATER)
    cluster.deliver("A", "B")
    assert "cannot be applied" in cluster.dead["B"]
    assert cluster.in_flight("B", "A") == []
    cluster.start("B")
    assert cluster.values("B") == []
    cluster.heal("B")
    cluster.settle()
    assert cluster.values("B") == ["poison"]


def test_no_tick_compacts_more_than_a_step_and_the_log_stays_bounded(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All peers compact at once, so a long tick is an election."""
    monkeypatch.setattr("raftreg.raft.snapshots.COMPACTED_ENTRIES_MAX", 3)
    cluster = led(make_cluster, limits=Limits(log_keep_entries=20))
    journal, steps = cluster.nodes["A"].journal, set()
    for number in range(100):
        write(cluster, "A", [f"value{number}"])
        for _ in range(3):
            first = journal.first_index
            cluster.pump(rounds=1)
            steps.add(journal.first_index - first)
        assert len(journal) <= 2 * 20 + 5
    assert steps == {0, 3}
