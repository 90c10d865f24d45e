"""Growth is refused while no majority of the voters has space for it, and no longer than that."""

from __future__ import annotations

import itertools

import pytest

from raftreg.raft import storage_reports
from raftreg.raft.storage_reports import StorageReports
from tests.harness.raft.voters import led, with_and_without


def report(cluster, full):
    for name, node in cluster.nodes.items():
        node.storage_reports.report(f"{name} is full" if name in full else None)
    cluster.settle()


def refusal(cluster, name="A"):
    return cluster.nodes[name].storage_reports.refusal()


@pytest.mark.parametrize("names", ["A", "ABC", "ABCDE"])
def test_every_voter_knows_whether_a_majority_has_space(make_cluster, names):
    cluster = led(make_cluster, names)
    for count in reversed(range(len(names) + 1)):
        for full in itertools.combinations(names, count):
            report(cluster, full)
            expected = {f"{name} is full" for name in full} if count > len(names) // 2 else {None}
            assert {refusal(cluster, name) for name in names} <= expected


def test_a_full_voter_stops_growth_when_the_quorum_needs_it(cluster):
    report(cluster, "B")
    cluster.crash("C")
    assert refusal(cluster) == "B is full"


def test_a_recovering_voter_does_not_replace_a_full_voter(cluster):
    report(cluster, "B")
    cluster.nodes["A"].status.recovering_peers.add("C")
    assert refusal(cluster) == "B is full"


@with_and_without((StorageReports, "forget", lambda *_: None))
def test_a_full_voter_that_restarts_with_room_is_no_longer_a_reason_to_refuse(cluster, rule):
    report(cluster, "BC")
    cluster.crash("B")
    cluster.start_and_connect("B")
    cluster.settle()
    assert (refusal(cluster) is None) is rule


def test_a_report_that_is_not_repeated_expires(cluster):
    report(cluster, "BC")
    cluster.pump(rounds=round(storage_reports.REPORT_VALID_S / 0.1) + 1, step=0.1)
    assert refusal(cluster) is None


def test_the_space_of_the_others_is_that_of_their_best_quorum(make_cluster, monkeypatch):
    cluster = led(make_cluster, "ABCDE")
    for name, free_bytes in zip("ABCDE", (99, 10, 20, 30, 40), strict=True):
        monkeypatch.setattr(cluster.nodes[name].store, "free_disk_bytes", lambda free_bytes=free_bytes: free_bytes)
    report(cluster, "")
    reports = cluster.nodes["A"].storage_reports
    assert reports.free_bytes_of_others() == 20
    cluster.crash("E")
    assert reports.free_bytes_of_others() == 10
    cluster.crash("D")
    assert reports.free_bytes_of_others() == 0


def test_a_voter_learns_of_the_space_of_others_as_soon_as_it_is_linked(cluster):
    cluster.crash("C")
    report(cluster, "B")
    cluster.start_and_connect("C")
    cluster.settle()
    assert cluster.nodes["C"].storage_reports.has_space("A")
    assert cluster.nodes["C"].storage_reports.of_others() == {"B": "B is full"}
