"""Simulated clusters whose membership changes while they run."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raftreg.raft.membership import Member, Membership
from raftreg.storage.identity import initialise
from tests.harness.raft.voters import LONG_AFTER, Cluster, led


class GrowingCluster(Cluster):
    """A simulated cluster in which peers can be added and removed while the others run."""

    def add(self, name: str, incarnation: int = 1, *, near: str = "") -> None:
        """Start a new peer on an empty disk, as after `raftreg join`. With `near`, connect it to that peer only."""
        initialise(
            self.directory / name, cluster_id="test", peer=name, peers=self.names, joined=True, incarnation=incarnation
        )
        self.start(name)
        if near:
            self.connect(near, name)
        else:
            self.heal(name)

    def change(self, leader: str, make: Callable[[Membership], Membership]) -> list[str | None]:
        """Ask a leader for a membership change. Return a list that will receive the outcome: None for success."""
        outcomes: list[str | None] = []
        self.nodes[leader].membership_changes.request(make(self.nodes[leader].members.effect), outcomes.append)
        return outcomes

    def voters(self, name: str) -> str:
        return "".join(sorted(self.nodes[name].members.effect.voters))

    def leaders(self) -> str:
        return "".join(sorted(name for name, node in self.nodes.items() if node.is_leader))

    def stand(self, name: str, among: str) -> None:
        """Let only `name` stand for election, with a pre-vote, while the peers `among` exchange frames."""
        self.clock.now += LONG_AFTER
        for _ in range(3):
            for node in self.nodes.values():
                node.core.set_election_deadline(self.clock.now + 3)
            if not self.nodes[name].is_leader:
                self.nodes[name].core.set_election_deadline(0)
            self.pump(among, rounds=4)


def learner(name: str) -> Callable[[Membership], Membership]:
    """Return the membership change that adds `name` as a learner."""
    return lambda members: members.with_member(name, new_learner(members, name))


def new_learner(members: Membership, name: str) -> Member:
    return Member(votes=False, incarnation=members.incarnation(name) + 1)


def without(name: str) -> Callable[[Membership], Membership]:
    """Return the membership change that removes `name`."""
    return lambda members: members.without(name)


MakeGrowing = Callable[..., GrowingCluster]


@pytest.fixture
def make_growing(make_cluster: Any) -> MakeGrowing:
    return lambda names, **options: led(make_cluster, names, kind=GrowingCluster, **options)


def complete_change(cluster: GrowingCluster, leader: str, make: Callable[[Membership], Membership]) -> None:
    """Request a membership change, let the cluster settle, and assert that the change succeeded."""
    outcomes = cluster.change(leader, make)
    cluster.settle()
    assert outcomes == [None]
