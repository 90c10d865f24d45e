"""The queue in which uploads, downloads, fetches and token checks wait."""

import asyncio
import random

import pytest

from zonegw.errors import Unavailable
from zonegw.fair_queue import WAITING_MAX, FairQueue


async def hold(queue, project, served, until):
    async with queue.slot(project):
        served.append(project)
        await until.wait()


async def test_projects_take_turns():
    queue, served, end = FairQueue(1, "uploads"), [], asyncio.Event()
    tasks = [asyncio.create_task(hold(queue, project, served, end)) for project in "xaaaabbc"]
    await asyncio.sleep(0)
    end.set()
    await asyncio.gather(*tasks)
    assert "".join(served) == "xabcabaa"


async def test_a_project_that_fills_its_places_and_its_line_delays_no_other():
    queue, served, end = FairQueue(8, "uploads"), [], asyncio.Event()
    projects = "a" * (4 + WAITING_MAX // 2) + "bbb"
    tasks = [asyncio.create_task(hold(queue, project, served, end)) for project in projects]
    await asyncio.sleep(0)
    assert "".join(served) == "aaaabb"
    with pytest.raises(Unavailable, match="too many uploads are waiting"):
        await hold(queue, "a", served, end)
    end.set()
    await asyncio.gather(*tasks)
    assert sorted(served) == list(projects)


@pytest.mark.parametrize("seed", range(20))
async def test_no_place_is_lost_whenever_clients_leave(seed):
    chance = random.Random(seed)
    places = chance.randint(1, 6)
    queue, tasks = FairQueue(places, "uploads"), []

    async def work(project, steps):
        async with queue.slot(project):
            assert queue.running <= places
            for _ in range(steps):
                await asyncio.sleep(0)

    for _ in range(200):
        tasks.append(asyncio.create_task(work(chance.choice("aab"), chance.randrange(4))))
        if chance.random() < 0.4:
            chance.choice(tasks[-8:]).cancel()
        if chance.random() < 0.7:
            await asyncio.sleep(0)
    await asyncio.wait(tasks, timeout=30)
    assert all(task.cancelled() or task.result() is None for task in tasks)
    assert (queue.running, queue.waiting) == (0, 0)
