"""Supervision of background tasks: a failed task is restarted, so that no single fault stops the gateway.

A task quarantines a row that it can't process (`database.quarantine`) and continues. Any other error is logged and
shown in the status, and the task is restarted with backoff. Only a failure of the metadata store or a lack of memory
stops the process.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from raftreg.service.backoff import Backoff
from zonegw.config.limits import Limits
from zonegw.database.quarantine import is_fatal
from zonegw.subsystem import Run

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Failure:
    """A background task's latest error, and its number of consecutive failures. At the monotonic time `until`, the task
    counts as healthy again.
    """

    error: str
    count: int
    until: float


class Background:
    """Runs a gateway's background tasks, restarts them when they fail, and records their failures."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._failures: dict[str, Failure] = {}
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, tasks: Mapping[str, Run], on_fatal: Callable[[BaseException | None], None]) -> None:
        """Start the background tasks. If a task has an error that must stop the process, `on_fatal` is called with that
        error.
        """
        for name, run in tasks.items():
            task = asyncio.create_task(self.supervise(name, run), name=name)
            task.add_done_callback(lambda done: None if done.cancelled() else on_fatal(done.exception()))
            self._tasks.append(task)

    async def stop(self) -> None:
        self.cancel()
        await self.wait_until_ended()

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def wait_until_ended(self) -> None:
        """Wait until all tasks have ended, after `cancel`."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def supervise(self, name: str, run: Run) -> None:
        """Run a task, and restart it with backoff whenever it fails or returns. Runs until cancelled, or until the task
        raises a fatal error (see `is_fatal`).
        """
        backoff = Backoff(self._limits.task_restart_min_s, self._limits.task_restart_max_s)
        while True:
            try:
                await run()
                error: Exception = RuntimeError("the task returned unexpectedly")
            except Exception as raised:
                if is_fatal(raised):
                    raise
                task = asyncio.current_task()
                if task is not None and task.cancelling():
                    raise asyncio.CancelledError from raised  # the task's cleanup failed
                error = raised
            if self.failure(name) is None:
                backoff.reset()
            delay_s = backoff.next_s()
            self._record_failure(name, error, delay_s)
            await asyncio.sleep(delay_s)

    def _record_failure(self, name: str, error: Exception, delay_s: float) -> None:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        before = self.failure(name)
        text = f"{type(error).__name__}: {error}"
        count = before.count + 1 if before else 1
        # The same failure again needs no second traceback.
        trace = None if before and before.error == text else error
        logger.error("task %s failed (%d times), restarting in %.1f s: %s", name, count, delay_s, text, exc_info=trace)
        self._failures[name] = Failure(text, count, time.monotonic() + delay_s + self._limits.task_restart_max_s)

    def failure(self, name: str) -> Failure | None:
        """Return a task's latest failure, or None if it never failed or has since run for `task_restart_max_s`."""
        latest = self._failures.get(name)
        return latest if latest is not None and time.monotonic() < latest.until else None

    def failures(self) -> dict[str, str]:
        """Return a description of each recent task failure, by task name, for the gateway's status."""
        by_task = {name: self.failure(name) for name in self._failures}
        return {
            name: f"failed {failure.count} times: {failure.error}"
            for name, failure in by_task.items()
            if failure is not None
        }
