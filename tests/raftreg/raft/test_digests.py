"""Digests compared between voters: a deviating minority stops, a deviating leader hands over first, and without a
majority of all voters no peer stops. Recovering voters and replies for another index or term are not counted.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftreg.raft.digests import Digests, majority_digest
from raftreg.raft.engine import Core
from raftreg.raft.recovery import VoterRecovery
from raftreg.state.encoding.tables import DamagedRecord, View
from raftreg.storage.errors import StoreError
from raftreg.storage.snapshot_file import Row
from tests.harness.raft import voters
from tests.harness.raft.digests import (
    LIMITS,
    PERIOD_S,
    checks,
    compared_often,
    corrupt_row,
    pass_digest_period,
    with_values,
)
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    TIMING,
    Cluster,
    MakeCluster,
    led,
    takes_a_write,
    with_and_without,
    write,
)


@pytest.fixture(autouse=True)
def with_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    compared_often(monkeypatch)


def restart_is_refused(cluster: Cluster, name: str) -> bool:
    try:
        cluster.start(name)
    except StoreError as refusal:
        return "raftreg rejoin" in str(refusal) and f"peer {name}" in str(refusal)
    return False


# -- agreement ----------------------------------------------------------------------------------------------------


def test_all_voters_learn_at_which_index_their_digests_agree_without_an_alarm(make_cluster: MakeCluster) -> None:
    cluster = with_values(make_cluster)
    pass_digest_period(cluster)
    indexes = {node.digests.compared_index for node in cluster.nodes.values()}
    assert indexes == {8}, "the last multiple of four that all have applied"
    for node in cluster.nodes.values():
        assert (node.digests.mismatches, node.damage.problem.messages(), node.damage.found) == (0, [], None)
        age = node.digests.status()["compared_age_s"]
        assert age is not None
        assert age <= PERIOD_S + 1


def test_digests_are_compared_at_rest_too_and_while_entries_pass(make_cluster: MakeCluster) -> None:
    """Nothing but a few entries since the last multiple: what is applied is compared then."""
    cluster = with_values(make_cluster, count=6)
    pass_digest_period(cluster, times=2)
    assert {node.digests.compared_index for node in cluster.nodes.values()} == {cluster.nodes["A"].applied}
    for number in range(60):
        cluster.propose("A", f"more{number}", [])
        cluster.pump(rounds=1, step=A_HEARTBEAT_LATER)
    for node in cluster.nodes.values():
        assert node.digests.compared_index >= 40
        assert node.digests.mismatches == 0


def test_a_lagging_voter_replies_when_it_has_applied_the_index(make_cluster: MakeCluster) -> None:
    """C is asked for an index that it has not applied yet: it notes it on the way."""
    cluster = with_values(make_cluster)
    write(cluster, "A", [f"more{number}" for number in range(5)])
    cluster.tick("A")
    for _ in range(4):
        cluster.exchange("A", "B")
    behind = cluster.nodes["C"].applied
    assert cluster.nodes["A"].applied > behind
    wanted = cluster.nodes["A"].applied - 1
    request = {"type": "digest_wanted", "term": cluster.nodes["C"].term, "index": wanted, "version": 1}
    cluster.nodes["C"].receive("A", request)
    cluster.tick("C")
    assert [m for m in cluster.in_flight("C", "A") if m["type"] == "digest"] == []
    cluster.deliver("A", "C")
    (answer,) = [m for m in cluster.in_flight("C", "A") if m["type"] == "digest"]
    assert answer["index"] == wanted
    assert cluster.nodes["C"].applied > wanted, "the answer is of that index, not of what is applied"


def test_a_voter_keeps_a_bounded_number_of_digests_at_multiples(make_cluster: MakeCluster) -> None:
    cluster = with_values(make_cluster, count=60)
    for node in cluster.nodes.values():
        noted = list(node.digests.noted())
        assert len(noted) == LIMITS.digests_kept_max
        assert all(index % LIMITS.digest_every_entries == 0 for index in noted)
        assert node.digests.note_at == node.applied // 4 * 4 + 4


# -- a minority ---------------------------------------------------------------------------------------------------


def test_a_deviating_follower_stops_and_comes_back_with_a_new_store_only_while_the_others_go_on(
    make_cluster: MakeCluster,
) -> None:
    cluster = with_values(make_cluster)
    corrupt_row(cluster, "B")
    pass_digest_period(cluster, times=2)
    assert "raftreg rejoin" in cluster.dead["B"]
    assert "differ" not in "".join(cluster.nodes["C"].damage.problem.messages())
    assert set(cluster.nodes) == {"A", "C"}
    assert cluster.nodes["A"].is_leader
    assert cluster.nodes["A"].digests.mismatches > 0
    assert restart_is_refused(cluster, "B")
    assert takes_a_write(cluster, "A")
    cluster.dead.clear()
    cluster.wipe("B")
    cluster.start_and_connect("B")
    cluster.settle()
    pass_digest_period(cluster, times=2)
    assert cluster.nodes["B"].role == "follower"
    assert cluster.values("B") == cluster.values("A")
    assert cluster.nodes["B"].digests.compared_index == cluster.nodes["A"].digests.compared_index > 0
    assert cluster.dead == {}


def test_without_comparing_a_deviating_follower_serves_its_damage_for_ever(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rule switched off: the schedule of the tests above shows the fault."""
    monkeypatch.setattr(Digests, "tick", lambda _self: None)
    cluster = with_values(make_cluster)
    corrupt_row(cluster, "B")
    pass_digest_period(cluster, times=4)
    assert cluster.dead == {}
    assert cluster.values("B") != cluster.values("A")


