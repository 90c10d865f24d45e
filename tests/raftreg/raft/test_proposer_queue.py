"""The leader's queue under load: callers take turns, and only requests that were passed over are refused."""

from dataclasses import replace

from raftreg import errors
from raftreg.peer.proposer import QUEUE_WAIT_S
from tests.harness.raft.services import Request, Services, pass_time, written
from tests.harness.raft.voters import SMALL_SNAPSHOTS

LIMITS = replace(
    SMALL_SNAPSHOTS, entry_commands_max=3, batch_operations_max=3, session_operations_max=3, inflight_entries_max=1
)


async def write(services, caller, value):
    command = {"op": "put", "value": value, "actor": {"certificate": caller}}
    return await Request(services.proposer.propose([command], deadline_s=60)).started()


async def test_a_light_caller_does_not_wait_for_the_flood_of_another(cluster):
    leader = Services(cluster, "A", LIMITS)
    for number in range(9):
        await write(leader, "flood", f"{number}")
    await write(leader, "light", "light")
    await pass_time(cluster, 1)
    assert written(cluster, "A") == ["0", "1", "light", *"2345678"]


async def test_a_long_wait_is_refused_only_if_the_next_entry_has_no_space_for_the_request(cluster):
    leader = Services(cluster, "A", LIMITS)
    leader.proposer._may_date = lambda: False
    requests = [await write(leader, "flood", f"{number}") for number in range(5)]
    await pass_time(cluster, QUEUE_WAIT_S + 0.5)
    assert all(request.waits for request in requests), "a slow log alone is no overload"
    leader.proposer._may_date = lambda: True
    await pass_time(cluster, 1)
    outcomes = [await request.outcome() for request in requests]
    assert [isinstance(outcome, errors.Overloaded) for outcome in outcomes] == [False] * 3 + [True] * 2
    assert written(cluster, "A") == ["0", "1", "2"]
