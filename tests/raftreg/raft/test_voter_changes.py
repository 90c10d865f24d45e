"""Voters change while the registry runs: `raftreg.raft.membership`, each rule on and off.

Without its rule, each schedule ends in the fault that it prevents.
"""

from __future__ import annotations

import dataclasses
import shutil
from collections.abc import Callable

from raftreg.raft.engine import Core
from raftreg.raft.hellos import Hellos
from raftreg.raft.membership import Member, Members, Membership, decode, encode
from raftreg.raft.membership_changes import MembershipChanges
from raftreg.raft.positions import Positions
from raftreg.raft.status import Status
from raftreg.raft.voter_set import VoterSet
from tests.harness.raft.membership import (
    GrowingCluster,
    MakeGrowing,
    complete_change,
    learner,
    make_growing,
    new_learner,
    without,
)
from tests.harness.raft.voters import A_HEARTBEAT_LATER, LONG_AFTER, stand, with_and_without, write

__all__ = ["make_growing"]  # a fixture

AT_ANY_TIME = MembershipChanges, "objection", lambda _changes, _wanted: None
RECOVERY_AT_ANY_TIME = MembershipChanges, "none_pending", lambda _changes: True
WITHOUT_STEPPING_DOWN = Core, "is_leader_or_candidate", False
BY_NAME = Status, "is_voter", lambda status, peer: peer in status.others
WITH_AN_EMPTY_STORE = VoterSet, "may_elect", lambda rule, _message: rule.settled
AT_ANY_DEADLINE = Status, "may_stand", lambda _status: True


def voter(name: str) -> Callable[[Membership], Membership]:
    return lambda members: members.with_member(
        name, members.members.get(name, new_learner(members, name))._replace(votes=True)
    )


def grown(make_growing: MakeGrowing, names: str, new: str) -> GrowingCluster:
    """Voters of which A leads, with a learner that has the log."""
    cluster = make_growing(names)
    complete_change(cluster, "A", learner(new))
    cluster.add(new)
    cluster.settle()
    return cluster


# -- the ordinary course ------------------------------------------------------------------------------------------


def test_a_learner_gets_the_log_and_counts_when_it_has_become_a_voter(make_growing: MakeGrowing) -> None:
    cluster = make_growing("ABC")
    assert write(cluster, "A", ["before"]) == []
    complete_change(cluster, "A", learner("D"))
    cluster.add("D")
    cluster.settle()
    assert cluster.values("D") == ["before"]
    for away in "BC":
        cluster.isolate(away)
    held = write(cluster, "A", ["held"])
    cluster.settle()
    assert held == [], "A and the learner are no majority of three"
    cluster.heal("B")
    cluster.settle()
    assert held == ["held"]

    complete_change(cluster, "A", voter("D"))
    assert [cluster.voters(name) for name in "ABD"] == ["ABCD"] * 3
    cluster.isolate("B")
    held = write(cluster, "A", ["held by two of four"])
    cluster.settle()
    assert held == []
    cluster.heal("B")
    cluster.settle()
    assert held == ["held by two of four"]


@with_and_without(
    (Hellos, "_lacks_its_log", lambda *_: False),
    (Positions, "merge", lambda *_: None),
    WITH_AN_EMPTY_STORE,
)
def test_a_new_voter_that_lost_its_disk_is_noticed_by_one_that_it_never_met(
    make_growing: MakeGrowing, rule: bool
) -> None:
    """`raftreg join` with the same token makes a new store, which has made no promises. C and B never met before."""
    cluster = make_growing("AB")
    complete_change(cluster, "A", lambda members: members.with_member("C", Member(votes=False, incarnation=5)))
    cluster.crash("B")
    cluster.add("C", incarnation=5)
    cluster.settle()
    complete_change(cluster, "A", voter("C"))
    cluster.crash("C")
    cluster.start_and_connect("B")
    cluster.stand("A", "AB")
    cluster.settle()
    assert (cluster.leaders(), cluster.voters("B")) == ("A", "ABC")
    cluster.crash("B")
    cluster.start_and_connect("C")
    cluster.stand("A", "AC")
    assert write(cluster, "A", ["by A and C"]) == []
    cluster.settle()
    assert cluster.values("C") == ["by A and C"]
    cluster.crash("A")
    cluster.crash("C")
    shutil.rmtree(cluster.directory / "C")
    cluster.add("C", incarnation=5)
    cluster.start_and_connect("B")
    cluster.stand("B", "BC")
    assert cluster.leaders() == ("" if rule else "B")
    if rule:
        cluster.start_and_connect("A")
        cluster.settle()
        cluster.stand("A", "ABC")
        cluster.settle(times=6)
        assert [cluster.values(name) for name in "ABC"] == [["by A and C"]] * 3
        assert not cluster.nodes["C"].recovering


