"""What a leader refuses before it changes the voters: `raftreg.peer.voter_changes`."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftreg.config import Limits, Timing
from raftreg.errors import BadRequest, Conflict, NoQuorum, NotFound, OutcomeUnknown, Unavailable
from raftreg.links.addresses import Addresses
from raftreg.peer.voter_changes import VoterChanges
from raftreg.raft.membership import MEMBERS_MAX
from raftreg.storage.program import REGISTRY
from tests.harness.raft.membership import GrowingCluster, MakeGrowing, complete_change, learner, make_growing, without
from tests.harness.raft.voters import LONG_AFTER, make_cluster, write

__all__ = ["make_cluster", "make_growing"]  # fixtures


def changes_of(cluster: GrowingCluster, name: str) -> VoterChanges:
    raft = cluster.nodes[name]
    peer = SimpleNamespace(
        raft=raft,
        addresses=Addresses(name, raft.members, {}, {}),
        links=None,
        store=SimpleNamespace(program=REGISTRY),
        limits=Limits(),
        timing=Timing(),
        wake=lambda: None,
    )
    return VoterChanges(cast("Any", peer))


async def test_a_learner_that_has_acknowledged_nothing_is_not_promoted(make_growing: MakeGrowing) -> None:
    """A short log is no sign that it has caught up."""
    cluster = make_growing("A")
    assert write(cluster, "A", ["value"]) == []
    complete_change(cluster, "A", learner("B"))
    cluster.add("B")
    with pytest.raises(Unavailable, match="B still lacks"):
        await changes_of(cluster, "A").promote("B")


async def test_a_new_leader_first_hears_from_the_others(make_growing: MakeGrowing) -> None:
    """It can't know yet who is up to date, and asks for another attempt."""
    cluster = make_growing("ABC")
    for name in "BC":
        cluster.nodes["A"].core.forget_match(name)
    with pytest.raises(NoQuorum, match="waits for the first response from B"):
        await changes_of(cluster, "A").remove("C")
    cluster.settle()
    cluster.isolate("B")
    with pytest.raises(Conflict, match="Start B"):
        await changes_of(cluster, "A").remove("C")


async def test_a_learner_is_not_promoted_for_the_log_of_a_removed_namesake(make_growing: MakeGrowing) -> None:
    """The link to the removed peer lasts a moment longer. The new one has nothing yet, and would have to recover."""
    cluster = make_growing("ABC")
    complete_change(cluster, "A", without("C"))
    complete_change(cluster, "A", learner("C"))
    assert cluster.nodes["A"].match_index("C") == cluster.nodes["A"].journal.last_index
    with pytest.raises(Unavailable, match="C is not connected yet"):
        await changes_of(cluster, "A").promote("C")


async def test_a_voter_whose_link_only_looks_open_is_no_part_of_the_new_quorum(make_growing):
    cluster = make_growing("ABC")
    removal = asyncio.create_task(changes_of(cluster, "A").remove("C"))
    await asyncio.sleep(0)
    cluster.settle("AC")
    assert cluster.voters("A") == "ABC"
    cluster.isolate("B")
    with pytest.raises(Conflict, match="Start B"):
        await removal


async def started(change):
    """The task of a change that has run until its first wait."""
    task = asyncio.create_task(change)
    await asyncio.sleep(0)
    return task


async def add_learner_d(cluster, changes):
    addition = await started(changes.add("D", "d:1", "https://d:2"))
    cluster.settle()
    await addition


