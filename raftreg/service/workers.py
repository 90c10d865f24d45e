"""The runner of all background work, in the registry and in gateways.

A worker supplies one step, and says when it is due. The runner waits, wakes, paces and retries it, logs its failures,
and reports its state. No failure ends a worker, unless it is fatal for the whole process.

A worker is *failing* from an unexpected error until a step succeeds, and while it is *overdue*. It is overdue if it has
work, and for `OVERDUE_S` only gets normal errors, or waits for one thing. A long step that keeps running is healthy.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, Self, TypedDict

from raftreg.service.backoff import Backoff
from raftreg.service.cpu_time import CpuTime, measured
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
OVERDUE_S = 900.0
"""How long a worker may retry, or a step wait for one thing. Requests and calls to a disk time out much sooner."""

_patient_tasks: set[asyncio.Task[Any] | None] = set()


@contextmanager
def long_wait() -> Iterator[None]:
    """Let the current step wait for longer than `OVERDUE_S`, for something with its own timeouts or its own problem,
    such as a transfer in another task. The blocks must not be nested.
    """
    task = asyncio.current_task()
    _patient_tasks.add(task)
    try:
        yield
    finally:
        _patient_tasks.discard(task)


@dataclass(frozen=True, slots=True)
class Worker:
    """A recurring job: its step, and when to run it. Two steps of a worker never overlap.

    After a step the runner rests as `pace` requires. Then it waits for `period_s` or for `wake`. With neither, there is
    no further step.
    """

    step: Callable[[], Coroutine[Any, Any, Due | None]]
    """Does one unit of work."""
    period_s: float | None = None
    wake: asyncio.Event | None = None
    """Makes the next step due. The runner clears it just before each step, so a wake-up during a step isn't lost."""
    waits_first: bool = False
    """Whether the first step waits for the period or a wake-up too."""
    pace: Pace = UNPACED
    retry_on: tuple[type[Exception], ...] = ()
    """The errors that are normal in operation, such as an unreachable registry. They are a problem only if they
    last for `OVERDUE_S`.
    """
    retry: Delays | None = None
    """The backoff after those errors; by default the period. A wake-up doesn't shorten it."""
    scope: Callable[[], AbstractAsyncContextManager[object]] = nullcontext
    """Holds what the steps share, such as a task group. It is left at the stop, and renewed after an unexpected error.
    """
    is_endless: bool = False
    """Whether the step has a loop of its own, as the changefeed has. It is never overdue, so it must report its own
    problems. Its failure ends when it has run for a while.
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
    failing: NotRequired[
        Annotated[
            bool,
            Figure(
                "Whether no step has succeeded since an unexpected error, or the worker has retried or hung for 15"
                " minutes. The `errors` of the status say why.",
                metric="worker_failing",
            ),
        ]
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
    """A worker's latest unexpected error, and how many came in a row. It happened at the loop's time `at`, and is shown
    at least `until` a later time, so that a step with nothing to do doesn't hide it.
    """

    error: str
    count: int
    at: float
    until: float


class Runner:
    """Runs workers until they are stopped, and records their states and failures.

    After an unexpected error a worker starts again, with the backoff `restart`. An error that `is_fatal` ends it.
    A normal error that `is_due_to_partition` makes no worker overdue, since a partition has its own alert.
    """

    def __init__(
        self,
        *,
        restart: Delays = RESTART,
        is_fatal: Callable[[BaseException], bool] = lambda _error: False,
        is_due_to_partition: Callable[[Exception], bool] = lambda _error: False,
        log: logging.Logger = logger,
    ) -> None:
        self._restart = restart
        self._is_fatal = is_fatal
        self._is_due_to_partition = is_due_to_partition
        self._log = log
        self._jobs: dict[str, _Job] = {}

    def start(
        self, workers: Mapping[str, Worker], on_fatal: Callable[[BaseException], None] = lambda _error: None
    ) -> None:
        """Start workers, whose names must be new to this runner. `on_fatal` is called with a fatal error."""
        for name, worker in workers.items():
            if name in self._jobs:
                raise ValueError(f"two workers have the name {name!r}")
            self._jobs[name] = _Job(
                name, worker, self._log, self._is_due_to_partition, partial(self._supervise, on_fatal)
            )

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
            if job.failure is None:
                backoff.reset()
            delay_s = max(backoff.next_s(), job.rest_after_failure_s())
            self._record_failure(job.name, error, delay_s)
            await asyncio.sleep(delay_s)

    def _record_failure(self, name: str, error: Exception, delay_s: float) -> None:
        self._jobs[name].record_failure(error, delay_s, shown_s=self._restart.max_s)

    def failures(self) -> dict[str, str]:
        """Return why each failing worker is failing, by its name."""
        return {name: text for name, job in self._jobs.items() if (text := job.describe_failure())}

    def status(self) -> dict[str, WorkerStatus]:
        """Return the status of each worker, by name."""
        return {name: job.status() for name, job in self._jobs.items()}


class _Job:
    """A started worker: runs its steps when they are due, and keeps its history."""

    def __init__(
        self,
        name: str,
        worker: Worker,
        log: logging.Logger,
        is_due_to_partition: Callable[[Exception], bool],
        supervise: Callable[[Self], Coroutine[Any, Any, None]],
    ) -> None:
        self.name = name
        self.clock = asyncio.get_running_loop().time
        self._worker = worker
        self._log = log
        self._is_due_to_partition = is_due_to_partition
        self._wake = worker.wake or asyncio.Event()
        self._state: State = "idle"
        self._cpu = CpuTime(self.clock)
        self._steps: asyncio.Task[Exception | None] | None = None  # the latest attempt
        self._is_resting = False  # whether the attempt waits for its next step
        self._began_at = self.clock()  # the latest step
        self._retrying_since: float | None = None
        self._retried_s = 0.0  # from then until the latest normal error
        self._failure: Failure | None = None
        self._was_overdue = False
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
        self._steps = asyncio.create_task(self._run_until_error(), name=self.name)
        try:
            return await self._steps
        except asyncio.CancelledError:
            return None if self.is_stopped else RuntimeError("the step waited for something that was cancelled")

    async def _run_until_error(self) -> Exception | None:
        try:
            await measured(self._run(), self._cpu)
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
                self._began_at = self.clock()
                try:
                    due = await worker.step()
                except worker.retry_on as error:
                    text = self._record_retry(error)
                    if not is_retrying:
                        self._log.warning("worker %s will retry: %s", self.name, text, extra={"topic": self.name})
                    is_retrying = True
                    await self._wait(backoff.next_s(), 0.0)
                    continue
                is_retrying = False
                self._retrying_since = None
                self._retried_s = 0.0
                backoff.reset()
                self._state = "idle"
                self._succeeded_at = ended = self.clock()
                await self._wait(
                    worker.pace.rest_s(ended - self._began_at), worker.period_s if due is None else due.in_s
                )

    async def _wait(self, rest_s: float, due_in_s: float | None) -> None:
        """Sleep for `rest_s`, and then until the next step is due or the worker is woken."""
        if self.is_stopped:
            return
        self._is_resting = True
        try:
            if due_in_s == 0 or (due_in_s is not None and self._worker.wake is None):
                await asyncio.sleep(rest_s + due_in_s)
                return
            if rest_s or self._wake.is_set():  # other tasks get their turn between any two steps
                await asyncio.sleep(rest_s)
            await is_set_within(self._wake, due_in_s)
        finally:
            self._is_resting = False

    def rest_after_failure_s(self) -> float:
        """Return the least rest after a step that has failed just now, so that a slow one doesn't run back to back."""
        busy_s = self.clock() - self._began_at if self._state == "running" else 0.0
        return max(self._worker.pace.rest_s(busy_s), min(busy_s, self._worker.period_s or 0.0))

    def _record_error(self, state: State, error: Exception) -> str:
        """Count a failed step, and return the description of its error."""
        self._state = state
        self._failures += 1
        self._last_error = f"{type(error).__name__}: {error}"
        return self._last_error

    def _record_retry(self, error: Exception) -> str:
        """Count a step that has ended with a normal error, and return the description of that error."""
        if self._retrying_since is None or self._is_due_to_partition(error):
            self._retrying_since = self.clock()
        self._retried_s = self.clock() - self._retrying_since
        return self._record_error("retrying", error)

    def record_failure(self, error: Exception, delay_s: float, shown_s: float) -> None:
        """Log an unexpected error, after which the worker restarts in `delay_s`. It is shown for `shown_s` or more."""
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        before = self.failure
        text = self._record_error("failed", error)
        count = before.count + 1 if before else 1
        # The same failure again needs no second traceback.
        trace = None if before and before.error == text else error
        message = "task %s failed (%d times), restarting in %.1f s: %s"
        self._log.error(message, self.name, count, delay_s, text, exc_info=trace, extra={"topic": self.name})
        at = self.clock()
        if self._worker.is_endless and self._failure and (interval_s := at - self._failure.at) < OVERDUE_S:
            shown_s = max(shown_s, 2 * interval_s)  # it must outlast the run that has failed
        self._failure = Failure(text, count, at, at + delay_s + shown_s)

    @property
    def failure(self) -> Failure | None:
        """The latest unexpected error, or None if the worker had none or has recovered from it."""
        failure = self._failure
        if failure is None or self.clock() < failure.until:
            return failure
        has_succeeded = self._succeeded_at is not None and self._succeeded_at > failure.at
        return None if has_succeeded or self._worker.is_endless or self.is_stopped else failure

    def _describe_overdue(self) -> str | None:
        if self.is_stopped or self._worker.is_endless:
            return None
        is_working = self._steps is not None and not (self._steps.done() or self._is_resting)
        if (
            is_working
            and self._steps not in _patient_tasks
            and (waited_s := self.clock() - self._cpu.ran_at) > OVERDUE_S
        ):
            return f"is overdue: its step has made no progress for {waited_s // 60:.0f} minutes"
        if self._retried_s > OVERDUE_S:
            return f"is overdue: it has retried for {self._retried_s // 60:.0f} minutes: {self._last_error}"
        return None

    def describe_failure(self) -> str | None:
        """Return why the worker is failing, as the rest of a sentence about it, or None if it is healthy."""
        failure = self.failure
        failed = None if failure is None else f"failed {failure.count} times: {failure.error}"
        overdue = self._describe_overdue()
        if overdue and not self._was_overdue:
            self._log.error("worker %s %s", self.name, overdue, extra={"topic": self.name})
        self._was_overdue = overdue is not None
        return "; ".join(filter(None, [failed, overdue])) or None

    def status(self) -> WorkerStatus:
        return {
            "state": "stopped" if self.is_stopped else self._state,
            "failing": self.describe_failure() is not None,
            "last_success_age_s": None if self._succeeded_at is None else self.clock() - self._succeeded_at,
            "failures": self._failures,
            "last_error": self._last_error,
            "cpu_s": self._cpu.seconds,
        }
