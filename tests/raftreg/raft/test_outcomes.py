"""The outcome of commands under way when leadership, a link or a process is lost: done, surely not done, or unknown."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftreg import errors
from raftreg.state.encoding.tables import View
from tests.harness.raft.services import Request, Services, entries, pass_time, written
from tests.harness.raft.voters import A_HEARTBEAT_LATER, LONG_AFTER, SMALL_SNAPSHOTS, Cluster, write


async def test_an_entry_under_way_has_an_unknown_outcome_when_leadership_is_lost_and_one_that_waited_a_definite_one(
    cluster: Cluster,
) -> None:
    a = Services(cluster, "A", replace(SMALL_SNAPSHOTS, inflight_entries_max=1))
    under_way = await a.write("under way").started()
    cluster.tick("A")
    waiting = await a.write("waiting").started()
    cluster.nodes["A"].receive("B", {"type": "term", "term": cluster.nodes["A"].term + 1})
    cluster.tick("A")
    assert isinstance(await under_way.outcome(), errors.OutcomeUnknown)
    assert waiting.waits, "the next leader may accept it"
    cluster.isolate("A")
    await pass_time(cluster, SMALL_SNAPSHOTS.leader_wait_s + A_HEARTBEAT_LATER, among="A")
    refused = await waiting.outcome()
    assert isinstance(refused, errors.NoQuorum)
    assert refused.definite


async def test_an_entry_that_is_applied_in_the_turn_in_which_leadership_is_lost_is_answered_with_its_result(
    cluster: Cluster,
) -> None:
    """pysyncobj alone would say "leader changed" although the command was applied."""
    request = await Services(cluster, "A").write("value").started()
    cluster.tick("A")
    cluster.deliver("A", "B")
    (ack,) = [m for m in cluster.in_flight("B", "A") if m["type"] == "next_node_idx" and m["success"]][-1:]
    cluster.queues[("B", "A")].clear()
    node = cluster.nodes["A"]
    apply = node._apply

    def apply_and_lose(view: View, index: int, payload: bytes | None) -> Any:
        node.core.step_down()
        return apply(view, index, payload)

    node._apply = apply_and_lose
    node.receive("B", ack)
    cluster.tick("A")
    assert not node.is_leader
    assert await request.outcome() == [{"ok": "value"}]


async def test_a_result_goes_to_the_request_that_proposed_it_also_after_a_restart(
    cluster: Cluster,
) -> None:
    """A restart counts entries from one again; "second" must not get the result of "first"."""
    first = await Services(cluster, "A").write("first").started()
    cluster.tick("A")
    cluster.deliver("A", "B")
    first.task.cancel()
    cluster.crash("A")
    cluster.start_and_connect("A")
    cluster.elect("B", after=LONG_AFTER)
    cluster.settle()
    cluster.elect("A", after=LONG_AFTER)
    second = await Services(cluster, "A").write("second").started()
    cluster.settle()
    assert await second.outcome() == [{"ok": "second"}]
    assert written(cluster, "A") == ["first", "second"]


async def test_an_entry_whose_commit_is_learnt_from_a_snapshot_has_an_unknown_outcome(
    cluster: Cluster,
) -> None:
    """B commits A's entry, but A receives it only as part of a snapshot, so A does not know its result."""
    request = await Services(cluster, "A").write("mine").started()
    cluster.tick("A")
    cluster.deliver("A", "B")
    cluster.isolate("A")
    cluster.elect("B", voters="C", after=LONG_AFTER)
    write(cluster, "B", [f"later{number}" for number in range(20)])
    cluster.pump("BC", rounds=8, step=A_HEARTBEAT_LATER)
    cluster.heal("A")
    cluster.settle(times=2)
    assert cluster.nodes["A"].snapshots.installed == 1
    assert isinstance(await request.outcome(), errors.OutcomeUnknown)
    assert entries(cluster, "A") == entries(cluster, "B")
    assert len(entries(cluster, "A")) == 21


async def test_a_deadline_that_passes_is_definite_before_the_proposal_and_unknown_after_it(
    cluster: Cluster,
) -> None:
    a = Services(cluster, "A", replace(SMALL_SNAPSHOTS, inflight_entries_max=1))
    under_way = await a.write("under way").started()
    cluster.tick("A")
    waiting = await a.write("waiting").started()
    cluster.clock.now += 10.5
    a.proposer.expire()
    assert isinstance(await under_way.outcome(), errors.OutcomeUnknown)
    refused = await waiting.outcome()
    assert isinstance(refused, errors.Overloaded)
    assert refused.definite
    cluster.settle()
    assert a.proposer.pending == 0
    assert written(cluster, "A") == ["under way"]


async def test_commands_that_change_many_rows_do_not_share_an_entry(cluster: Cluster) -> None:
    """An entry of a few bytes per command could otherwise take minutes to apply, on every peer and after each start."""
    a = Services(cluster, "A", SMALL_SNAPSHOTS)
    batches: list[Any] = [
        {"op": "put", "value": value, "operations": [0] * (SMALL_SNAPSHOTS.entry_commands_max // 2 + 1)}
        for value in "abc"
    ]
    requests = [await Request(a.proposer.propose([batch])).started() for batch in batches]
    cluster.settle(times=3)
    assert [await request.outcome() for request in requests] == [[{"ok": value}] for value in "abc"]
    assert len(entries(cluster, "A")) == 3


def test_a_leader_answers_first_and_sends_its_commit_index_in_the_next_tick(cluster: Cluster) -> None:
    acknowledged = write(cluster, "A", ["value"])
    cluster.tick("A")
    cluster.exchange("A", "B")
    assert acknowledged == ["value"]
    assert not cluster.in_flight("A", "B")
    cluster.tick("A")
    cluster.deliver("A", "B")
    assert cluster.values("B")[-1] == "value"
