"""Measures the CPU time of one coroutine among all that share an event loop."""

import time
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Protocol, TypeVar

Result = TypeVar("Result")


class Stopwatch(Protocol):
    """An observer of a coroutine's steps. A *step* is the code that runs between two suspensions."""

    def begin_step(self) -> None: ...

    def end_step(self) -> None: ...


@types.coroutine
def measured(work: Coroutine[Any, Any, Result], stopwatch: Stopwatch) -> Generator[Any, None, Result]:
    """Await `work` in the current task, and report each of its steps to `stopwatch`."""
    error: BaseException | None = None
    try:
        while True:
            stopwatch.begin_step()
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as stop:
                result: Result = stop.value
                return result
            finally:
                stopwatch.end_step()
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


class CpuTime:
    """A stopwatch that sums the CPU time of coroutines, without the threads and tasks that they start.

    `ran_at` is the time of `clock` at which one of them last ran.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._began_s = 0.0
        self.seconds = 0.0
        self.ran_at = clock()

    def begin_step(self) -> None:
        self._began_s = time.thread_time()

    def end_step(self) -> None:
        self.seconds += time.thread_time() - self._began_s
        self.ran_at = self._clock()