def test_a_deviating_leader_transfers_leadership_before_it_stops(make_cluster: MakeCluster) -> None:
    """The next leader takes over by request, in the next term and without an election timeout."""
    cluster = with_values(make_cluster)
    corrupt_row(cluster, "A")
    term = cluster.nodes["A"].term
    for _ in range(60):
        cluster.pump(rounds=1, step=A_HEARTBEAT_LATER)
        if "A" in cluster.dead:
            break
    assert "a majority of the voters" in cluster.dead["A"]
    cluster.pump(rounds=2)
    (leader,) = [name for name, node in cluster.nodes.items() if node.is_leader]
    assert cluster.nodes[leader].term == term + 1
    assert restart_is_refused(cluster, "A")
    assert takes_a_write(cluster, leader)
    assert cluster.dead.keys() == {"A"}


def test_a_leader_that_is_about_to_stop_takes_and_confirms_nothing_more(make_cluster: MakeCluster) -> None:
    cluster = with_values(make_cluster)
    cluster.nodes["A"].damage.report("a test says so")
    cluster.tick("A")
    assert cluster.nodes["A"].damage.stopping
    acknowledged = write(cluster, "A", ["never"])
    answers = voters.request_read_index(cluster, "A")
    cluster.tick("A")
    assert answers == [None]
    assert cluster.nodes["A"].journal.last_index == cluster.nodes["A"].applied
    assert acknowledged == []


