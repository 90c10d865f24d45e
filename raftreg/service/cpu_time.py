"""Measures the CPU time of one coroutine among all that share an event loop."""

import time
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar

Result = TypeVar("Result")


class CpuTime:
    """The sum of the CPU time that coroutines have used under `measure`, without threads and tasks that they start.

    `ran_at` is the time of `clock` at which one of them last ran.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.seconds = 0.0
        self.ran_at = clock()

    @types.coroutine
    def measure(self, work: Coroutine[Any, Any, Result]) -> Generator[Any, None, Result]:
        """Await `work` in the current task, and add the CPU time between its suspensions to `seconds`."""
        error: BaseException | None = None
        try:
            while True:
                began_s = time.thread_time()
                try:
                    awaited = work.send(None) if error is None else work.throw(error)
                except StopIteration as stop:
                    result: Result = stop.value
                    return result
                finally:
                    self.seconds += time.thread_time() - began_s
                    self.ran_at = self._clock()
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
