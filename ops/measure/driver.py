"""The load driver. A load defines its requests, `drive` decides when they are sent, and `Responses` records them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import aiohttp

from chaos.cluster.processes import until
from chaos.workloads.images_api import ImagesApiError
from ops.measure.connections import WrongResponse
from raftreg.errors import RegistryError

T = TypeVar("T")
Client = Callable[[T], Awaitable[object]]
# With more paced requests at once, the client would be measured. Later ones wait, which is not counted.
IN_FLIGHT_MAX = 64
FAILURES = (WrongResponse, ImagesApiError, RegistryError, aiohttp.ClientError, OSError)
_FAILURES_KEPT_MAX = 20
_PROGRESS_MAX_S = 60.0
_POLL_S = 0.01


async def drive(clients: Sequence[Client[T]], work: Iterable[T], due: Callable[[T], float] | None = None) -> int:
    """Give each item of `work` to the next free client: at once, or when it is `due` by the monotonic clock.

    Returns the number of items. The first error of a client ends all, and is raised.
    """
    items = iter(work)
    count = 0

    async def serve(client: Client[T]) -> None:
        nonlocal count
        for item in items:
            if due is not None:
                await asyncio.sleep(due(item) - time.monotonic())
            await client(item)
            count += 1

    async with meanwhile(*map(serve, clients)) as tasks:
        await asyncio.gather(*tasks)
    return count


@contextlib.asynccontextmanager
async def meanwhile(*loads: Coroutine[Any, Any, object]) -> AsyncIterator[list[asyncio.Task[object]]]:
    """Run loads in the background until the block ends. Then raise the error of any load that has failed."""
    tasks = [asyncio.create_task(load) for load in loads]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result


def lasting(seconds: float) -> Iterator[int]:
    """Return work for `drive` that lasts for `seconds` from now: the numbers from 0 on, and at least one."""
    ends = time.monotonic() + seconds
    return itertools.takewhile(lambda number: not number or time.monotonic() < ends, itertools.count())


@dataclass(frozen=True)
class Pace:
    """A schedule of `per_s` requests per second, until the monotonic time `ends`.

    Requests are evenly spaced. With `chance` they form a Poisson process, which does not synchronise with the work that
    the last request has caused. With `catches_up`, a burst follows a delay.
    """

    per_s: float
    ends: float = math.inf
    chance: random.Random | None = None
    catches_up: bool = True

    def times(self) -> Iterator[float]:
        due = time.monotonic()
        while max(due, time.monotonic()) < self.ends:
            yield due
            due += 1 / self.per_s if self.chance is None else self.chance.expovariate(self.per_s)
            due = due if self.catches_up else max(due, time.monotonic())


async def pace(schedule: Pace, send: Client[int], clients: int = IN_FLIGHT_MAX) -> int:
    """Call `send(number)` on a schedule, regardless of the responses, and return the number of calls."""
    numbers = itertools.count()
    return await drive([lambda _due: send(next(numbers))] * clients, schedule.times(), due=float)


class Responses:
    """Records the results of requests.

    `began` and `took` have the start and the seconds of each success. `errors` counts the failures, and `failures`
    describes the first of them. An exception that is not in `counted` ends the load.
    """

    def __init__(self, counted: tuple[type[Exception], ...] = FAILURES) -> None:
        self._counted = counted
        self.began: list[float] = []
        self.took: list[float] = []
        self.errors = 0
        self.failures: list[str] = []

    async def record(self, request: Awaitable[object], what: str = "") -> bool:
        """Wait for a request that has not begun yet, and return whether it succeeded."""
        began = time.monotonic()
        try:
            await request
        except self._counted as error:
            self.record_failure(error, what)
            return False
        self.took.append(time.monotonic() - began)
        self.began.append(began)
        return True

    def record_failure(self, error: Exception, what: str = "") -> None:
        self.errors += 1
        if len(self.failures) < _FAILURES_KEPT_MAX:
            self.failures.append(f"{what} {type(error).__name__}: {error}".strip())

    @property
    def requests(self) -> int:
        return len(self.took) + self.errors

    def between(self, start: float, end: float) -> list[float]:
        """Return the latencies, in seconds, of the successful requests that began in this period."""
        return [took for began, took in zip(self.began, self.took, strict=True) if start <= began < end]


async def progress(results: Sequence[object], more: int) -> None:
    """Wait until a running load has added `more` items to `results`. Raises TimeoutError."""
    goal = len(results) + more

    async def reached() -> bool:
        return len(results) >= goal

    await until(reached, _PROGRESS_MAX_S, _POLL_S)


async def in_turns(
    sides: Mapping[T, Callable[[], Awaitable[object]]], rounds: int, gap_s: float = 0.0
) -> dict[T, list[float]]:
    """Send each side's request `rounds` times, and return the latencies in seconds by side.

    The requests are sent one at a time and in alternating order, so that a slow moment of the machine hits all sides.
    """
    responses = {side: Responses(counted=()) for side in sides}
    for number in range(rounds):
        for side in reversed(responses) if number % 2 else responses:
            await responses[side].record(sides[side]())
            await asyncio.sleep(gap_s)
    return {side: recorded.took for side, recorded in responses.items()}
