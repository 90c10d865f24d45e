"""Concurrent allocations of one client, with a real peer."""

import asyncio
import itertools
import random

import pytest

from raftreg import errors
from raftreg.client import Client
from raftreg.client.shared_allocations import SharedAllocations
from raftreg.state.limits import IDS_PER_COMMAND_MAX
from tests.harness.gateway import until
from tests.harness.registry_api.endpoints import attempts_of, server, silent


def held_responses(client):
    """A queue that gets an event for each response. The client sees the response once the event is set."""
    held, once = asyncio.Queue(), client.once

    async def delayed(*arguments):
        response, release = await once(*arguments), asyncio.Event()
        held.put_nowait(release)
        await release.wait()
        return response

    client.once = delayed
    return held


def started(client, calls):
    return [asyncio.create_task(client.allocate_ids()) for _ in range(calls)]


async def test_busy_tasks_share_one_request_in_each_round(cluster):
    async def allocate():
        return [(await client.allocate_ids())[0] for _ in range(10)]

    async with cluster.client(attempt_s=10) as client:
        attempts = attempts_of(client)
        found = await asyncio.gather(*(allocate() for _ in range(64)))
    assert sorted(itertools.chain(*found)) == list(range(1, 641))
    assert len(attempts) == 11


async def test_a_caller_does_not_join_a_request_that_was_sent(cluster, client):
    held, early = held_responses(client), started(client, 3)
    (await held.get()).set()
    shared = await held.get()
    async with cluster.client() as other:
        assert await other.allocate_ids() == (4, 4)
    early.pop().cancel()  # which leaves an ID of that request unused
    late = started(client, 1)
    shared.set()
    (await held.get()).set()
    assert await asyncio.gather(*early, *late) == [(1, 1), (2, 2), (5, 5)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_cancelled_callers_and_bad_counts_do_not_affect_the_others(client, seed):
    chance, ranges = random.Random(seed), []

    async def call():
        for _ in range(15):
            count = chance.choice((1, 1, 1, 7, 4096, IDS_PER_COMMAND_MAX))
            highest, task = max(ranges, default=(0, 0))[1], asyncio.create_task(client.allocate_ids(count))
            if chance.random() < 0.3:
                await asyncio.sleep(chance.choice((0, 0.002)))
                task.cancel()
                with pytest.raises(errors.BadRequest, match="count"):
                    await client.allocate_ids(chance.choice((0, -1, 1.5, "1", IDS_PER_COMMAND_MAX + 1)))
            else:
                first, last = await task
                assert highest < first == last - count + 1
                ranges.append((first, last))

    await asyncio.gather(*(call() for _ in range(8)))
    assert all(lower[1] < higher[0] for lower, higher in itertools.pairwise(sorted(ranges)))


async def test_more_callers_than_a_request_can_serve_all_get_ids(client):
    assert len(set(await asyncio.gather(*(client.allocate_ids(4096) for _ in range(50))))) == 50


async def test_each_caller_has_its_own_deadline(client):
    held, (lone,) = held_responses(client), started(client, 1)
    response = await held.get()
    hasty, patient = (asyncio.create_task(client._shared.allocate(1, deadline_s)) for deadline_s in (0.1, 60))
    response.set()
    with pytest.raises(errors.Indefinite):
        await hasty
    (await held.get()).set()
    assert await patient > await lone


async def test_the_error_of_a_shared_request_has_no_idempotency_key():
    async def hang_up(reader, writer):
        await reader.read(1)
        writer.close()

    async with server(hang_up) as url, Client([url], deadline_s=0.3) as client:
        lone, *sharing = started(client, 3)
        await asyncio.sleep(0)
        lone.cancel()
        for error in await asyncio.gather(*sharing, return_exceptions=True):
            assert isinstance(error, errors.Indefinite)
            assert "key" not in error.details


async def test_closing_the_client_ends_sent_and_waiting_calls():
    async with server(silent) as url, Client([url], deadline_s=60, attempt_s=60) as client:
        attempts, (lone, *sent) = attempts_of(client), started(client, 3)
        await asyncio.sleep(0)
        lone.cancel()
        await until(lambda: len(attempts) == 2, "the shared request")
        waiting = started(client, 1)
        await asyncio.sleep(0)
    failures = await asyncio.gather(*sent, *waiting, return_exceptions=True)
    assert [error.definite for error in failures] == [False, False, True]


async def test_a_caller_whose_deadline_passes_before_its_request_gets_a_definite_error(client):
    held, (lone,) = held_responses(client), started(client, 1)
    response = await held.get()
    late = asyncio.create_task(client._shared.allocate(1, deadline_s=0))
    await asyncio.sleep(0)
    response.set()
    with pytest.raises(errors.Unreachable, match="was not sent") as refused:
        await late
    assert refused.value.definite
    assert await lone == (1, 1)
    assert held.empty()


async def test_an_unexpected_error_of_a_shared_request_reaches_each_caller():
    async def send(count, deadline_s):
        await asyncio.sleep(0)
        raise ValueError(count)

    shared = SharedAllocations(send)
    failures = await asyncio.gather(*(shared.allocate(1, 60) for _ in range(3)), return_exceptions=True)
    assert [failure.args for failure in failures] == [(1,), (2,), (2,)]
