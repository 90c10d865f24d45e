"""Leadership transfer, and waiting for the next leader: meanwhile no request is lost, and none has an unknown
outcome."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest

from raftreg import errors
from raftreg.peer.leadership import CONNECTING_MAX_S
from raftreg.service.logs import LINES_MAX, RepeatFilter
from tests.harness.raft.services import Request, Services, pass_time, settle_tasks, written
from tests.harness.raft.voters import (
    A_HEARTBEAT_LATER,
    LONG_AFTER,
    SMALL_SNAPSHOTS,
    TIMING,
    Cluster,
    MakeCluster,
    led,
    with_and_without,
)

WAIT_S = SMALL_SNAPSHOTS.leader_wait_s
AN_ELECTION_S = 3 * TIMING.raft_max_timeout_s


# -- a transfer ---------------------------------------------------------------------------------------------------


async def test_during_a_transfer_entries_under_way_commit_and_waiting_commands_go_to_the_successor(
    cluster: Cluster,
) -> None:
    a, b = Services(cluster, "A"), Services(cluster, "B")
    under_way = await a.write("under way").started()
    cluster.tick("A")
    transfer = await a.transfer("B").started()
    held = await a.write("held").started()
    await pass_time(cluster, 1)
    result = await transfer.outcome()
    assert (result["from"], result["to"]) == ("A", "B")
    assert 0 < result["took_s"] < 1
    assert await under_way.outcome() == [{"ok": "under way"}]
    sent_on = await held.outcome()
    assert isinstance(sent_on, errors.NotLeader)
    assert (sent_on.leader, sent_on.definite) == ("B", True)
    after = await b.write("after").started()
    await pass_time(cluster, 1)
    assert await after.outcome() == [{"ok": "after"}]
    assert written(cluster, "A") == written(cluster, "C") == ["under way", "after"]


@with_and_without()
async def test_without_holding_new_commands_a_transfer_leaves_some_of_them_in_doubt(
    cluster: Cluster, rule: bool
) -> None:
    """A command comes when the successor was already asked to stand, and is in the log of the one that is deposed."""
    a = Services(cluster, "A")
    await a.transfer("B").started()
    cluster.tick("A")
    if not rule:
        a.leadership.holding = False
    write = await a.write("late").started()
    (asked,) = [m for m in cluster.in_flight("A", "B") if m["type"] == "timeout_now"]
    cluster.queues[("A", "B")].clear()
    cluster.tick("A")
    cluster.queues[("A", "B")].clear()
    cluster.nodes["B"].receive("A", asked)
    cluster.tick("B")
    await pass_time(cluster, 1)
    assert isinstance(await write.outcome(), errors.NotLeader if rule else errors.OutcomeUnknown)


async def test_leadership_goes_to_the_voter_with_the_longest_log_that_does_not_recover(
    cluster: Cluster,
) -> None:
    a = Services(cluster, "A")
    cluster.isolate("C")
    write = await a.write("only on A and B").started()
    await pass_time(cluster, 1, among="AB")
    assert await write.outcome() == [{"ok": "only on A and B"}]
    cluster.heal("C")
    transfer = await a.transfer().started()
    await pass_time(cluster, 1)
    assert (await transfer.outcome())["to"] == "B"
    # C catches up; B, which leads now, counts it as one that may have forgotten promises.
    cluster.nodes["B"].status.recovering_peers.add("C")
    b = Services(cluster, "B")
    refused = await b.transfer("C").outcome()
    assert isinstance(refused, errors.TransferFailed)
    assert "C is recovering" in refused.message
    transfer = await b.transfer().started()
    await pass_time(cluster, 1)
    assert (await transfer.outcome())["to"] == "A"


async def test_a_lagging_voter_is_asked_to_lead_only_when_it_has_the_whole_log(cluster: Cluster) -> None:
    a = Services(cluster, "A")
    cluster.isolate("C")
    for number in range(5):
        write = await a.write(f"without C {number}").started()
        await pass_time(cluster, 0.2, among="AB")
        assert await write.outcome() == [{"ok": f"without C {number}"}]
    cluster.heal("C")
    transfer = await a.transfer("C").started()
    cluster.tick("A")
    assert not any(message["type"] == "timeout_now" for message in cluster.in_flight("A", "C"))
    await pass_time(cluster, 1)
    assert (await transfer.outcome())["to"] == "C"
    assert written(cluster, "C") == written(cluster, "B")


async def test_a_transfer_without_a_successor_ends_in_time_and_waiting_commands_are_applied(
    cluster: Cluster,
) -> None:
    """Messages from A to B are lost unnoticed; only commands that wait for the transfer could suffer from it."""
    a = Services(cluster, "A")
    cluster.cut.add(("A", "B"))
    began = cluster.clock.now
    transfer = await a.transfer("B").started()
    held = await a.write("held").started()
    await pass_time(cluster, TIMING.transfer_max_s - 0.2, among="AC")
    assert (transfer.waits, held.waits) == (True, True)
    await pass_time(cluster, 0.6, among="AC")
    refused = await transfer.outcome()
    assert isinstance(refused, errors.TransferFailed)
    assert "B did not take over" in refused.message
    assert await held.outcome() == [{"ok": "held"}]
    assert cluster.nodes["A"].is_leader
    assert cluster.clock.now - began < TIMING.transfer_max_s + 0.5


async def test_a_transfer_to_a_voter_that_cannot_lead_is_refused_with_the_reason(cluster: Cluster) -> None:
    a, b = Services(cluster, "A"), Services(cluster, "B")
    unknown = await a.transfer("Z").outcome()
    assert isinstance(unknown, errors.BadRequest)
    assert "the voters are A, B, C" in unknown.message
    cluster.isolate("C")
    away = await a.transfer("C").outcome()
    assert isinstance(away, errors.TransferFailed)
    assert "C is unreachable" in away.message
    elsewhere = await b.transfer("A").outcome()
    assert isinstance(elsewhere, errors.NotLeader)
    assert elsewhere.leader == "A"
    assert (await a.transfer("A").outcome())["to"] == "A", "it leads already"
    assert cluster.nodes["A"].is_leader


async def test_a_leader_that_stops_waits_for_a_transfer_that_is_under_way(cluster: Cluster) -> None:
    a = Services(cluster, "A")
    transfer = await a.transfer("B").started()
    second = await a.transfer("C").outcome()
    assert isinstance(second, errors.TransferFailed)
    leaving = await Request(a.leadership.leave()).started()
    assert leaving.waits
    await pass_time(cluster, 1)
    assert (await transfer.outcome())["to"] == "B"
    assert await leaving.outcome() is None
    assert cluster.nodes["B"].is_leader


# -- without a leader ---------------------------------------------------------------------------------------------


def leaderless(make_cluster: MakeCluster) -> Cluster:
    """B and C have lost their leader, A, and have noticed it; no voter has stood for election yet."""
    cluster = led(make_cluster)
    cluster.crash("A")
    cluster.clock.now += TIMING.raft_max_timeout_s + A_HEARTBEAT_LATER
    for node in cluster.nodes.values():
        node.core.set_election_deadline(cluster.clock.now + LONG_AFTER)
    assert [node.leader for node in cluster.nodes.values()] == [None, None]
    return cluster


async def test_a_write_that_finds_no_leader_is_done_by_the_one_that_is_elected_next(make_cluster: MakeCluster) -> None:
    cluster = leaderless(make_cluster)
    b, c = Services(cluster, "B"), Services(cluster, "C")
    here, there = await b.write("here").started(), await c.write("there").started()
    await pass_time(cluster, WAIT_S / 2)
    assert (here.waits, there.waits) == (True, True)
    cluster.elect("B", voters="C")
    await pass_time(cluster, A_HEARTBEAT_LATER * 2)
    assert await here.outcome() == [{"ok": "here"}]
    sent_on = await there.outcome()
    assert isinstance(sent_on, errors.NotLeader)
    assert sent_on.leader == "B"


async def test_a_read_that_finds_no_leader_is_confirmed_by_the_one_that_is_elected_next(
    make_cluster: MakeCluster,
) -> None:
    cluster = leaderless(make_cluster)
    b, c = Services(cluster, "B"), Services(cluster, "C")
    here, there = await b.read().started(), await c.read().started()
    await pass_time(cluster, WAIT_S / 2)
    assert (here.waits, there.waits) == (True, True)
    cluster.elect("B", voters="C")
    await pass_time(cluster, A_HEARTBEAT_LATER * 2)
    assert [await here.outcome(), await there.outcome()] == [None, None]


@pytest.mark.parametrize("is_elected", [True, False])
async def test_requests_wait_longer_for_a_slow_election_among_a_linked_majority(make_cluster, is_elected):
    cluster = leaderless(make_cluster)
    b = Services(cluster, "B")
    write, read = await b.write("late").started(), await b.read().started()
    await pass_time(cluster, WAIT_S + TIMING.transfer_max_s - 0.2)
    assert (write.waits, read.waits) == (True, True)
    if is_elected:
        cluster.elect("B", voters="C")
    await pass_time(cluster, 0.4)
    outcomes = [await write.outcome(), await read.outcome()]
    if is_elected:
        assert outcomes == [[{"ok": "late"}], None]
    else:
        assert [type(outcome) for outcome in outcomes] == [errors.NoQuorum] * 2


async def test_without_a_quorum_writes_and_reads_are_refused_after_the_wait_with_the_missing_voters(
    make_cluster: MakeCluster,
) -> None:
    cluster = leaderless(make_cluster)
    c = Services(cluster, "C")
    cluster.tick("C")
    cluster.isolate("C")
    write, read = await c.write("never").started(), await c.read().started()
    await pass_time(cluster, WAIT_S - 0.1, among="C")
    assert (write.waits, read.waits) == (True, True)
    await pass_time(cluster, 0.2, among="C")
    for request in (write, read):
        refused = await request.outcome()
        assert isinstance(refused, errors.NoQuorum)
        assert refused.definite
        assert refused.details["not_connected"] == ["A", "B"]
        assert "C knows no leader: not connected with A, B" in refused.message
    assert c.proposer.pending == 0


async def test_a_peer_that_has_just_started_holds_requests_until_it_has_connected(cluster):
    cluster.isolate("C")
    c = Services(cluster, "C")
    read = await c.read().started()
    await pass_time(cluster, 2 * WAIT_S, among="AB")
    cluster.tick("C")
    await settle_tasks()
    assert read.waits
    cluster.heal("C")
    await pass_time(cluster, 0.4)
    assert await read.outcome() is None


async def test_a_peer_that_cannot_connect_after_its_start_soon_refuses_requests_as_quickly_as_any(cluster):
    cluster.isolate("C")
    c = Services(cluster, "C")
    first = await c.read().started()
    await pass_time(cluster, CONNECTING_MAX_S)
    assert isinstance(await first.outcome(), errors.NoQuorum)
    later = await c.read().started()
    await pass_time(cluster, WAIT_S + 0.1)
    assert isinstance(await later.outcome(), errors.NoQuorum)


async def test_a_lagging_follower_refuses_a_read_when_there_is_no_leader_to_catch_up_with(
    cluster: Cluster,
) -> None:
    c = Services(cluster, "C")
    read = await c.read().started()
    # The leader confirms an index of which C never gets the entries.
    number = c.node.reads._forwarded._counter
    c.node.receive("A", {"type": "read_index_reply", "id": number, "index": c.node.applied + 10})
    cluster.tick("C")
    cluster.isolate("C")
    await pass_time(cluster, TIMING.raft_max_timeout_s + WAIT_S - 0.2, among="C")
    assert read.waits
    await pass_time(cluster, 0.4, among="C")
    refused = await read.outcome()
    assert isinstance(refused, errors.NoQuorum)
    assert "C knows no leader" in refused.message


async def test_a_read_that_a_deposed_leader_abandons_is_confirmed_by_its_successor(cluster: Cluster) -> None:
    a, c = Services(cluster, "A"), Services(cluster, "C")
    here, there = await a.read().started(), await c.read().started()
    cluster.deliver("C", "A")
    # Both wait in A for a round that no majority will confirm.
    for peer in "BC":
        cluster.queues[("A", peer)].clear()
    cluster.elect("B")
    await pass_time(cluster, A_HEARTBEAT_LATER * 2)
    assert [await here.outcome(), await there.outcome()] == [None, None]


async def test_commands_that_wait_for_a_leader_are_bounded_by_the_queue(make_cluster: MakeCluster) -> None:
    cluster = leaderless(make_cluster)
    c = Services(cluster, "C", replace(SMALL_SNAPSHOTS, propose_queue_max=3))
    waiting = [await c.write(f"{number}").started() for number in range(3)]
    assert isinstance(await c.write("one too many").outcome(), errors.Overloaded)
    cluster.elect("C", voters="B")
    await pass_time(cluster, A_HEARTBEAT_LATER * 2)
    assert [await request.outcome() for request in waiting] == [[{"ok": "0"}], [{"ok": "1"}], [{"ok": "2"}]]


async def test_a_leader_that_is_silent_for_an_election_timeout_is_no_longer_named(cluster: Cluster) -> None:
    """pysyncobj forgets it only when a voter stands, which pre-vote keeps a voter without a quorum from."""
    cluster.isolate("C")
    c = cluster.nodes["C"]
    assert c.leader == "A"
    await pass_time(cluster, AN_ELECTION_S, among="C")
    assert c.leader is None
    assert c.role == "candidate"
    cluster.heal("C")
    await pass_time(cluster, A_HEARTBEAT_LATER * 2)
    assert c.leader == "A"
    await settle_tasks()


@pytest.mark.slow
async def test_each_of_many_elections_passes_the_filter_of_repeated_log_lines(cluster: Cluster, caplog) -> None:
    caplog.set_level(logging.INFO, "raftreg.peer.leadership")
    services = {name: Services(cluster, name) for name in "AB"}
    for leader, successor in ["AB", "BA"] * LINES_MAX:
        transfer = await services[leader].transfer(successor).started()
        await pass_time(cluster, 1)
        assert (await transfer.outcome())["to"] == successor
    repeats = RepeatFilter()
    logged = {record.getMessage() for record in caplog.records if repeats.filter(record)}
    assert len([line for line in logged if line.endswith(" leads")]) >= 2 * LINES_MAX