@with_and_without(WITH_AN_EMPTY_STORE)
def test_the_second_store_of_a_new_voter_elects_nobody(make_growing: MakeGrowing, rule: bool) -> None:
    """C takes D for a learner when it says hello with its second store, and learns of the promotion from A later."""
    cluster = make_growing("AC")
    complete_change(cluster, "A", lambda members: members.with_member("D", Member(votes=False, incarnation=5)))
    cluster.isolate("C")
    cluster.add("D", incarnation=5, near="A")
    cluster.settle()
    complete_change(cluster, "A", voter("D"))
    assert write(cluster, "A", ["by A and D"]) == []
    cluster.settle()
    assert cluster.values("D") == ["by A and D"]
    cluster.crash("D")
    shutil.rmtree(cluster.directory / "D")
    cluster.add("D", incarnation=5, near="C")
    cluster.pump("CD", rounds=3)
    cluster.nodes["C"].membership_changes.adopt_committed(cluster.nodes["A"].members.encoded())
    cluster.crash("A")
    cluster.stand("C", "CD")
    assert cluster.leaders() == ("" if rule else "C")


def test_one_voter_becomes_three_and_one_again(make_growing: MakeGrowing) -> None:
    cluster = make_growing("A")
    for name in "BC":
        complete_change(cluster, "A", learner(name))
        cluster.add(name)
        cluster.settle()
        complete_change(cluster, "A", voter(name))
    cluster.stand("B", "BC")
    assert "B" in cluster.leaders()
    cluster.settle()
    for name in "AC":
        complete_change(cluster, "B", without(name))
    cluster.isolate("B")
    acknowledged = write(cluster, "B", ["alone"])
    cluster.settle("B")
    assert acknowledged == ["alone"]


def test_a_set_is_remembered_over_restarts_compaction_and_snapshots(make_growing: MakeGrowing) -> None:
    cluster = grown(make_growing, "ABC", "D")
    complete_change(cluster, "A", voter("D"))
    cluster.isolate("C")
    complete_change(cluster, "A", without("C"))
    write(cluster, "A", [f"value{number}" for number in range(40)])
    cluster.pump("ABD", rounds=60, step=A_HEARTBEAT_LATER)
    assert cluster.nodes["A"].journal.first_index > cluster.nodes["A"].members.effect.index
    for name in "ABD":
        cluster.crash(name)
        cluster.start_and_connect(name)
        assert cluster.voters(name) == "ABD"
    cluster.crash("C")
    done_by = "A" if cluster.nodes["A"].is_leader else None
    if done_by is None:
        cluster.stand("A", "ABD")
    cluster.settle()
    complete_change(cluster, "A", learner("E"))
    cluster.add("E")
    cluster.settle(times=6)
    assert cluster.nodes["E"].snapshots.installed == 1
    assert cluster.voters("E") == "ABD"
    assert cluster.values("E") == cluster.values("A")


def test_a_change_that_reached_no_majority_is_rolled_back(make_growing: MakeGrowing) -> None:
    cluster = grown(make_growing, "ABC", "D")
    for name in "BC":
        cluster.disconnect("A", name)
    outcomes = cluster.change("A", voter("D"))
    cluster.pump("AD", rounds=10, step=A_HEARTBEAT_LATER)
    assert (cluster.voters("A"), cluster.voters("D"), outcomes) == ("ABCD", "ABCD", [])
    cluster.isolate("A")
    cluster.stand("B", "BCD")
    cluster.settle("BCD")
    cluster.heal("A")
    cluster.settle()
    assert cluster.leaders() == "B"
    assert [cluster.voters(name) for name in "ABCD"] == ["ABC"] * 4
    assert outcomes == []


# -- refusals -----------------------------------------------------------------------------------------------------


