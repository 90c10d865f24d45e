"""Shares of the event loop, on a clock that only work moves."""

from __future__ import annotations

import asyncio
from uuid import UUID

import pytest

from zonegw.config.limits import Limits
from zonegw.images.pages import sort_images
from zonegw.images.turns import Turns

TURN_S = 0.002
ITEM_S = 0.001
TIMEOUT_S = 20.0


class Work:
    """Takes time of its clock, for one project or another caller."""

    def __init__(self) -> None:
        self.now = 0.0
        self.took: dict[str, float] = {}

    def do(self, caller: str, seconds: float) -> None:
        self.now += seconds
        self.took[caller] = self.took.get(caller, 0.0) + seconds


@pytest.fixture
def work() -> Work:
    return Work()


@pytest.fixture
def turns(work: Work) -> Turns:
    return Turns(Limits(list_turn_max_s=TURN_S), clock=lambda: work.now)


async def read(turns: Turns, work: Work, project: str, items: int) -> None:
    async with turns.listing(project):
        await turns.apply(project, lambda _: work.do(project, ITEM_S), range(items))


@pytest.mark.parametrize("projects", [1, 5])
@pytest.mark.parametrize("items", [1, 10], ids=["short lists", "long lists"])
async def test_lists_leave_most_of_the_event_loop_to_other_requests(
    turns: Turns, work: Work, projects: int, items: int
) -> None:
    lists = [asyncio.create_task(read(turns, work, f"p{n % projects}", items)) for n in range(20 * projects)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: work.now)  # rests end by its timers
        while not all(task.done() for task in lists) and work.now < TIMEOUT_S:
            work.do("others", ITEM_S / 4)
            await asyncio.sleep(0)
    others = work.took.pop("others")
    assert sum(work.took.values()) == pytest.approx(20 * projects * items * ITEM_S)
    assert others > 2 * sum(work.took.values())


async def test_lists_do_not_rest_while_no_other_request_has_work(turns: Turns, work: Work) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        await asyncio.gather(*(read(turns, work, "p", 100) for _ in range(10)))
    assert work.now == pytest.approx(1000 * ITEM_S)


async def test_the_answers_to_a_projects_own_lists_cause_no_rest(turns: Turns, work: Work) -> None:
    async def ask() -> None:
        for _ in range(10):
            await read(turns, work, "p", 1)
            await asyncio.sleep(0)
            work.do("answers", ITEM_S / 4)

    lists = asyncio.gather(*(ask() for _ in range(4)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: work.now)  # a rest would never end
        for _ in range(1000):
            await asyncio.sleep(0)
    assert not lists.cancel()
    assert work.took["p"] == pytest.approx(40 * ITEM_S)


async def test_a_project_that_was_quiet_reads_for_one_turn_without_a_rest(turns: Turns, work: Work) -> None:
    work.do("others", 1.0)
    owes_rest = []
    for _ in range(3):
        await read(turns, work, "p", 1)
        owes_rest.append(turns._projects["p"].rests_until > work.now + ITEM_S / 100)
    assert owes_rest == [False, False, True]


async def test_a_single_list_of_a_few_turns_rests_afterwards(turns: Turns, work: Work) -> None:
    single, iterations = asyncio.create_task(read(turns, work, "p", 7)), 0
    while not single.done():
        work.do("others", ITEM_S / 4)
        iterations += 1
        await asyncio.sleep(0)
    assert iterations <= 4
    assert turns._projects["p"].rests_until - work.now > 2 * work.took["p"]


async def test_a_short_list_does_not_wait_for_the_end_of_a_long_one(turns: Turns, work: Work) -> None:
    long = asyncio.create_task(read(turns, work, "p", 1000))
    await asyncio.sleep(0)
    await read(turns, work, "p", 1)
    assert not long.done()
    await long


async def test_a_list_whose_client_has_gone_holds_up_no_other(turns: Turns, work: Work) -> None:
    lists = [asyncio.create_task(read(turns, work, "p", 1000)) for _ in range(10)]
    for task in lists:
        await asyncio.sleep(0)
        task.cancel()
    async with asyncio.timeout(TIMEOUT_S):
        await asyncio.gather(*lists, return_exceptions=True)
        await read(turns, work, "p", 1)


async def test_projects_without_lists_are_forgotten(turns: Turns, work: Work) -> None:
    for number in range(100):
        await read(turns, work, f"p{number}", 1)
        work.do("others", 1.0)
    assert len(turns._projects) == 1


async def test_a_long_sort_gives_way(work: Work) -> None:
    turns = Turns(Limits(list_turn_max_s=1e-9))
    images = [{"uuid": str(UUID(int=n)), "created_at": n % 7, "size": n % 5 or None, "name": "x"} for n in range(1000)]
    iterations = 0

    async def count() -> None:
        nonlocal iterations
        while True:
            iterations += 1
            await asyncio.sleep(0)

    others = asyncio.create_task(count())
    async with turns.reading("p") as turn:
        before = iterations
        found = await sort_images(images, [("size", True), ("name", False)], turn)  # type: ignore[arg-type]
    others.cancel()
    assert iterations - before >= 4  # keys, with the two that break ties
    assert [image["size"] for image in found] == [4] * 200 + [3] * 200 + [2] * 200 + [1] * 200 + [None] * 200
    assert [image["created_at"] for image in found[:200]] == sorted(image["created_at"] for image in found[:200])
