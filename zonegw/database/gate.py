"""Suspends a coroutine at each of its awaits while a condition holds, such as a slow commit in progress."""

import asyncio
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar

Result = TypeVar("Result")


@types.coroutine
def gated(
    work: Coroutine[Any, Any, Result], closed_until: Callable[[], asyncio.Future[None] | None]
) -> Generator[Any, None, Result]:
    """Run `work` in the current task, but resume it only while `closed_until()` returns None.

    If `closed_until()` returns a future, that is awaited first. A cancellation is delayed too, since cleanup code may
    write. To `work` the delays look like a busy event loop.
    """
    error: BaseException | None = None
    try:
        while True:
            while (opened := closed_until()) is not None:
                try:
                    yield from opened
                except asyncio.CancelledError as cancelled:
                    error = cancelled
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as stop:
                result: Result = stop.value
                return result
            error = None
            try:
                yield awaited
            except GeneratorExit:
                raise
            except BaseException as thrown:
                error = thrown
    finally:
        error = None  # its traceback refers to this frame
        work.close()