def test_a_leader_refuses_changes_that_could_split_the_voters(make_growing: MakeGrowing) -> None:
    cluster = grown(make_growing, "ABC", "D")
    cluster.isolate("A")
    first = cluster.change("A", voter("D"))
    cluster.tick("A")
    second = cluster.change("A", without("B"))
    cluster.tick("A")
    assert (first, second) == ([], ["the last membership change is not committed yet"])
    cluster.heal("A")
    cluster.settle()
    assert first == [None]
    for make, reason in (
        (without("A"), "A leads and can't remove itself"),
        (lambda members: members.without("B").without("C"), "a change adds or removes one voter at a time"),
    ):
        outcomes = cluster.change("A", make)
        cluster.tick("A")
        assert outcomes == [reason]


@with_and_without(AT_ANY_TIME)
def test_a_new_leader_changes_nothing_before_it_has_committed_an_entry(make_growing: MakeGrowing, rule: bool) -> None:
    """The fault of single-server changes that was found in 2015. A adds E, and only those two know it. B leads with C
    and D, and removes A at once. If two of three commit that, A can win with D and E, and undo it."""
    cluster = grown(make_growing, "ABCD", "E")
    for name in "BCD":
        cluster.disconnect("A", name)
        cluster.disconnect("E", name)
    cluster.change("A", voter("E"))
    cluster.pump("AE", rounds=6, step=A_HEARTBEAT_LATER)
    stand(cluster, "B")
    for name in "CD":
        cluster.exchange("B", name)
    assert cluster.nodes["B"].is_leader
    for name in "CD":
        cluster.lose("B", name)
    cluster.isolate("D")
    outcomes = cluster.change("B", without("A"))
    cluster.pump("BC", rounds=20, step=A_HEARTBEAT_LATER)
    assert outcomes == (["B has not committed an entry as a leader yet"] if rule else [None])
    acknowledged = write(cluster, "B", ["acknowledged"])
    cluster.pump("BC", rounds=6, step=A_HEARTBEAT_LATER)
    for name in "AE":
        cluster.connect("D", name)
    for _ in range(2):  # at first A learns of the newer term, and E still hears A
        cluster.stand("A", "ADE")
    assert "A" in cluster.leaders()
    assert acknowledged == ([] if rule else ["acknowledged"]), "A has a majority without this entry"


@with_and_without(AT_ANY_TIME)
def test_two_changes_at_once_have_no_two_leaders(make_growing: MakeGrowing, rule: bool) -> None:
    """A adds D and E without waiting. A, D and E are a majority of five, B and C of the three that they know."""
    cluster = grown(make_growing, "ABC", "D")
    complete_change(cluster, "A", learner("E"))
    cluster.add("E")
    cluster.settle()
    for name in "ADE":
        for other in "BC":
            cluster.disconnect(name, other)
    for name in "DE":
        cluster.change("A", voter(name))
        cluster.tick("A")
    cluster.pump("ADE", rounds=20, step=A_HEARTBEAT_LATER)
    cluster.stand("B", "BC")
    one, two = write(cluster, "A", ["one"]), write(cluster, "B", ["two"])
    cluster.pump(rounds=20, step=A_HEARTBEAT_LATER)
    assert two == ["two"]
    assert one == ([] if rule else ["one"])


@with_and_without(RECOVERY_AT_ANY_TIME)
def test_no_recovery_ends_during_a_change(make_growing: MakeGrowing, rule: bool) -> None:
    """D has voted for C and then lost its disk. A removes C. If D recovered now, C could still win with the vote of D
    that D has forgotten, while D acknowledges entries of A."""
    cluster = make_growing("ABCD")
    cluster.crash("D")
    cluster.wipe("D")
    cluster.start_and_connect("D")
    cluster.isolate("C")
    cluster.settle("ABD")
    assert cluster.nodes["D"].recovering, "C has not confirmed the leader"
    cluster.disconnect("A", "B")
    cluster.change("A", without("C"))
    cluster.pump("AD", rounds=2, step=A_HEARTBEAT_LATER)
    # B confirms the leader, but the entry does not reach it.
    node = cluster.nodes["A"]
    assert node.members.pending
    node.recovery.set_goals(0, node.reads.committed())
    for peer in "BD":
        node.status.recovering_peers.discard("B")
        node.reads._rounds.echo(peer, 10**6)
    cluster.pump("AD", rounds=20, step=A_HEARTBEAT_LATER)
    assert cluster.nodes["D"].recovering is rule


# -- peers that don't know each other -----------------------------------------------------------------------------


