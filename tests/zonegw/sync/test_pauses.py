"""The changefeed and the drain keep up at a gateway whose event loop is busy."""

import asyncio
import itertools

import pytest

from tests.harness.gateway import WAIT_S, running
from zonegw.sync import subsystem
from zonegw.sync.pauses import Pauses

STEP_S = 1 / 1024


class Loop:
    """A clock by which a step takes STEP_S, and a pause `iteration_s`."""

    def __init__(self, iteration_s, store=None):
        self.now, self.pauses, self._iteration_s, self._store = 0.0, 0, iteration_s, store

    def clock(self):
        self.now += STEP_S
        return self.now

    async def pause(self):
        self.now, self.pauses = self.now + self._iteration_s, self.pauses + 1
        if self._store:
            await self._store.pause()


@pytest.fixture
def busy(monkeypatch):
    def pauses(store, _clock):
        loop = Loop(0.1, store)
        return Pauses(loop, loop.clock)

    monkeypatch.setattr(subsystem, "Pauses", pauses)


async def largest_advance(done, goal):
    """The most by which `done()` grows in one iteration."""
    seen = [done()]
    async with asyncio.timeout(WAIT_S):
        while seen[-1] < goal:
            await asyncio.sleep(0)
            seen.append(done())
    return max(after - before for before, after in itertools.pairwise(seen))


@pytest.mark.parametrize(("iteration_s", "steps"), [(0, 1), (0.02, 11), (0.1, 52), (60, 52)])
async def test_work_goes_on_for_a_bounded_part_of_its_last_pause(iteration_s, steps):
    loop = Loop(iteration_s)
    pauses = Pauses(loop, loop.clock)
    for _ in range(100 * steps):
        await pauses.pause()
    assert loop.pauses == 100


@pytest.mark.slow
async def test_a_busy_gateway_takes_many_changes_in_an_iteration(busy, cluster, client, tmp_path):
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
    await asyncio.gather(*(client.create_image(attributes={"name": "new"}) for _ in range(60)))
    async with running(tmp_path / "fra", registry=cluster) as zone:
        gateway = zone.gateway
        assert await largest_advance(lambda: gateway.db.catalogue.count(gateway.store.read()), 60) >= 10


@pytest.mark.slow
async def test_a_busy_gateway_takes_the_rest_of_an_answer_after_one_pause(busy, cluster, tmp_path):
    async with running(tmp_path / "fra") as zone:
        await asyncio.gather(*(zone.create() for _ in range(60)))
    async with running(tmp_path / "fra", registry=cluster) as zone:
        gateway = zone.gateway
        assert await largest_advance(lambda: 60 - gateway.db.queue.depth(gateway.store.read()), 60) >= 60 - 16
