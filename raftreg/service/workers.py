"""The runner of all background work, in the registry and in gateways.

A worker supplies one step, and says when it is due. The runner waits, wakes, paces and retries it, logs its failures,
and reports its state. No failure ends a worker, unless it is fatal for the whole process.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, Literal, NamedTuple, Self, TypedDict

from raftreg.service.backoff import Backoff
from raftreg.service.cpu_time import CpuTime
from raftreg.service.figures import Figure
from raftreg.service.pacing import UNPACED, Pace, is_set_within

logger = logging.getLogger(__name__)


class Due(NamedTuple):
    """A step's result that replaces the worker's period once: the next step is due in `in_s`, or with None only after a
    wake-up.
    """

    in_s: float | None


AT_ONCE = Due(0.0)
WHEN_WOKEN = Due(None)


class Delays(NamedTuple):
    """The bounds of an exponential backoff after failures."""

    min_s: float
    max_s: float


RESTART = Delays(1.0, 60.0)
"""The backoff after unexpected errors. A bug doesn't flood the log, and a passing fault costs at most a minute."""


@dataclass(frozen=True, slots=True)
class Worker:
    """A recurring job: its step, and when to run it. Two steps of a worker never overlap.

    After a step the runner rests as `pace` requires. Then it waits for `period_s` or for `wake`. With neither, there is
    no further step.
    """

    step: Callable[[], Coroutine[Any, Any, Due | None]]
    """Does one unit of work. A job with a loop of its own, such as the changefeed, is one step that never ends."""
    period_s: float | None = None
    wake: asyncio.Event | None = None
    """Makes the next step due. The runner clears it just before each step, so a wake-up during a step isn't lost."""
    waits_first: bool = False
    """Whether the first step waits for the period or a wake-up too."""
    pace: Pace = UNPACED
    retry_on: tuple[type[Exception], ...] = ()
    """The errors that are normal in operation, such as an unreachable registry. They are no problem of the worker."""
    retry: Delays | None = None
    """The backoff after those errors; by default the period. A wake-up doesn't shorten it."""
    scope: Callable[[], AbstractAsyncContextManager[object]] = nullcontext
    """Holds what the steps share, such as a task group. It is left at the stop, and renewed after an unexpected error.
    """


Workers = dict[str, Worker]
"""Workers by the name under which the status, the metrics and the log show them."""

State = Literal["running", "idle", "retrying", "failed", "stopped"]


class WorkerStatus(TypedDict):
    """The state and the history of a background worker, since it was started."""

    state: Annotated[
        State,
        Figure(
            "What the worker does. It is `retrying` after a normal error, such as an unreachable registry, and `failed`"
            " after an unexpected one; both end by themselves.",
            metric="worker_state",
            label="state",
        ),
    ]
    last_success_age_s: Annotated[
        float | None,
        Figure(
            "Seconds since a step of the worker succeeded; unknown before the first, and for an endless loop.",
            metric="worker_last_success_age_seconds",
        ),
    ]
    failures: Annotated[int, Figure("Steps of the worker that ended with an error.", metric="worker_failures_total")]
    last_error: Annotated[str | None, Figure("The error of the latest failed step, even if later steps succeeded.")]
    cpu_s: Annotated[
        float,
        Figure(
            "CPU seconds of the worker on the event loop, without threads and tasks that it starts.",
            metric="worker_cpu_seconds_total",
        ),
    ]


class WorkersStatus(TypedDict):
    """The part of a process's status that shows its workers."""

    workers: Annotated[dict[str, WorkerStatus], Figure("The background workers, by name.", label="worker")]


@dataclass(slots=True)
class Failure:
    """A worker's latest unexpected error, and how many came in a row. At the loop's time `until`, the worker counts as
    healthy again.
    """

    error: str
    count: int
    until: float


