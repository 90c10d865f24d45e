"""Snapshots that break off: their rows are deleted again, named databases don't run out, the log is trimmed on, and
what goes wrong while one is installed ends the process.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace

import pytest

from raftreg.raft import snapshots
from raftreg.raft.snapshots import Snapshots
from raftreg.raft.transport import RaftTransport
from raftreg.storage.errors import StoreError
from raftreg.storage.store import Store
from tests.harness.raft.snapshots import diverged_then_behind_a_snapshot, one_round, served_by_b
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    SMALL_SNAPSHOTS,
    Cluster,
    MakeCluster,
    behind_a_snapshot,
    with_and_without,
)

SLOW_DELETION = replace(SMALL_SNAPSHOTS, reclaim_rows_max=1)
FLAPS = 30


def begin_a_snapshot(cluster: Cluster, leader: str, follower: str) -> None:
    """Some rows of a snapshot that it has nothing of arrive at the follower, no more."""
    held = cluster.nodes[follower].snapshots.held()
    for _ in range(20):
        one_round(cluster, leader, to=follower, frames=3)
        node = cluster.nodes.get(follower)
        if node is None or node.snapshots.held() not in (None, held):
            return


@pytest.mark.slow
@with_and_without((snapshots, "_ABANDONED_MAX", 1000))
def test_links_that_flap_during_a_snapshot_use_up_no_databases(make_cluster: MakeCluster, rule: bool) -> None:
    """Every attempt leaves rows behind, faster than they are deleted; a new attempt has to wait for that. The leader's
    copy is gone each time, so that there is no rest to be sent."""
    cluster = behind_a_snapshot(make_cluster, values=40, limits=SLOW_DELETION)
    most = 0
    for _ in range(FLAPS):
        cluster.heal("C")
        begin_a_snapshot(cluster, "A", "C")
        if "C" in cluster.dead:
            break
        most = max(most, cluster.nodes["C"].store.abandoned_generations)
        cluster.isolate("C")
        cluster.nodes["A"].snapshots.spool.drop()
    if not rule:
        assert "installing a snapshot failed" in cluster.dead["C"]
        return
    assert most == snapshots._ABANDONED_MAX + 1
    cluster.heal("C")
    for _ in range(600):
        one_round(cluster, "A", to="C")
        if cluster.nodes["C"].snapshots.installed and cluster.nodes["C"].store.abandoned_generations == 0:
            break
    assert cluster.nodes["C"].snapshots.installed == 1
    assert cluster.nodes["C"].store.abandoned_generations == 0
    assert cluster.values("C") == cluster.values("A")


@with_and_without((Snapshots, "_forget_unfinished", lambda _self: None))
def test_half_a_snapshot_is_deleted_when_its_sender_is_lost(make_cluster: MakeCluster, rule: bool) -> None:
    """The rest can never come: the next leader sends a voter a snapshot of its own."""
    cluster = behind_a_snapshot(make_cluster, values=40)
    cluster.heal("C")
    begin_a_snapshot(cluster, "A", "C")
    node = cluster.nodes["C"]
    assert node.snapshots.held()
    used = node.store.used_bytes()
    cluster.isolate("C")
    cluster.pump("C", rounds=40, step=A_HEARTBEAT_LATER)
    assert (not node.snapshots.held()) is rule
    assert (node.store.abandoned_generations == 0) is rule
    assert (node.store.used_bytes() < used) is rule
    cluster.heal("C")
    cluster.settle(times=2)
    assert cluster.values("C") == cluster.values("A")


class SlowLink:
    """A link between the leader A and C on which every frame takes a few rounds, as on a long way."""

    rounds = 3

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._ways = {way: deque[list[bytes]]() for way in (("A", "C"), ("C", "A"))}

    def round(self) -> None:
        self.cluster.tick("A", after=A_HEARTBEAT_LATER / 2)
        self.cluster.deliver("A", "B")
        self.cluster.deliver("B", "A")
        for way in self._ways:
            self._take_in(way)
        for way in self._ways:
            self._hand_out(way)

    def _take_in(self, way: tuple[str, str]) -> None:
        queue = self.cluster.queues[way]
        self._ways[way].append(list(queue))
        queue.clear()

    def _hand_out(self, way: tuple[str, str]) -> None:
        if len(self._ways[way]) <= self.rounds:
            return
        queue = self.cluster.queues[way]
        newer = list(queue)
        queue.clear()
        queue.extend(self._ways[way].popleft())
        self.cluster.deliver(*way)
        queue.extend(newer)


@pytest.mark.slow
@with_and_without((RaftTransport, "is_repeated_reset", lambda *_: False))
def test_a_late_reset_does_not_bring_a_snapshot_again_nor_hold_back_trimming(
    make_cluster: MakeCluster, rule: bool
) -> None:
    """Resets that were on their way when C got its last chunk would make the leader send the last chunks again."""
    cluster = behind_a_snapshot(make_cluster, values=200)
    cluster.heal("C")
    leader = cluster.nodes["A"]
    link = SlowLink(cluster)
    for _ in range(200):
        link.round()
    assert cluster.nodes["C"].snapshots.installed >= 1
    assert leader.match_index("C") == leader.journal.last_index
    assert (leader.snapshots.sent == 1) is rule
    for number in range(100):
        cluster.propose("A", f"later{number}", [])
        link.round()
    for _ in range(20):
        link.round()
    assert cluster.values("C") == cluster.values("A")
    assert leader.snapshots._senders == {}
    assert leader.snapshots._served == {}
    assert len(cluster.log("A")) < 10


@with_and_without()
def test_an_error_of_the_journal_during_an_installation_ends_the_process(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, rule: bool
) -> None:
    """pysyncobj swallows what goes wrong while it rebases the log: A would go on with a log that its disk lacks."""
    cluster = make_cluster("ABC")
    diverged_then_behind_a_snapshot(cluster, tail=100)
    follower = cluster.nodes["A"]
    put_log = Store.put_log

    def disk_fails(store: Store, index: int, term: int, command: bytes) -> None:
        if store is follower.store and store.generation > 1:
            raise StoreError("does not extend the log on disk")
        put_log(store, index, term, command)

    monkeypatch.setattr(Store, "put_log", disk_fails)
    if not rule:
        follower._applied_index = lambda _view: follower.applied
    acknowledged = served_by_b(cluster)
    assert acknowledged == []
    assert ("log and state disagree after a snapshot" in cluster.dead.get("A", "")) is rule
    if rule:
        cluster.start("A")
    node = cluster.nodes["A"]
    assert (node.store.load_log() == node.journal[:]) is rule
    assert (node.store.generation == 1) is rule