def test_voters_elect_one_that_they_do_not_know_yet(make_growing: MakeGrowing) -> None:
    """C and D have missed that E became a voter. After A and B are lost, only E has the whole log."""
    cluster = grown(make_growing, "ABCD", "E")
    for name in "CD":
        cluster.isolate(name)
    done_at = cluster.change("A", voter("E"))
    acknowledged = write(cluster, "A", ["known to three of five"])
    cluster.pump("ABE", rounds=12, step=A_HEARTBEAT_LATER)
    assert (done_at, acknowledged) == ([None], ["known to three of five"])
    for name in "AB":
        cluster.crash(name)
    for name in "CD":
        cluster.heal(name)
    cluster.stand("E", "CDE")
    cluster.settle()
    assert cluster.leaders() == "E"
    assert [cluster.voters(name) for name in "CDE"] == ["ABCDE"] * 3
    assert cluster.values("C") == ["known to three of five"]


def test_a_removed_voter_that_does_not_know_it_disturbs_nobody(make_growing: MakeGrowing) -> None:
    cluster = make_growing("ABCD")
    cluster.isolate("D")
    complete_change(cluster, "A", without("D"))
    cluster.clock.now += LONG_AFTER
    term = cluster.nodes["A"].term
    cluster.heal("D")
    cluster.nodes["D"].core.set_election_deadline(0)
    cluster.settle(times=4)
    assert (cluster.leaders(), cluster.nodes["A"].term) == ("A", term)


def test_a_learner_never_stands_for_election(make_growing: MakeGrowing) -> None:
    cluster = grown(make_growing, "ABC", "D")
    cluster.crash("A")
    cluster.stand("D", "BCD")
    assert cluster.leaders() == ""
    cluster.stand("B", "BCD")
    assert cluster.leaders() == "B"


def test_a_new_machine_may_have_the_name_of_a_removed_one(make_growing: MakeGrowing) -> None:
    cluster = make_growing("ABC")
    cluster.crash("C")
    complete_change(cluster, "A", without("C"))
    assert cluster.nodes["B"].members.committed.has_removed("C", 1)
    complete_change(cluster, "A", learner("C"))
    cluster.directory.joinpath("C").rename(cluster.directory / "the dead machine")
    cluster.add("C", incarnation=2)
    cluster.settle()
    complete_change(cluster, "A", voter("C"))
    assert not cluster.nodes["C"].recovering
    assert not cluster.nodes["B"].members.committed.has_removed("C", 2)
    cluster.elect("C")
    assert cluster.leaders() == "C"


def test_sets_of_another_generation_and_malformed_ones_are_ignored(make_growing: MakeGrowing) -> None:
    node = make_growing("ABC").nodes["A"]
    identity = node.store.identity
    members = Membership(7, {"A": Member(), "B": Member("b:1", "https://b", False, 3)}, {"C": 2})
    encoded = encode(members, identity)
    assert decode(encoded, identity) == members
    assert Members(node.store, node.journal).effect.voters == frozenset("ABC")
    other = dataclasses.replace(identity, membership_generation=2)
    assert decode(encoded, other) is None
    for malformed in (b"", b"\xc0", encoded[:-3], encoded[:-1], None, 5, encode(Membership(1, {}), identity)):
        assert decode(malformed, identity) is None


# -- found by an audit --------------------------------------------------------------------------------------------


def hear(cluster: GrowingCluster, name: str, of: str) -> None:
    """`name` dials another peer, whose answer has the committed set."""
    cluster.nodes[name].membership_changes.adopt_committed(cluster.nodes[of].members.encoded())


@with_and_without(WITHOUT_STEPPING_DOWN)
def test_votes_of_the_earlier_set_elect_nobody_in_the_later_one(make_growing: MakeGrowing, rule: bool) -> None:
    """A asks six voters, and has one vote, when it hears that there are only five. With one more it would have three,
    but C, D and E have acknowledged a write without it."""
    cluster = make_growing("ABCDEF")
    cluster.elect("C")
    cluster.settle()
    assert cluster.nodes["C"].transfer_leadership("A")
    cluster.tick("C")
    for name in "BDEF":
        cluster.lose("C", name)
    cluster.deliver("C", "A")
    for name in "CDE":
        cluster.disconnect("A", name)
        cluster.disconnect("B", name)
    cluster.exchange("A", "F")
    for name in "CDE":
        cluster.disconnect("F", name)
    removed = cluster.change("C", without("F"))
    cluster.pump("CDE", rounds=4)
    acknowledged = write(cluster, "C", ["acknowledged"])
    cluster.pump("CDE", rounds=4)
    assert (removed, acknowledged) == ([None], ["acknowledged"])
    hear(cluster, "A", "C")
    cluster.exchange("A", "B")
    assert ("A" in cluster.leaders()) is not rule


