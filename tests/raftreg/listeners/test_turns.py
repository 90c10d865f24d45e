"""A flood of one caller and the work of another."""

from __future__ import annotations

import asyncio
import random

import pytest

from raftreg.listeners.turns import Turns


async def test_a_caller_begins_before_a_flood_of_another_is_over() -> None:
    turns = Turns(2)
    begun: list[str] = []

    async def work(caller: str) -> None:
        await turns.begin(caller)
        begun.append(caller)

    flood = [asyncio.create_task(work("flood")) for _ in range(100)]
    other = asyncio.create_task(work("other"))
    await asyncio.gather(*flood, other)
    assert begun.index("other") <= 4
    assert begun.count("flood") == 100


@pytest.mark.parametrize(("callers", "tasks_each"), [(200, 1), (50, 8), (3, 100)])
async def test_all_callers_together_are_limited_in_each_iteration_and_take_turns(callers, tasks_each):
    turns = Turns(4, overall_max=10)
    begun = []

    async def work(caller):
        await turns.begin(caller)
        begun.append(caller)

    tasks = [asyncio.create_task(work(f"{caller}")) for caller in range(callers) for _ in range(tasks_each)]
    per_iteration = []
    while not all(task.done() for task in tasks):
        before = len(begun)
        await asyncio.sleep(0)
        per_iteration.append(len(begun) - before)
    assert max(per_iteration) < 10 + 4
    assert len(set(begun[: 4 * callers + 10])) == callers


async def test_work_whose_client_has_gone_takes_no_turn() -> None:
    turns = Turns(1)
    tasks = [asyncio.create_task(turns.begin("a")) for _ in range(4)]
    await asyncio.sleep(0)
    tasks[1].cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.sleep(0)
    assert [task.cancelled() for task in tasks] == [False, True, False, False]
    assert not turns._waiting


async def test_turns_can_have_a_longest_rate() -> None:
    turns, loop = Turns(1, every_s=0.005), asyncio.get_running_loop()
    began = loop.time()
    await asyncio.gather(*(turns.begin("a") for _ in range(4)), turns.begin("b"))
    assert loop.time() - began >= 3 * 0.005


async def test_a_caller_that_stays_alone_begins_more_at_once_until_another_comes() -> None:
    turns = Turns(2, alone_max=8)

    async def begun_at_once() -> int:
        waits = [turns.queue("a") for _ in range(100)]
        await asyncio.gather(*filter(None, waits))
        await asyncio.sleep(0)
        return waits.count(None)

    assert [await begun_at_once() for _ in range(4)] == [2, 4, 8, 8]
    await turns.begin("b")
    assert await begun_at_once() == 2


@pytest.mark.parametrize("short", [False, True])
async def test_all_work_begins_in_order_whenever_its_caller_is_held(short: bool) -> None:
    chance, errors, begun, waits = random.Random(1), [], [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    turns = Turns(1, short=short, holds=lambda _: chance.random() < 0.5)

    async def work(number: int) -> None:
        await turns.begin("a")
        begun.append(number)

    for _ in range(50):
        for _ in range(3):
            waits.append(asyncio.create_task(work(len(waits))))
        for _ in range(30):
            await asyncio.sleep(0)
    assert (errors, begun) == ([], [*range(len(waits))])
