"""Snapshots that take long: links that flap, writes that go on, logs that grow, disks that spoil or lack room. The peer
that lags gets in all the same, and what is kept or under way for it has a bound.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftreg.config import Limits
from raftreg.raft import snapshot_spool, transport
from raftreg.raft.append_window import AppendWindow
from raftreg.raft.snapshots import Snapshots
from raftreg.service.settings import ConfigError
from raftreg.storage.store import Store
from tests.harness.raft.snapshots import one_round
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    SMALL_SNAPSHOTS,
    Cluster,
    MakeCluster,
    behind_a_snapshot,
    led,
    takes_a_write,
    with_and_without,
    write,
)

FLAPS = 25
ROUNDS_BETWEEN_FLAPS = 8


@with_and_without((transport, "snapshot_held", lambda _message: None))
def test_a_snapshot_arrives_over_a_link_that_never_holds_long_enough_for_the_whole(
    make_cluster: MakeCluster, rule: bool
) -> None:
    """C says what it holds, and is sent the rest; beginning anew each time, it would never see the end."""
    cluster = behind_a_snapshot(make_cluster, values=200)
    follower = cluster.nodes["C"]
    for _ in range(FLAPS):
        cluster.heal("C")
        for _ in range(ROUNDS_BETWEEN_FLAPS):
            one_round(cluster, "A", to="C", frames=6)
        if follower.snapshots.installed:
            break
        cluster.isolate("C")
    assert (follower.snapshots.installed == 1) is rule
    if rule:
        cluster.settle()
        assert cluster.values("C") == cluster.values("A")


def test_a_rest_that_was_promised_is_not_taken_from_another_snapshot(make_cluster: MakeCluster) -> None:
    """The leader's copy is another one when C is back: C takes that from its beginning."""
    cluster = behind_a_snapshot(make_cluster, values=60)
    cluster.heal("C")
    for _ in range(4):
        one_round(cluster, "A", to="C", frames=3)
    held = cluster.nodes["C"].snapshots.held()
    assert held is not None
    cluster.isolate("C")
    cluster.nodes["A"].snapshots.spool.drop()
    cluster.propose("A", "later", [])
    cluster.pump("AB", rounds=4, step=A_HEARTBEAT_LATER)
    cluster.heal("C")
    cluster.settle(times=2)
    assert cluster.nodes["C"].snapshots.installed == 1
    assert cluster.values("C") == cluster.values("A")


def write_while_c_receives(cluster: Cluster, *, rounds: int, each: int) -> None:
    for round_ in range(rounds):
        write(cluster, "A", [f"during{round_}-{number}" for number in range(each)])
        cluster.pump(rounds=1, step=A_HEARTBEAT_LATER / 4)


@pytest.mark.slow
@with_and_without((Snapshots, "_needed_from", lambda _self: None))
def test_writes_at_full_speed_do_not_keep_a_peer_out(make_cluster: MakeCluster, rule: bool) -> None:
    """While C takes a snapshot, the log is kept from there on; else C would need the next one when it has this one."""
    cluster = behind_a_snapshot(make_cluster, values=200)
    cluster.heal("C")
    write_while_c_receives(cluster, rounds=120, each=4)
    caught_up = cluster.nodes["C"].applied >= cluster.nodes["A"].applied - 40
    assert (caught_up and cluster.nodes["C"].snapshots.installed == 1) is rule
    if rule:
        cluster.settle()
        assert cluster.values("C") == cluster.values("A")
        cluster.propose("A", "last", [])
        cluster.settle()
        assert len(cluster.log("A")) < 10, "what was kept for C is trimmed when C has it"


@pytest.mark.parametrize("link_breaks", [False, True])
def test_a_log_that_grows_out_of_bounds_is_trimmed_and_the_peer_begins_again(
    make_cluster: MakeCluster, link_breaks: bool
) -> None:
    limits = replace(SMALL_SNAPSHOTS, log_keep_bytes=500, log_serving_bytes_max=2_000, snapshot_resume_s=1000.0)
    cluster = behind_a_snapshot(make_cluster, values=200, limits=limits)
    cluster.heal("C")
    leader = cluster.nodes["A"]
    longest = 0
    for round_ in range(60):
        write(cluster, "A", [f"during{round_}-{number}" for number in range(4)])
        one_round(cluster, "A", to="C", frames=1)
        longest = max(longest, leader.journal.bytes)
        if leader.snapshots.problem.text is not None:
            break
    assert "log_serving_bytes_max" in (leader.snapshots.problem.text or "")
    assert longest < 3_000
    if link_breaks:  # then no data in flight can complete its log
        cluster.isolate("C")
        cluster.heal("C")
        cluster.settle()
    cluster.settle(times=2)
    assert cluster.values("C") == cluster.values("A")
    assert leader.snapshots.problem.text is None


# -- the log in pieces --------------------------------------------------------------------------------------------

WINDOW = 4_000
ENTRY = "x" * 500


@with_and_without(
    (AppendWindow, "is_full", lambda *_: False), (AppendWindow, "cut", lambda _self, _peer, entries: entries)
)
def test_a_lagging_peer_gets_the_log_in_pieces(make_cluster: MakeCluster, rule: bool) -> None:
    """All at once would break its link, or keep it in one tick until its process ends; writes go on meanwhile."""
    limits = Limits(append_window_bytes=WINDOW)
    cluster = led(make_cluster, limits=limits)
    cluster.isolate("C")
    write(cluster, "A", [f"{number}{ENTRY}" for number in range(100)])
    cluster.pump("AB", rounds=6, step=A_HEARTBEAT_LATER)
    cluster.heal("C")
    most = resets = 0
    for round_ in range(80):
        cluster.propose("A", f"during{round_}", [])
        cluster.tick("A", after=A_HEARTBEAT_LATER / 4)
        cluster.exchange("A", "B")
        entries = [entry for m in cluster.in_flight("A", "C") for entry in m.get("entries", [])]
        most = max(most, sum(len(entry[0]) for entry in entries))
        cluster.deliver("A", "C")
        resets += sum(m.get("reset", False) for m in cluster.in_flight("C", "A"))
        cluster.deliver("C", "A")
    assert (most <= WINDOW + 2 * len(ENTRY)) is rule
    assert resets <= 3
    cluster.settle()
    assert cluster.values("C") == cluster.values("A")