class Runner:
    """Runs workers until they are stopped, and records their states and failures.

    After an unexpected error a worker starts again, with the backoff `restart`. An error that `is_fatal` ends it.
    """

    def __init__(
        self,
        *,
        restart: Delays = RESTART,
        is_fatal: Callable[[BaseException], bool] = lambda _error: False,
        log: logging.Logger = logger,
    ) -> None:
        self._restart = restart
        self._is_fatal = is_fatal
        self._log = log
        self._jobs: dict[str, _Job] = {}

    def start(
        self, workers: Mapping[str, Worker], on_fatal: Callable[[BaseException], None] = lambda _error: None
    ) -> None:
        """Start workers, whose names must be new to this runner. `on_fatal` is called with a fatal error."""
        for name, worker in workers.items():
            if name in self._jobs:
                raise ValueError(f"two workers have the name {name!r}")
            self._jobs[name] = _Job(name, worker, self._log, partial(self._supervise, on_fatal))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.stop()

    async def stop(self) -> None:
        self.cancel()
        await self.wait_until_ended()

    def cancel(self, *names: str) -> None:
        """Cancel the named workers, by default all, wherever they are in their steps."""
        for name in names or self._jobs:
            self._jobs[name].task.cancel()

    async def wait_until_ended(self) -> None:
        """Wait until all workers have ended, after `cancel`."""
        await asyncio.gather(*(job.task for job in self._jobs.values()), return_exceptions=True)

    async def _supervise(self, on_fatal: Callable[[BaseException], None], job: "_Job") -> None:
        """Run a worker, and start it again with backoff after each unexpected error. Runs until cancelled."""
        backoff = Backoff(*self._restart)
        while (error := await job.attempt()) is not None:
            if self._is_fatal(error):
                on_fatal(error)
                return
            if job.is_stopped:  # the step's cleanup has failed
                return
            if self.failure(job.name) is None:
                backoff.reset()
            delay_s = backoff.next_s()
            self._record_failure(job.name, error, delay_s)
            await asyncio.sleep(delay_s)

    def _record_failure(self, name: str, error: Exception, delay_s: float) -> None:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        before = self.failure(name)
        job = self._jobs[name]
        text = job.record_error("failed", error)
        count = before.count + 1 if before else 1
        # The same failure again needs no second traceback.
        trace = None if before and before.error == text else error
        message = "task %s failed (%d times), restarting in %.1f s: %s"
        self._log.error(message, name, count, delay_s, text, exc_info=trace, extra={"topic": name})
        job.failure = Failure(text, count, job.clock() + delay_s + self._restart.max_s)

    def failure(self, name: str) -> Failure | None:
        """Return a worker's latest unexpected error. Return None if it had none, or has since run for the longest delay
        of `restart`.
        """
        job = self._jobs[name]
        return job.failure if job.failure is not None and job.clock() < job.failure.until else None

    def failures(self) -> dict[str, str]:
        """Return a description of each recent unexpected error, by the name of its worker."""
        recent = {name: self.failure(name) for name, job in self._jobs.items() if job.failure is not None}
        return {name: f"failed {failure.count} times: {failure.error}" for name, failure in recent.items() if failure}

    def status(self) -> dict[str, WorkerStatus]:
        """Return the status of each worker, by name."""
        return {name: job.status() for name, job in self._jobs.items()}


class _Job:
    """A started worker: runs its steps when they are due, and keeps its history."""

    def __init__(
        self, name: str, worker: Worker, log: logging.Logger, supervise: Callable[[Self], Coroutine[Any, Any, None]]
    ) -> None:
        self.name = name
        self.clock = asyncio.get_running_loop().time
        self.failure: Failure | None = None
        self._worker = worker
        self._log = log
        self._wake = worker.wake or asyncio.Event()
        self._state: State = "idle"
        self._cpu = CpuTime()
        self._succeeded_at: float | None = None
        self._failures = 0
        self._last_error: str | None = None
        self.task = asyncio.create_task(supervise(self), name=name)

    @property
    def is_stopped(self) -> bool:
        return self.task.done() or self.task.cancelling() > 0

    async def attempt(self) -> Exception | None:
        """Run steps until an unexpected error, and return it. Return None if the worker was cancelled.

        The steps get a task of their own, because a failed task group of Python 3.11 leaves its task half cancelled.
        """
        try:
            return await asyncio.create_task(self._run_until_error(), name=self.name)
        except asyncio.CancelledError:
            return None if self.is_stopped else RuntimeError("the step waited for something that was cancelled")

    async def _run_until_error(self) -> Exception | None:
        try:
            await self._cpu.measure(self._run())
        except Exception as error:
            return error
        return None

    async def _run(self) -> None:
        worker = self._worker
        period_s = worker.period_s or RESTART.min_s
        backoff = Backoff(*(worker.retry or Delays(period_s, period_s)))
        is_retrying = False
        async with worker.scope():
            if worker.waits_first and not self._failures:
                await self._wait(0.0, worker.period_s)
            while not self.is_stopped:  # a step's cleanup may have replaced the cancellation by an error
                self._wake.clear()
                self._state = "running"
                began = self.clock()
                try:
                    due = await worker.step()
                except worker.retry_on as error:
                    text = self.record_error("retrying", error)
                    if not is_retrying:
                        self._log.warning("worker %s will retry: %s", self.name, text, extra={"topic": self.name})
                    is_retrying = True
                    await self._wait(backoff.next_s(), 0.0)
                    continue
                is_retrying = False
                backoff.reset()
                self._state = "idle"
                self._succeeded_at = ended = self.clock()
                await self._wait(worker.pace.rest_s(ended - began), worker.period_s if due is None else due.in_s)

    async def _wait(self, rest_s: float, due_in_s: float | None) -> None:
        """Sleep for `rest_s`, and then until the next step is due or the worker is woken."""
        if self.is_stopped:
            return
        if due_in_s == 0 or (due_in_s is not None and self._worker.wake is None):
            await asyncio.sleep(rest_s + due_in_s)
            return
        if rest_s or self._wake.is_set():  # other tasks get their turn between any two steps
            await asyncio.sleep(rest_s)
        await is_set_within(self._wake, due_in_s)

    def record_error(self, state: State, error: Exception) -> str:
        """Count a failed step, and return the description of its error."""
        self._state = state
        self._failures += 1
        self._last_error = f"{type(error).__name__}: {error}"
        return self._last_error

    def status(self) -> WorkerStatus:
        return {
            "state": "stopped" if self.is_stopped else self._state,
            "last_success_age_s": None if self._succeeded_at is None else self.clock() - self._succeeded_at,
            "failures": self._failures,
            "last_error": self._last_error,
            "cpu_s": self._cpu.seconds,
        }