def test_a_damaged_leader_without_a_successor_stops_after_the_transfer_timeout(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = with_values(make_cluster)
    monkeypatch.setattr(Core, "transfer_leadership", lambda _self: False)
    cluster.nodes["A"].damage.report("a test says so")
    cluster.tick("A")
    cluster.tick("A", after=TIMING.transfer_max_s / 2)
    assert "A" not in cluster.dead
    cluster.tick("A", after=TIMING.transfer_max_s)
    assert "A" in cluster.dead


@pytest.mark.parametrize(
    ("names", "rotten", "stopped"),
    [("ABCDE", {"B": b"one way", "E": b"another"}, "BE"), ("ABC", {"B": b"", "C": b""}, "A")],
)
def test_a_minority_that_deviates_stops(
    make_cluster: MakeCluster, names: str, rotten: dict[str, bytes], stopped: str
) -> None:
    """Digests know no truth: a deviating leader stops even if it alone were right."""
    cluster = with_values(make_cluster, names)
    for name, value in rotten.items():
        corrupt_row(cluster, name, value=value)
    pass_digest_period(cluster, times=2)
    assert cluster.dead.keys() == set(stopped)
    assert takes_a_write(cluster, next(name for name, node in cluster.nodes.items() if node.is_leader))


# -- no majority --------------------------------------------------------------------------------------------------


def test_two_voters_with_different_digests_raise_an_alarm_until_the_third_decides(make_cluster: MakeCluster) -> None:
    """C is away: which of the two is right cannot be known."""
    cluster = with_values(make_cluster)
    cluster.crash("C")
    corrupt_row(cluster, "B")
    pass_digest_period(cluster, times=3)
    assert cluster.dead == {}
    for name in "AB":
        (alarm,) = cluster.nodes[name].damage.problem.messages()
        assert "no majority" in alarm
        assert "A=" in alarm
        assert "B=" in alarm
        assert cluster.nodes[name].damage.found is None
        assert cluster.nodes[name].digests.mismatches > 0
    cluster.start_and_connect("C")
    cluster.settle()
    pass_digest_period(cluster, times=2)
    assert cluster.dead.keys() == {"B"}
    assert cluster.nodes["C"].damage.problem.messages() == []
    (reported,) = cluster.nodes["A"].damage.problem.messages()
    assert reported.startswith("peer B: its state at index"), "what the leader tells as long as B is away"


def test_three_different_digests_raise_an_alarm_and_no_voter_stops(make_cluster: MakeCluster) -> None:
    cluster = with_values(make_cluster)
    corrupt_row(cluster, "B", value=b"rotten in one way")
    corrupt_row(cluster, "C", value=b"rotten in another")
    pass_digest_period(cluster, times=3)
    assert cluster.dead == {}
    for node in cluster.nodes.values():
        assert any("no majority" in error for error in node.damage.problem.messages())


@with_and_without(("raftreg.raft.digests.majority_digest", lambda said, _all: majority_digest(said, len(said))))
def test_a_majority_is_one_of_all_voters_not_of_those_heard(make_cluster: MakeCluster, rule: bool) -> None:
    """A and C against B, while D and E count digests in another way: two of five are none. B must not stop for it."""
    assert majority_digest({"A": "x", "C": "x", "B": "y"}, 5) is None
    assert majority_digest({"A": "x", "C": "x", "B": "y"}, 3) == "x"
    assert majority_digest({"A": "x", "B": "y"}, 2) is None
    assert majority_digest({}, 1) is None
    cluster = with_values(make_cluster, "ABCDE")
    corrupt_row(cluster, "B")
    for name in "DE":
        cluster.nodes[name].digests._checks = checks(version=2)
    pass_digest_period(cluster, times=3)
    assert list(cluster.dead) == ([] if rule else ["B"]), "digests of another version do not count either"
    assert any("no majority" in error for error in cluster.nodes["A"].damage.problem.messages()) is rule


# -- what does not count ------------------------------------------------------------------------------------------


@with_and_without((Digests, "_counts", lambda *_: True))
def test_a_recovering_voter_makes_no_majority(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, rule: bool
) -> None:
    """B and the recovering C agree against A, which leads: this does not make A damaged."""
    monkeypatch.setattr(VoterRecovery, "send_goals", lambda *_: None)  # C does not catch up within this test
    cluster = with_values(make_cluster)
    cluster.nodes["C"].begin_recovery("a test says so")
    cluster.settle()
    assert cluster.nodes["C"].role == "recovering"
    corrupt_row(cluster, "B", "C")
    pass_digest_period(cluster, times=3)
    assert cluster.dead == {}, "nor would it stop: with C recovering there is no quorum without it"
    assert (cluster.nodes["A"].damage.found is None) is rule
    assert any("no majority" in error for error in cluster.nodes["A"].damage.problem.messages()) is rule


def test_a_recovering_voter_that_differs_from_the_majority_is_damaged_too(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(VoterRecovery, "send_goals", lambda *_: None)  # C does not catch up within this test
    cluster = with_values(make_cluster)
    cluster.nodes["C"].begin_recovery("a test says so")
    cluster.settle()
    corrupt_row(cluster, "C")
    pass_digest_period(cluster, times=3)
    assert cluster.dead.keys() == {"C"}


def test_answers_and_verdicts_of_another_term_index_or_version_are_ignored(make_cluster: MakeCluster) -> None:
    cluster = with_values(make_cluster)
    pass_digest_period(cluster)
    leader, follower = cluster.nodes["A"], cluster.nodes["B"]
    index, term = follower.digests.compared_index, follower.term
    wrong = {"A": "0" * 32, "C": "0" * 32}
    verdict = {"type": "digest_verdict", "term": term, "index": index, "version": 1, "digests": wrong}
    for changed in ({"term": term - 1}, {"term": term + 1}, {"version": 2}, {"index": index + 1000}):
        follower.receive("A", {**verdict, **changed})
    follower.receive("C", verdict)
    follower.receive("A", {**verdict, "digests": {"A": "0" * 32, "stranger": "0" * 32}})
    follower.receive("A", {**verdict, "digests": {"A": 1}})
    for stop in ({"term": term}, {"term": term - 1}):
        follower.receive("C", {"type": "damage_stop", **stop})
    cluster.tick("B")
    assert (follower.damage.found, follower.digests.mismatches) == (None, 0)
    answer = {"type": "digest", "term": term, "index": index, "version": 1, "digest": "0" * 32}
    for changed in ({"term": term - 1}, {"version": 2}, {"index": index - 1}):
        leader.receive("B", {**answer, **changed})
    cluster.tick("A")
    assert leader.digests.mismatches == 0
    follower.receive("A", verdict)
    cluster.tick("B")
    assert follower.damage.found is not None, "the one that all of the above were variants of"


def test_a_snapshot_discards_the_digests_of_the_previous_state(make_cluster: MakeCluster) -> None:
    cluster = led(make_cluster, limits=replace(LIMITS, log_keep_entries=1))
    write(cluster, "A", [f"value{number}" for number in range(8)])
    cluster.pump(rounds=8, step=0.01)
    corrupt_row(cluster, "C")
    cluster.nodes["C"].digests.want(cluster.nodes["C"].applied)
    old = cluster.nodes["C"].applied
    assert old in cluster.nodes["C"].digests.noted()
    cluster.isolate("C")
    write(cluster, "A", [f"later{number}" for number in range(30)])
    cluster.pump("AB", rounds=8, step=A_HEARTBEAT_LATER)
    cluster.heal("C")
    cluster.settle()
    assert cluster.nodes["C"].snapshots.installed == 1
    assert old not in cluster.nodes["C"].digests.noted()
    pass_digest_period(cluster, times=3)
    assert cluster.dead == {}
    assert cluster.values("C") == cluster.values("A")
    assert cluster.nodes["C"].digests.compared_index > old


def test_a_leader_whose_snapshot_contradicts_its_digest_sends_none_and_stops(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C needs a snapshot and A's rows are rotten: C gets it from the next leader."""

    def refuse(view: View, pieces: Iterator[list[Row]]) -> Iterator[list[Row]]:
        for piece in pieces:
            if any(value == b"rotten" for _, value in piece):
                raise DamagedRecord("its rows are rotten")
            yield piece

    cluster = led(make_cluster, "ABCDE", limits=replace(LIMITS, log_keep_entries=1))
    for node in cluster.nodes.values():
        node.snapshots.spool._checked_rows = refuse
    cluster.isolate("C")
    write(cluster, "A", [f"value{number}" for number in range(30)])
    cluster.pump("ABDE", rounds=8, step=A_HEARTBEAT_LATER)
    monkeypatch.setattr(Digests, "tick", lambda _self: None)
    corrupt_row(cluster, "A")
    cluster.heal("C")
    cluster.pump(rounds=60, step=A_HEARTBEAT_LATER)
    assert "a copy of it for another peer failed" in cluster.dead["A"]
    assert cluster.dead.keys() == {"A"}
    cluster.settle()
    assert b"rotten".decode() not in cluster.values("C")
    assert len(cluster.values("C")) == 30


def test_the_mark_of_a_damaged_store_survives_a_crash_before_the_process_ends(make_cluster: MakeCluster) -> None:
    cluster = with_values(make_cluster)
    cluster.nodes["B"].damage.report("a row has rotted")
    cluster.tick("B")
    cluster.exchange("B", "A")
    assert cluster.nodes["B"].damage.stopping
    cluster.crash("B")
    assert cluster.dead == {}
    assert restart_is_refused(cluster, "B")
