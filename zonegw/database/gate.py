"""A gate for a coroutine: it is resumed only while the gate is open."""

import asyncio
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar

Result = TypeVar("Result")


@types.coroutine
def gated(
    work: Coroutine[Any, Any, Result], closed_until: Callable[[], asyncio.Future[None] | None]
) -> Generator[Any, None, Result]:
    """Run `work` in the present task. Before each of its steps, wait until `closed_until` returns no future.

    A cancellation waits too, since cleaning up may write. To `work` it all looks like an event loop that was busy.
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
