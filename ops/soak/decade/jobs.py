"""Measures the work of the periodic jobs in function calls, which don't depend on the machine's speed or load."""

import contextlib
import dataclasses
import functools
import sys
import types
from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple

from raftreg.service.workers import Due, Runner, Worker

_Step = Coroutine[Any, Any, Due | None]
_process: ContextVar[str] = ContextVar("process")


class Job(NamedTuple):
    """A worker of the registry or of a zone's gateway."""

    process: str
    worker: str


@contextlib.contextmanager
def belonging_to(process: str) -> Iterator[None]:
    """Attribute the workers that are started during the block to a registry or zone."""
    token = _process.set(process)
    try:
        yield
    finally:
        _process.reset(token)


class JobMeter:
    """Counts the function calls of each worker's first step after `begin`, without threads and tasks that it starts.

    It covers the workers with a period that are started after its creation. `calls` has the finished steps, and
    `running` the unfinished ones, by process and worker.
    """

    def __init__(self) -> None:
        self.calls: dict[Job, int] = {}
        self.running: set[Job] = set()
        self._started: set[Job] | None = None
        start = Runner.start

        def start_measured(runner: Runner, workers: Mapping[str, Worker], *arguments: Any) -> None:
            start(runner, {name: self._wrap(name, worker) for name, worker in workers.items()}, *arguments)

        Runner.start = start_measured  # type: ignore[assignment, method-assign]

    def _wrap(self, name: str, worker: Worker) -> Worker:
        if worker.period_s is None:
            return worker
        return dataclasses.replace(worker, step=functools.partial(self._step, Job(_process.get(), name), worker.step))

    def begin(self) -> None:
        """Forget the counts, and measure the next step of each worker."""
        self.calls = {}
        self._started = set()

    def end(self) -> None:
        """Measure no further steps."""
        self._started = None

    async def _step(self, job: Job, step: Callable[[], _Step]) -> Due | None:
        self.running.add(job)
        try:
            if self._started is None or job in self._started:
                return await step()
            self._started.add(job)
            counter = _CallCounter()
            due = await counter.measure(step())
            self.calls[job] = counter.calls
            return due
        finally:
            self.running.discard(job)


class _CallCounter:
    """Counts the calls that one coroutine makes, but not those of other tasks while it is suspended."""

    def __init__(self) -> None:
        self.calls = 0

    def _count(self, _frame: object, event: str, _argument: object) -> None:
        if event in ("call", "c_call"):
            self.calls += 1

    @types.coroutine
    def measure(self, work: _Step) -> Generator[Any, None, Due | None]:
        error: BaseException | None = None
        while True:
            sys.setprofile(self._count)
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as stop:
                due: Due | None = stop.value
                return due
            finally:
                sys.setprofile(None)
            error = None
            try:
                yield awaited
            except BaseException as thrown:
                error = thrown