@pytest.mark.parametrize(
    ("action", "arguments", "error", "remedy"),
    [
        ("remove", ["X"], NotFound, "the peers are A, B, C, D"),
        ("add", ["D", "e:1", "https://e:2"], Conflict, "exists already, at d:1: `raftreg peer move`.*peer replace"),
        ("add", ["O", "e:1", "https://e:2"], Conflict, "is an observer"),
        ("add", ["E/", "e:1", "https://e:2"], BadRequest, "use up to 63 letters"),
        ("add", ["E", "e:1", "https://d:1"], Conflict, "D has that address already"),
        ("add", ["E", "e", "https://e:2"], BadRequest, "raft must be HOST:PORT"),
        ("add", ["E", "e:1", "ftp://e:2"], BadRequest, "api must be https://HOST:PORT, not 'ftp://e:2'"),
        ("move", ["B", "e:1", "https://e:1"], BadRequest, "a port of its own"),
        ("move", ["B", "d:2", "https://e:1"], Conflict, "D has that address already"),
    ],
)
async def test_a_mistaken_change_is_refused_with_its_remedy(make_growing, action, arguments, error, remedy):
    cluster = make_growing("ABC", observers="O")
    changes = changes_of(cluster, "A")
    await add_learner_d(cluster, changes)
    before = cluster.nodes["A"].members.effect
    with pytest.raises(error, match=remedy):
        await getattr(changes, action)(*arguments)
    cluster.settle()
    assert cluster.nodes["A"].members.effect == before


async def test_a_repeated_change_succeeds_and_appends_nothing(make_growing):
    cluster = make_growing("ABC")
    changes = changes_of(cluster, "A")
    complete_change(cluster, "A", without("C"))
    await add_learner_d(cluster, changes)
    last_index = cluster.nodes["A"].journal.last_index
    await changes.remove("C")
    await changes.add("D", "d:1", "https://d:2")
    await changes.move("D", "d:1", "https://d:2")
    cluster.settle()
    assert cluster.nodes["A"].journal.last_index == last_index


@pytest.mark.parametrize(("names", "remedy"), [("ABC", "Start C first"), ("AB", "raftreg peer rewrite")])
async def test_a_voter_is_not_moved_if_its_restart_would_cost_the_quorum(make_growing, names, remedy):
    cluster = make_growing(names)
    if "C" in names:
        cluster.isolate("C")
    with pytest.raises(Conflict, match=f"B has to restart at its new address.*{remedy}"):
        await changes_of(cluster, "A").move("B", "b:1", "https://b:2")


async def test_a_removal_names_the_remaining_voter_that_stays_silent(make_growing):
    cluster = make_growing("ABC")
    removal = await started(changes_of(cluster, "A").remove("C"))
    cluster.clock.now += Limits().propose_deadline_s
    with pytest.raises(NoQuorum, match="gets no response from B"):
        await removal
    assert cluster.voters("A") == "ABC"


async def test_of_concurrent_changes_only_the_first_is_made(make_growing):
    cluster = make_growing("ABC")
    changes = changes_of(cluster, "A")
    first = await started(changes.add("D", "d:1", "https://d:2"))
    with pytest.raises(Unavailable, match="under way"):
        await changes.add("E", "e:1", "https://e:2")
    cluster.tick("A")
    with pytest.raises(Unavailable, match="not committed yet"):
        await changes.add("E", "e:1", "https://e:2")
    cluster.settle()
    await first
    assert set(changes.members()) == set("ABCD")


async def test_the_outcome_of_a_change_is_unknown_when_leadership_is_lost(make_growing):
    cluster = make_growing("ABC")
    addition = await started(changes_of(cluster, "A").add("D", "d:1", "https://d:2"))
    cluster.tick("A")
    cluster.isolate("A")
    cluster.elect("B", "BC", after=LONG_AFTER)
    cluster.heal("A")
    cluster.settle()
    with pytest.raises(OutcomeUnknown, match="leadership was lost"):
        await addition


def test_a_change_that_was_made_from_older_voters_is_refused(make_growing):
    cluster = make_growing("ABC")
    outdated = learner("E")(cluster.nodes["A"].members.effect)
    complete_change(cluster, "A", learner("D"))
    outcomes = cluster.change("A", lambda _members: outdated)
    cluster.settle()
    assert outcomes == ["the voters have changed meanwhile; try again"]
    assert cluster.nodes["A"].members.effect.learners == {"D"}


def test_the_number_of_peers_is_bounded(make_growing):
    cluster = make_growing("A")
    for number in range(MEMBERS_MAX - 1):
        complete_change(cluster, "A", learner(f"learner{number}"))
    outcomes = cluster.change("A", learner("further"))
    cluster.settle()
    assert outcomes == [f"there can be at most {MEMBERS_MAX} voters and learners"]
