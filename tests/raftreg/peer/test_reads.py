"""Reads that wait for a quorum are bounded in number, and one that is cancelled disturbs no other."""

import asyncio

import pytest

from raftreg import errors
from raftreg.config import Limits
from tests.harness.registry import registry


@pytest.fixture
async def reads(tmp_path):
    async with registry(tmp_path, limits=Limits(reads_waiting_max=2)) as cluster:
        yield cluster.peers["a"].reads


async def test_reads_beyond_the_limit_are_refused_but_stale_reads_go_on(reads):
    levels = ("linearizable", "linearizable", "linearizable", "stale")
    outcomes = await asyncio.gather(*map(reads.barrier, levels), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [type(None), type(None), errors.Overloaded, type(None)]
    assert reads.pending == 0


async def test_a_cancelled_read_frees_its_place_and_the_others_of_its_round_are_served(reads):
    cancelled, served = (asyncio.create_task(reads.barrier("linearizable")) for _ in range(2))
    await asyncio.sleep(0)
    assert reads.pending == 2
    cancelled.cancel()
    await served
    assert reads.pending == 0


async def test_a_bounded_read_asks_the_quorum_only_if_the_state_may_be_too_old(reads):
    for max_staleness_s, waiting in ((3600, 0), (-1, 1)):
        read = asyncio.create_task(reads.barrier("bounded", max_staleness_s))
        await asyncio.sleep(0)
        assert reads.pending == waiting
        await read


async def test_an_unknown_consistency_level_is_refused_with_the_known_ones(reads):
    with pytest.raises(errors.BadRequest, match="linearizable, bounded, stale"):
        await reads.barrier("eventual")
