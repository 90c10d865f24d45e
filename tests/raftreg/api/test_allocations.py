"""Allocations of IDs without a key share commands and leave nothing behind. The status warns of stored keys."""

import asyncio
import random
import time

import pytest

from chaos.simulation.clock import Clock
from raftreg import errors
from raftreg.api import allocation_log
from raftreg.listeners.request_log import notes_of
from raftreg.peer.key_expiry import KeyExpiry
from raftreg.service.logs import FAILURES_OF_CALLER_MAX, FLOOD_S
from raftreg.state import idempotency, limits, machine, queries
from raftreg.state.context import Context
from raftreg.state.encoding.tables import HEAD
from tests.harness.gateway import until
from tests.harness.registry_api.busy import stalled_log
from tests.harness.request_lines import RequestLines
from tests.harness.scrapes import samples
from tests.harness.seeds import SEED


@pytest.fixture
def applied(monkeypatch):
    """The counts of the allocations that are applied."""
    counts, run = [], machine.run

    def counting(ctx, command):
        if command["op"] == "allocate_ids":
            counts.append(command["count"])
        return run(ctx, command)

    monkeypatch.setattr(machine, "run", counting)
    return counts


async def together(cluster, http, counts, keys=()):
    """Queue an allocation for each count before any is proposed. Those at the positions `keys` have a key."""
    peer = cluster.peers["a"]
    with stalled_log(peer):
        requests = asyncio.gather(
            *(
                http("POST", "ids", {"count": count}, headers={"Idempotency-Key": f"{n}"} if n in keys else {})
                for n, count in enumerate(counts)
            )
        )
        await until(lambda: peer.proposer.pending == len(counts), "the queued allocations")
    return await requests


def rows(cluster):
    return [(bytes(key), bytes(value)) for key, value in cluster.peers["a"].store.view().scan(b"\0", b"\xff")]


async def test_waiting_allocations_share_commands_within_the_limit_and_each_gets_its_own_range(cluster, http, applied):
    chance = random.Random(SEED)
    counts = [chance.choice((1, 1, 1, 7, 9000)) for _ in range(38)] + [limits.IDS_PER_COMMAND_MAX] * 2
    answers = await together(cluster, http, counts, keys=(3, 20))
    assert [answer.body["last"] - answer.body["first"] + 1 for answer in answers] == counts
    ranges = sorted((answer.body["first"], answer.body["last"]) for answer in answers)
    assert [first for first, _ in ranges] == [1, *(last + 1 for _, last in ranges[:-1])]
    assert len(applied) <= 10
    assert max(applied) == limits.IDS_PER_COMMAND_MAX
    assert queries.counts(cluster.peers["a"].store.view())["keys"] == 2


async def test_the_last_ids_of_an_epoch_go_to_the_allocations_that_fit(cluster, http, monkeypatch):
    monkeypatch.setattr(Context, "ids_left", lambda ctx: 11 - ctx.head.next_id)
    small, large = await together(cluster, http, [4, 20])
    assert (small.body["first"], small.body["last"]) == (1, 4)
    assert large.error["code"] == "ids_exhausted"


async def test_the_clients_default_allocations_change_only_the_head_of_the_state(cluster, client):
    before = rows(cluster)
    for _ in range(10):
        await client.allocate_ids()
    await asyncio.gather(*(client.allocate_ids() for _ in range(50)))
    assert {key for key, _ in set(rows(cluster)) ^ set(before)} == {HEAD}


async def test_a_flood_of_allocations_has_few_log_lines(http, caplog, monkeypatch):
    monkeypatch.setattr(allocation_log, "FAILURES_OF_CALLER_MAX", 2)
    monkeypatch.setattr(allocation_log, "FLOOD_S", 3600)
    lines = RequestLines(caplog)
    for _ in range(5):
        await http("POST", "ids", {"count": 1})
    await http("POST", "ids", {"count": 0})
    await lines.one(status=400)
    assert len(lines.having(status=201)) == 2


def test_the_next_log_line_of_a_caller_counts_its_unlogged_allocations():
    clock = Clock()
    log = allocation_log.AllocationLog(clock)

    def notes(caller):
        log.record(request := {}, caller)
        return notes_of(request)

    assert sum("skipped" in notes("busy") for _ in range(FAILURES_OF_CALLER_MAX + 7)) == 7
    assert notes("other") == {"unlogged": None}
    clock.now += FLOOD_S
    assert [notes("busy"), notes("busy")] == [{"unlogged": 7}, {"unlogged": None}]


async def warnings(client, http):
    ratio = samples((await http("GET", "/metrics")).body)['raftreg_limit_used_ratio{limit="idempotency_keys"}']
    return ratio, (await client.status())["errors"]


async def test_status_and_metric_warn_before_a_caller_is_refused(cluster, client, http, monkeypatch):
    monkeypatch.setattr(limits, "IDEMPOTENCY_ROWS_MAX", 16)
    async with cluster.client("app") as app:
        for number in range(5):
            await app.allocate_ids(key=f"{number}")
        assert await warnings(client, http) == (5 / 8, [])
        await app.allocate_ids(key="5")
        ratio, (error,) = await warnings(client, http)
        assert ratio == 0.75
        assert "'client app' has 6 of 8 idempotency keys (75 %)" in error
        await app.allocate_ids(key="6")
        await app.allocate_ids(key="7")
        began = time.monotonic()
        with pytest.raises(errors.Overloaded, match="without a key") as refused:
            await app.allocate_ids(key="8")
        assert refused.value.code == "too_many_keys"
        assert time.monotonic() - began < errors.RETRY_AFTER_S, "the client doesn't pause for a retry"
        assert await app.allocate_ids() == (9, 9)
    for number in range(3):
        await client.allocate_ids(key=f"{number}")
    ratio, (full,) = await warnings(client, http)
    assert ratio == 1
    assert "'client app' has 8 of 7 idempotency keys, so writes with a key are refused" in full


async def test_an_idle_registry_deletes_its_keys_after_their_retention_and_then_writes_nothing(
    cluster, client, monkeypatch
):
    monkeypatch.setattr("raftreg.peer.key_expiry._STEP_PAUSE_S", 0)
    monkeypatch.setattr(idempotency, "IDEMPOTENCY_RETENTION_US", 3600 * 1_000_000)
    monkeypatch.setattr(idempotency, "IDEMPOTENCY_EXPIRE_MAX", 2)
    peer = cluster.peers["a"]
    for number in range(5):
        await client.allocate_ids(key=f"{number}")
    now_us = peer.time.now_us()
    monkeypatch.setattr(peer.time, "now_us", lambda: now_us)
    monkeypatch.setattr(peer.proposer, "_now_us", lambda: now_us)
    keys, entries = {}, {}
    for minute in range(1, 91):
        now_us += 60_000_000
        await KeyExpiry(peer).check()
        keys[minute], entries[minute] = queries.counts(peer.store.view())["keys"], peer.raft.applied
    assert (keys[59], keys[70]) == (5, 0)
    assert entries[59] - entries[1] <= 7
    assert entries[90] == entries[70]
