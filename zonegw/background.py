"""Background tasks: each is started again after it failed, so that no single fault ends the gateway.

A task sets aside the row that it can't process (`database.quarantine`) and goes on. What still ends it is logged and
shown in the status, and it begins anew after a growing delay. Only a failure of the metadata store or of memory stops
the process.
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
    """The last failure of a task, and how often it failed in a row. `until` is when it counts as healthy again."""

    error: str
    count: int
    until: float


class Background:
    """Runs the tasks of one gateway."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._failures: dict[str, Failure] = {}
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, tasks: Mapping[str, Run], on_fatal: Callable[[BaseException | None], None]) -> None:
        """Start the tasks; `on_fatal` gets the error after which the process must stop."""
        for name, run in tasks.items():
            task = asyncio.create_task(self.keep(name, run), name=name)
            task.add_done_callback(lambda done: None if done.cancelled() else on_fatal(done.exception()))
            self._tasks.append(task)

    async def stop(self) -> None:
        self.cancel()
        await self.ended()

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def ended(self) -> None:
        """Wait for the end of the cancelled tasks."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def keep(self, name: str, run: Run) -> None:
        """Run a task for ever. Raises only what `is_fatal`."""
        backoff = Backoff(self._limits.task_restart_min_s, self._limits.task_restart_max_s)
        while True:
            try:
                await run()
                error: Exception = RuntimeError("it ended by itself")
            except Exception as raised:
                if is_fatal(raised):
                    raise
                if (task := asyncio.current_task()) is not None and task.cancelling():
                    raise asyncio.CancelledError from raised  # its cleaning up failed
                error = raised
            if self.failure(name) is None:
                backoff.reset()
            delay_s = backoff.next_s()
            self._note(name, error, delay_s)
            await asyncio.sleep(delay_s)

    def _note(self, name: str, error: Exception, delay_s: float) -> None:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        before = self.failure(name)
        text = f"{type(error).__name__}: {error}"
        count = before.count + 1 if before else 1
        # The same failure again needs no second traceback.
        trace = None if before and before.error == text else error
        logger.error("task %s failed (%d times), goes on in %.1f s: %s", name, count, delay_s, text, exc_info=trace)
        self._failures[name] = Failure(text, count, time.monotonic() + delay_s + self._limits.task_restart_max_s)

    def failure(self, name: str) -> Failure | None:
        """The task's last failure, unless it has run for `task_restart_max_s` since."""
        found = self._failures.get(name)
        return found if found is not None and time.monotonic() < found.until else None

    def failures(self) -> dict[str, str]:
        """What the status shows, by task."""
        found = {name: self.failure(name) for name in self._failures}
        return {name: f"failed {one.count} times: {one.error}" for name, one in found.items() if one is not None}
