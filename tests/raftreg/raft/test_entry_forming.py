"""Which of the waiting commands a leader puts into its next entry."""

import pytest

from raftreg.peer.proposer import ENTRY_COMMANDS_MIN
from tests.harness.raft.services import Request, Services, entries, pass_time, written
from tests.harness.raft.voters import led


@pytest.mark.parametrize(("command_s", "entry_count"), [(1e-5, 1), (1.9e-4, 2), (1.0, 4)])
async def test_commands_that_are_slow_to_apply_get_smaller_entries(make_cluster, command_s, entry_count):
    cluster = led(make_cluster)
    leader = Services(cluster, "A")
    leader.proposer.record_apply(100, 100 * command_s)
    values = [str(number) for number in range(4 * ENTRY_COMMANDS_MIN)]
    writes = [leader.write(value) for value in values]
    await pass_time(cluster, 1.0)
    assert not any(write.waits for write in writes)
    assert written(cluster, "A") == values
    assert len(entries(cluster, "A")) == entry_count


async def test_single_commands_overtake_all_batches_but_the_oldest_and_a_session_keeps_its_order(cluster):
    leader = Services(cluster, "A")
    leader.proposer.record_apply(1, 1.0)
    batches = {"first": ENTRY_COMMANDS_MIN, "second": ENTRY_COMMANDS_MIN, "third": 1}
    requests = [
        Request(leader.proposer.propose([{"op": "session_operation", "value": value}] * count))
        for value, count in batches.items()
    ]
    requests += [leader.write("an ID"), leader.write("a lease")]
    await pass_time(cluster, 1.0)
    assert list(dict.fromkeys(written(cluster, "A"))) == ["first", "an ID", "a lease", "second", "third"]
    assert [(await request.outcome())[0]["ok"] for request in requests] == [*batches, "an ID", "a lease"]