@with_and_without(WITHOUT_STEPPING_DOWN)
def test_acknowledgements_of_the_earlier_set_commit_nothing_in_the_later_one(
    make_growing: MakeGrowing, rule: bool
) -> None:
    """A leads five voters, of which B has its entry. C leads the others, and removes two. B has that of C now."""
    cluster = make_growing("ABCDE")
    for name in "CDE":
        cluster.disconnect("A", name)
    acknowledged = write(cluster, "A", ["of A"])
    cluster.pump("AB", rounds=3)
    cluster.isolate("A")
    cluster.clock.now += 2.1
    stand(cluster, "C")
    cluster.pump("CDE", rounds=4)
    cluster.settle("BCDE")
    for name in "ED":
        assert cluster.change("C", without(name)) == []
        cluster.pump("BCDE", rounds=4)
    assert cluster.voters("C") == "ABC"
    hear(cluster, "A", "C")
    cluster.tick("A")
    cluster.tick("A")
    assert acknowledged == ([] if rule else ["of A"])


@with_and_without(BY_NAME, WITH_AN_EMPTY_STORE)
def test_a_new_machine_is_not_counted_as_the_removed_voter_of_its_name(make_growing: MakeGrowing, rule: bool) -> None:
    """C was away while D was added, and B removed and replaced by another B, which is empty. C and the new B are no
    majority, although C knows nothing else."""
    cluster = make_growing("ABC")
    cluster.isolate("C")
    complete_change(cluster, "A", learner("D"))
    cluster.add("D")
    cluster.disconnect("C", "D")
    cluster.settle()
    complete_change(cluster, "A", voter("D"))
    cluster.crash("B")
    complete_change(cluster, "A", without("B"))
    complete_change(cluster, "A", learner("B"))
    cluster.directory.joinpath("B").rename(cluster.directory / "the dead machine")
    cluster.add("B", incarnation=2)
    for name in "AD":
        for other in "BC":
            cluster.disconnect(name, other)
    cluster.connect("B", "C")
    cluster.stand("C", "BC")
    one, two = write(cluster, "A", ["by A"]), write(cluster, "C", ["by C"])
    cluster.pump("AD", rounds=10, step=A_HEARTBEAT_LATER)
    cluster.pump("BC", rounds=10, step=A_HEARTBEAT_LATER)
    assert (one, two) == (["by A"], [] if rule else ["by C"])


@with_and_without(AT_ANY_DEADLINE)
def test_only_a_voter_whose_promises_are_complete_stands(make_growing: MakeGrowing, rule: bool) -> None:
    """The registry began with A alone. With an empty disk, that is all that A knows; it must not lead on its own."""
    cluster = grown(make_growing, "A", "B")
    complete_change(cluster, "A", voter("B"))
    cluster.elect("B")
    cluster.settle()
    cluster.crash("A")
    cluster.wipe("A")
    cluster.start("A")
    cluster.nodes["A"].core.set_election_deadline(0)
    cluster.clock.now += LONG_AFTER
    cluster.nodes["A"].core.doTick(0)
    assert cluster.nodes["A"].is_leader is not rule


def test_a_snapshot_may_replace_a_change_that_reached_nobody(make_growing: MakeGrowing) -> None:
    """A appends a change, and is cut off. B leads on and compacts its log."""
    cluster = grown(make_growing, "ABC", "D")
    for name in "BC":
        cluster.disconnect("A", name)
    cluster.change("A", voter("D"))
    cluster.pump("A", rounds=2)
    assert cluster.voters("A") == "ABCD"
    cluster.isolate("A")
    cluster.stand("B", "BCD")
    cluster.settle("BCD")
    write(cluster, "B", [f"value{number}" for number in range(60)])
    cluster.pump("BCD", rounds=60, step=A_HEARTBEAT_LATER)
    cluster.heal("A")
    cluster.settle(times=6)
    assert cluster.values("A") == cluster.values("B")
    assert (cluster.voters("A"), cluster.dead) == ("ABC", {})
