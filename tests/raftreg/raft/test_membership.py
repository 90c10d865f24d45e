"""A changed voter set: an incomplete change has no second leader, loses no committed entry and reuses no term.

Each rule of `raftreg.raft.voter_set` is run on and off; without it the schedule ends in the fault that it prevents.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftreg.config import Limits
from raftreg.offline.recovery import begin_epoch, begin_epoch_entry
from raftreg.offline.voter_change import change_store
from raftreg.raft.journal import Journal
from raftreg.raft.membership import Member, Members, Membership, encode, present_identity
from raftreg.raft.node import RaftNode
from raftreg.raft.voter_set import Standing, VoterSet
from raftreg.state.encoding.tables import read_head, write_head
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import initialise
from raftreg.storage.records import Position
from raftreg.storage.store import Store
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    LONG_AFTER,
    SMALL_SNAPSHOTS,
    Cluster,
    led,
    stand,
    with_and_without,
    write,
)

MAP_BYTES = 1 << 26
LONG_LOG = Limits(snapshot_chunk_bytes=64)


class ChangingCluster(Cluster):
    """Voters of several generations in one network: as `peer_links`, it connects those of the same voter set only."""

    def __init__(self, directory: Path, names: str, starting: str = "", limits: Limits = SMALL_SNAPSHOTS) -> None:
        super().__init__(directory, starting or names, limits=limits)
        self.names = names

    def start(self, name: str) -> RaftNode:
        store = Store(self.directory / name, map_size_bytes=MAP_BYTES, peer=name)
        return self.run(name, RaftNode, store, lambda reason: self.dead.__setitem__(name, reason))

    def connect(self, a: str, b: str) -> None:
        one, two = (self.nodes[name].store.identity for name in (a, b))
        if (one.peers, one.membership_generation, one.epoch) == (two.peers, two.membership_generation, two.epoch):
            super().connect(a, b)

    def stop_all(self) -> None:
        for name in list(self.nodes):
            self.crash(name)

    def change(self, names: Iterable[str], to: Iterable[str]) -> None:
        """What `raftreg peer rewrite` does to the stores of these stopped voters."""
        for name in names:
            store = Store(self.directory / name, map_size_bytes=MAP_BYTES)
            change_store(store, to)
            store.close()

    def grow(self, voters: str, new: str, *, recovering: bool) -> None:
        """Stop these voters and add new ones with empty stores."""
        self.stop_all()
        self.change(voters, to=voters + new)
        for name in new:
            self.add(name, voters + new, voters, recovering=recovering)

    def add(self, name: str, to: str, previous: str, *, recovering: bool, generation: int = 2, epoch: int = 1) -> None:
        """The empty store of a new voter."""
        initialise(
            self.directory / name,
            cluster_id="test",
            peer=name,
            peers=to,
            recovering=recovering,
            epoch=epoch,
            membership_generation=generation,
            previous_peers=previous,
        )

    def start_all(self, names: str) -> None:
        for name in names:
            self.start(name)
        for a in names:
            for b in names:
                if a < b:
                    self.connect(a, b)

    def leaders(self) -> set[str]:
        return {name for name, node in self.nodes.items() if node.is_leader}


MakeChanging = Callable[..., ChangingCluster]


@pytest.fixture
def make_changing(make_cluster: Any) -> MakeChanging:
    return lambda names, **options: make_cluster(names, kind=ChangingCluster, **options)


settle = VoterSet._settle
# Every voter elects from the start, by the rule of Raft alone.
WITHOUT_MEETING_ANYBODY = VoterSet, "_settle_if_met", VoterSet.settle_on_own_log
# A majority of the set before must be met; what it holds is not looked at.
WITH_THE_MEETING_ONLY = VoterSet, "_settle", lambda voters, _floor: settle(voters, Standing(0, 0, 0))
WITHOUT_THE_TERM = VoterSet, "_settle", lambda voters, floor: settle(voters, floor._replace(term=0))


def written(cluster: Cluster, leader: str, values: list[str], among: str) -> list[str]:
    acknowledged = write(cluster, leader, values)
    cluster.pump(among, rounds=40, step=A_HEARTBEAT_LATER)
    return acknowledged


def campaign(cluster: ChangingCluster, name: str, among: str) -> None:
    """Let `name` alone stand some times, by way of the pre-vote, as far as the rule lets it."""
    cluster.clock.now += LONG_AFTER
    for _ in range(4):
        for other in cluster.nodes.values():
            other.core.set_election_deadline(cluster.clock.now + 3)
        if not cluster.nodes[name].is_leader:
            cluster.nodes[name].core.set_election_deadline(0)
        cluster.pump(among, rounds=4)


@with_and_without(WITHOUT_MEETING_ANYBODY)
def test_a_shrinking_that_was_done_on_two_of_five_machines_has_no_second_leader(
    make_changing: MakeChanging, rule: bool
) -> None:
    """A and B start in the set of three, C, D and E still in that of five: each would have its own majority."""
    cluster = led(make_changing, "ABCDE")
    cluster.stop_all()
    cluster.change("AB", to="ABC")
    cluster.start_all("ABCDE")
    campaign(cluster, "A", "AB")
    campaign(cluster, "C", "CDE")
    old, new = write(cluster, "C", ["old"]), write(cluster, "A", ["new"])
    cluster.pump(rounds=20, step=A_HEARTBEAT_LATER)
    assert cluster.leaders() == ({"C"} if rule else {"A", "C"})
    assert (old, new) == (["old"], [] if rule else ["new"])
    assert (cluster.nodes["A"].voters.waits_for() is not None) is rule


@with_and_without(WITH_THE_MEETING_ONLY)
def test_in_a_smaller_set_no_voter_leads_without_the_entries_that_removed_voters_committed(
    make_changing: MakeChanging, rule: bool
) -> None:
    """C, D and E have a write that A and B lack. A, B and C stay; all three meet, then C is cut off."""
    cluster = led(make_changing, "ABCDE", by="C")
    for name in "AB":
        cluster.isolate(name)
    assert written(cluster, "C", ["kept"], "CDE") == ["kept"]
    cluster.stop_all()
    cluster.change("ABC", to="ABC")
    cluster.start_all("ABC")
    assert all(cluster.nodes[name].voters.settled for name in "ABC")
    cluster.isolate("C")
    campaign(cluster, "A", "AB")
    assert cluster.leaders() == (set() if rule else {"A"})
    if not rule:
        assert written(cluster, "A", ["instead"], "AB") == ["instead"]
        assert cluster.values("B") == ["instead"]  # "kept" was acknowledged
        return
    cluster.heal("C")
    campaign(cluster, "C", "ABC")
    cluster.pump(rounds=40, step=A_HEARTBEAT_LATER)
    assert [cluster.values(name) for name in "ABC"] == [["kept"]] * 3


@pytest.mark.slow
@with_and_without(WITHOUT_THE_TERM)
def test_a_term_of_the_set_before_is_never_led_in_again(make_changing: MakeChanging, rule: bool) -> None:
    """E led in the last term with the votes of C, D and itself; its entry reached D alone. A leads in the new set."""
    cluster = led(make_changing, "ABCDEFGH", starting="ABCDE", limits=LONG_LOG)
    for name in "AB":
        cluster.isolate(name)
    cluster.clock.now += LONG_AFTER
    stand(cluster, "E")
    for voter in "CD":
        cluster.exchange("E", voter)
    cluster.isolate("C")  # what E writes reaches D alone
    stale = cluster.nodes["E"].term
    assert cluster.leaders() == {"A", "E"}
    assert cluster.nodes["A"].term == stale - 1
    written(cluster, "E", ["uncommitted"], "DE")
    cluster.stop_all()
    cluster.change("ABCD", to="ABCDFGH")
    for name in "FGH":
        cluster.add(name, "ABCDFGH", "ABCDE", recovering=False)
    cluster.start_all("ABCFGH")
    cluster.isolate("C")  # all have met it; now no voter learns its term
    campaign(cluster, "A", "ABFGH")
    assert cluster.leaders() == {"A"}
    assert written(cluster, "A", ["one", "two"], "ABFGH") == ["one", "two"]
    assert (cluster.nodes["A"].term > stale) is rule
    cluster.start_and_connect("D")
    cluster.pump("ABDFGH", rounds=60, step=A_HEARTBEAT_LATER)
    assert (cluster.values("D") == cluster.values("A")) is rule


@pytest.mark.slow
def test_two_empty_voters_join_three_and_count_once_they_have_caught_up(make_changing: MakeChanging) -> None:
    cluster = led(make_changing, "ABCDE", starting="ABC")
    assert written(cluster, "A", ["before"], "ABC") == ["before"]
    cluster.grow("ABC", "DE", recovering=True)
    cluster.start_all("BCDE")
    for name in "BCDE":
        campaign(cluster, name, "BCDE")
    assert cluster.leaders() == set()  # two of five, and two who may have forgotten what they never knew
    cluster.start_and_connect("A")
    campaign(cluster, "A", "ABCDE")
    assert cluster.leaders() == {"A"}
    acknowledged = written(cluster, "A", [f"after{number}" for number in range(20)], "ABCDE")
    assert len(acknowledged) == 20
    cluster.pump(rounds=60, step=A_HEARTBEAT_LATER)
    assert {cluster.nodes[name].role for name in "DE"} == {"follower"}
    for name in "AB":
        cluster.crash(name)
    campaign(cluster, "D", "CDE")
    assert cluster.leaders() == {"D"}
    assert cluster.values("D") == ["before", *acknowledged]


def test_a_single_voter_becomes_three_and_only_a_log_with_everything_leads(make_changing: MakeChanging) -> None:
    """The two others are no majority without the new voters, so these vote at once, but only for a complete log."""
    cluster = make_changing("ABC", starting="A")
    cluster.tick("A")
    cluster.pump()
    assert written(cluster, "A", ["alone"], "A") == ["alone"]
    cluster.grow("A", "BC", recovering=False)
    cluster.start_all("BC")
    campaign(cluster, "B", "BC")
    assert cluster.leaders() == set()
    cluster.start_and_connect("A")
    cluster.crash("A")
    campaign(cluster, "B", "BC")  # they have met A now, and know what they lack
    assert cluster.leaders() == set()
    cluster.start("A")
    cluster.connect("A", "B")
    campaign(cluster, "A", "AB")
    assert written(cluster, "A", ["together"], "AB") == ["together"]
    cluster.pump("AB", rounds=40, step=A_HEARTBEAT_LATER)
    cluster.crash("A")
    cluster.connect("B", "C")
    campaign(cluster, "B", "BC")
    assert cluster.leaders() == {"B"}
    cluster.pump("BC", rounds=40, step=A_HEARTBEAT_LATER)
    assert cluster.values("C") == ["alone", "together"]


def test_a_voter_that_met_no_previous_voter_votes_once_it_follows_a_leader_of_the_new_set(
    make_changing: MakeChanging,
) -> None:
    cluster = make_changing("ABC", starting="A")
    cluster.tick("A")
    cluster.pump()
    cluster.grow("A", "BC", recovering=False)
    cluster.start_all("ABC")
    cluster.crash("C")
    campaign(cluster, "A", "AB")
    cluster.pump("AB", rounds=40, step=A_HEARTBEAT_LATER)
    cluster.crash("A")
    forget_voters_met(cluster, "C")
    cluster.start("C")
    cluster.connect("B", "C")
    assert not cluster.nodes["C"].voters.settled
    campaign(cluster, "B", "BC")
    assert cluster.leaders() == set()
    cluster.start("A")
    cluster.connect("A", "B")
    campaign(cluster, "B", "AB")
    assert cluster.leaders() == {"B"}
    cluster.pump(rounds=40, step=A_HEARTBEAT_LATER)
    assert cluster.nodes["C"].voters.settled


def forget_voters_met(cluster: ChangingCluster, name: str) -> None:
    """As if the voter had never met another one."""
    store = Store(cluster.directory / name, map_size_bytes=MAP_BYTES)
    store.txn.delete(b"voters_met", db=store._meta)
    store.commit()
    store.close()


def test_whom_a_voter_has_met_survives_its_restart(make_changing: MakeChanging) -> None:
    cluster = led(make_changing, "ABCDE")
    cluster.stop_all()
    cluster.change("ABCDE", to="ABC")
    cluster.start_all("ABC")
    cluster.pump(rounds=1)
    cluster.stop_all()
    cluster.start_all("AB")
    campaign(cluster, "A", "AB")
    assert cluster.leaders() == {"A"}


def test_a_change_of_the_set_is_all_or_nothing_in_a_store(tmp_path: Path) -> None:
    initialise(tmp_path, cluster_id="test", peer="A", peers="ABC")
    store = Store(tmp_path, map_size_bytes=MAP_BYTES)
    store.put_positions({"B": Position(3, 7, "b"), "C": Position(3, 9, "c")})
    store.commit()
    store.commit = lambda: None  # type: ignore[method-assign]
    change_store(store, "ABD")
    store.close()
    store = Store(tmp_path, map_size_bytes=MAP_BYTES, peers="ABC")
    assert store.identity.membership_generation == 1
    change_store(store, "ABD")
    store.close()
    with pytest.raises(StoreError, match="run it again"):
        Store(tmp_path, map_size_bytes=MAP_BYTES, peers="ABC")
    store = Store(tmp_path, map_size_bytes=MAP_BYTES, peers="ABD")
    assert (store.identity.membership_generation, store.identity.previous_peers) == (2, ("A", "B", "C"))
    assert store.positions() == {"B": (3, 7, "b")}
    store.close()


def test_a_change_on_stopped_voters_starts_from_the_set_that_the_log_has_made(tmp_path: Path) -> None:
    """A grew to A, B and C while stopped. Later the running registry replaced A by D."""
    initialise(tmp_path, cluster_id="test", peer="B", peers="ABC", membership_generation=2, previous_peers="A")
    store = Store(tmp_path, map_size_bytes=MAP_BYTES)
    assert present_identity(store).previous_peers == ("A",)
    members = {"B": Member(), "C": Member(), "D": Member(incarnation=9)}
    store.put_members(encode(Membership(10, members, {"A": 1}), store.identity))
    store.commit()
    identity = present_identity(store)
    assert (identity.peers, identity.previous_peers) == (("B", "C", "D"), ())
    change_store(store, "BCE")
    after = Members(store, Journal(store)).committed
    assert [after.has_removed(name, 1) for name in "ABCDE"] == [True, False, False, True, False]
    assert after.has_removed("D", 9)
    store.close()


def test_a_survivor_begins_the_epoch_before_entries_that_may_not_be_committed(make_changing: MakeChanging) -> None:
    """C is what is left of A, B and C. In place of its last entry, A and B may have committed another one, and may have
    given the same image numbers to somebody else. So that entry gets its numbers in an epoch of its own."""
    cluster = led(make_changing, "ABC", by="C")
    assert written(cluster, "C", ["kept"], "ABC") == ["kept"]
    cluster.propose("C", "perhaps", [])
    cluster.tick("C")
    cluster.stop_all()
    for name in "AB":
        shutil.rmtree(cluster.directory / name)
    store = Store(cluster.directory / "C", map_size_bytes=MAP_BYTES)
    write_head(store.view(), read_head(store.view()))  # a state without a head would need a migration
    begin_epoch(store, 3, id_floor=1000, now_us=1)
    change_store(store, "ABC")
    store.close()
    for name in "AB":
        cluster.add(name, "ABC", "C", recovering=False, epoch=3, generation=3)
    cluster.start_all("ABC")
    campaign(cluster, "A", "ABC")
    campaign(cluster, "C", "ABC")
    assert cluster.leaders() == {"C"}
    assert written(cluster, "C", ["after"], "ABC") == ["after"]
    cluster.pump(rounds=40, step=A_HEARTBEAT_LATER)
    theirs, ours = (begin_epoch_entry(epoch, 1000, 1)[1:] for epoch in (2, 3))
    for name in "ABC":
        assert [*raw_values(cluster, name)] == [b"kept", theirs, b"perhaps", ours, b"after"]
    cluster.crash("C")
    campaign(cluster, "B", "AB")
    assert cluster.leaders() == {"B"}


def raw_values(cluster: Cluster, name: str) -> Iterator[bytes]:
    for _, value in cluster.nodes[name].store.view().scan(b"value:", b"value:\xff"):
        yield bytes(value)
