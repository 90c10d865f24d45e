"""The iterator of prefetched IDs, with a real peer: its limits, and its end."""

import asyncio
import os

import pytest

from raftreg import errors
from raftreg.state.limits import BLOCK_SIZE_MAX


@pytest.mark.parametrize("reserve", [0, BLOCK_SIZE_MAX + 1, 1.5, True])
async def test_an_impossible_reserve_is_refused_and_allocates_nothing(client, reserve):
    with pytest.raises(errors.BadRequest, match=f"from 1 to {BLOCK_SIZE_MAX}"):
        await client.prefetch_ids(reserve)
    assert await client.allocate_ids() == (1, 1)


async def test_a_forked_child_gets_none_of_its_parents_ids(client, monkeypatch):
    ids = await client.prefetch_ids(5)
    with monkeypatch.context() as in_child:
        in_child.setattr(os, "getpid", os.getppid)
        with pytest.raises(RuntimeError, match="create a new client after fork"):
            ids.take()
    assert ids.take() == 1


async def test_closing_ends_a_call_that_waits_for_a_refill(cluster, client):
    ids = await client.prefetch_ids(1)
    await cluster.stop("a")
    assert [ids.take(), ids.take(), ids.take()] == [1, 2, None]
    waiting = asyncio.create_task(anext(ids))
    await asyncio.sleep(0)
    ids.close()
    with pytest.raises(errors.Unreachable, match="the client was closed"):
        await waiting
