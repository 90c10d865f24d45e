"""What a leader refuses before it changes the voters: `raftreg.peer.voter_changes`."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftreg.config import Limits, Timing
from raftreg.errors import Conflict, NoQuorum, Unavailable
from raftreg.links.addresses import Addresses
from raftreg.peer.voter_changes import VoterChanges
from raftreg.storage.program import REGISTRY
from tests.harness.raft.membership import GrowingCluster, MakeGrowing, done, learner, make_growing, without
from tests.harness.raft.voters import make_cluster, write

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
    )
    return VoterChanges(cast("Any", peer))


async def test_a_learner_that_has_acknowledged_nothing_is_not_promoted(make_growing: MakeGrowing) -> None:
    """A short log is no sign that it has caught up."""
    cluster = make_growing("A")
    assert write(cluster, "A", ["value"]) == []
    done(cluster, "A", learner("B"))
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
    done(cluster, "A", without("C"))
    done(cluster, "A", learner("C"))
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