def test_unacknowledged_entries_of_an_earlier_term_do_not_delay_a_peer(make_cluster: MakeCluster) -> None:
    cluster = led(make_cluster, limits=Limits(append_window_bytes=WINDOW))
    write(cluster, "A", [f"{number}{ENTRY}" for number in range(30)])
    cluster.tick("A")
    assert cluster.nodes["A"].transport._window.is_full("C")
    cluster.lose("A", "C")
    cluster.pump("AB", rounds=4, step=A_HEARTBEAT_LATER)
    cluster.elect("B", voters="ABC", after=5)
    cluster.settle()
    cluster.elect("A", after=5)
    assert takes_a_write(cluster, "A")
    assert cluster.values("C") == cluster.values("A")


# -- disks --------------------------------------------------------------------------------------------------------


@with_and_without((snapshot_spool, "check", lambda _chunk: None))
def test_a_spool_that_the_disk_spoilt_is_copied_again(make_cluster: MakeCluster, rule: bool) -> None:
    cluster = behind_a_snapshot(make_cluster, values=40, limits=replace(SMALL_SNAPSHOTS, snapshot_retry_s=1.0))
    cluster.prepare_snapshot("A")
    (path,) = (cluster.directory / "A" / "spool").iterdir()
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    cluster.heal("C")
    for _ in range(80):
        one_round(cluster, "A", to="C")
    assert (cluster.nodes["C"].snapshots.installed == 1) is rule
    assert (cluster.values("C") == cluster.values("A")) is rule


def test_no_copy_is_begun_on_a_disk_without_room_for_it(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is said in the status, and tried again after a while."""
    cluster = behind_a_snapshot(make_cluster, values=40, limits=replace(SMALL_SNAPSHOTS, snapshot_retry_s=2.0))
    leader = cluster.nodes["A"]
    free_disk_bytes = Store.free_disk_bytes
    monkeypatch.setattr(Store, "free_disk_bytes", lambda _self: 1000)
    cluster.heal("C")
    for _ in range(10):
        one_round(cluster, "A", to="C")
    assert "disk lacks" in (leader.snapshots.spool.problem.text or "")
    assert list((cluster.directory / "A" / "spool").iterdir()) == []
    monkeypatch.setattr(Store, "free_disk_bytes", free_disk_bytes)
    for _ in range(40):
        one_round(cluster, "A", to="C")
    assert cluster.values("C") == cluster.values("A")
    assert leader.snapshots.spool.problem.text is None


def test_peers_that_wait_for_a_snapshot_are_asked_once_per_heartbeat(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their resets are no reason to write to them at once: both would answer without a pause, for a minute."""
    cluster = behind_a_snapshot(make_cluster, values=40)
    monkeypatch.setattr(Store, "free_disk_bytes", lambda _self: 1000)
    cluster.crash("B")
    cluster.wipe("B")
    cluster.start_and_connect("B")
    cluster.heal("C")
    cluster.pump(rounds=3, step=A_HEARTBEAT_LATER)
    cluster.tick("A")
    frames = 0
    for _ in range(30):
        for follower in "BC":
            frames += len(cluster.deliver("A", follower)) + len(cluster.deliver(follower, "A"))
    assert cluster.nodes["A"].is_leader
    assert frames < 20


def test_rows_of_many_chunks_are_committed_together(make_cluster: MakeCluster) -> None:
    """A sync for each chunk would make an installation many times as long."""
    cluster = behind_a_snapshot(
        make_cluster, values=100, limits=replace(SMALL_SNAPSHOTS, snapshot_commit_bytes=1 << 20)
    )
    cluster.heal("C")
    follower = cluster.nodes["C"]
    commits: list[float] = []
    chunks, subscribed = 0, False
    while not follower.snapshots.installed:
        cluster.tick("A", after=A_HEARTBEAT_LATER)
        cluster.deliver("C", "A")
        for message in cluster.in_flight("A", "C"):
            chunks += message.get("serialized") is not None
        cluster.deliver("A", "C")
        cluster.exchange("A", "B")
        if chunks > 4 and not subscribed:
            subscribed = True
            follower.on_commit(commits.append)
        assert chunks < 1000
    assert chunks > 20
    assert len(commits) < 4
    cluster.settle()
    assert cluster.values("C") == cluster.values("A")


def test_a_spool_is_deleted_when_no_peer_was_served_from_it_for_a_while(make_cluster: MakeCluster) -> None:
    cluster = behind_a_snapshot(make_cluster, values=40)
    cluster.prepare_snapshot("A")
    spools = cluster.directory / "A" / "spool"
    assert len(list(spools.iterdir())) == 1
    cluster.heal("C")
    cluster.settle()
    assert cluster.nodes["C"].snapshots.installed == 1
    cluster.pump(rounds=40, step=A_HEARTBEAT_LATER)
    assert list(spools.iterdir()) == []


def test_limits_that_leave_the_log_no_room_during_a_snapshot_are_refused() -> None:
    """The log stays at twice the kept size, so every snapshot would be given up."""
    with pytest.raises(ConfigError, match=r"a third of limits\.log_serving_bytes_max"):
        Limits(log_keep_bytes=4000, log_serving_bytes_max=8000)
