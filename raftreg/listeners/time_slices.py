"""Lets a request handler divide long work into time slices, between which the `scheduler` runs other requests.

    for row in rows:
        work_on(row)
        if time_slices.is_over():
            await time_slices.give_way()

Stored data may change during `give_way`, so the handler needs a new view afterwards. Outside a request these functions
only yield to the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

from aiohttp import web

from raftreg.listeners import scheduler
from raftreg.listeners.scheduler import Work
from raftreg.service.cpu_time import measured

Item = TypeVar("Item")
Result = TypeVar("Result")

WORK: ContextVar[Work | None] = ContextVar("work", default=None)
"""The request that this task serves, or that started it. Use `current`."""
_SLICE_ENDS_AT: ContextVar[float] = ContextVar("slice_ends_at", default=0.0)  # outside a request


class WaitedTooLong(web.HTTPServiceUnavailable):
    """A read was refused, because it has waited for CPU time or memory as long as its API allows."""

    def __init__(self) -> None:
        super().__init__(
            text="too many long requests are waiting; try again later, or ask for smaller pages",
            headers={"Retry-After": "1"},
        )


def current() -> Work | None:
    """Return the request whose handler is running. A background task that the handler has started gets None."""
    work = WORK.get()
    return work if work is not None and work.is_running and work.request is not None else None


async def on_behalf(handling: Coroutine[Any, Any, Result]) -> Result:
    """Await `handling` as a part of the request that has started this task, and that waits for it."""
    work = WORK.get()
    return await (handling if work is None else measured(handling, work))


def is_over() -> bool:
    """Return whether the running code has used up its time slice, and should call `give_way`."""
    work = WORK.get()
    if work is not None and work.is_running:
        return time.perf_counter() >= work.slice_ends_at
    return time.perf_counter() >= _SLICE_ENDS_AT.get()


async def give_way(*, may_drop: bool = False) -> None:
    """Let other requests run, and return when this request's caller gets its next time slice.

    A read raises WaitedTooLong. If the client has disconnected, this raises as `take_turn` does.
    """
    work = current()
    if work is None or work.request is None:
        await asyncio.sleep(0)
        _SLICE_ENDS_AT.set(time.perf_counter() + scheduler.SLICE_S)
    elif work.is_long:
        await work.scheduler.wait_long(work, may_drop=may_drop or work.rules.is_read(work.request))
    else:
        async with bounded_wait(work):
            await work.scheduler.wait_long(work, may_drop=may_drop or work.rules.is_read(work.request))


async def take_turn(*, may_drop: bool = False) -> None:
    """Wait for a turn if this iteration of the event loop has no time left.

    Call it after a wait that can end for many requests at once. Raises ConnectionResetError if the client of a read
    disconnects meanwhile, and with `may_drop` also that of a write, which must not have changed anything yet.
    """
    work = WORK.get()
    if work is None or work.has_turn or not work.is_running or work.request is None:
        return
    if not work.scheduler.start_if_free(work):
        await work.scheduler.wait_short(work, may_drop=may_drop or work.rules.is_read(work.request))


async def apply(function: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    """Return `function(item)` for each item, and give way whenever the time slice is used up."""
    results: list[Result] = []
    for item in items:
        if results and is_over():
            await give_way()
        results.append(function(item))
    return results


@asynccontextmanager
async def bounded_wait(work: Work) -> AsyncIterator[None]:
    """Raise WaitedTooLong if the request is a read, and waits in the block longer than its API allows."""
    request = work.request
    is_read = request is not None and work.rules.is_read(request)
    try:
        async with asyncio.timeout(work.rules.wait_max_s(request) if request is not None and is_read else None):
            yield
    except TimeoutError:
        raise WaitedTooLong from None
