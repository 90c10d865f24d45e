"""Scheduled backups of a running peer, and their status. A process of its own makes each one: `raftreg.backup.run`."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import logging
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from raftreg.backup.run import DIED, STALENESS_MAX_S, Job
from raftreg.config import PeerConfig
from raftreg.model.status import (
    BackupStatus,
    LastBackup,
)
from raftreg.service.problems import Problem
from raftreg.service.workers import Due, Worker

logger = logging.getLogger(__name__)

DEFAULT_DIRECTORY = "backups"

# The grace period after which a backup process that overruns its deadline, as on a hanging disk, is killed.
_OVERDUE_S = 5.0
# A new cluster has something to back up as soon as the first entry of its leader is on disk.
_NOTHING_YET_RETRY_S = 2.0
_PACKAGE = Path(__file__).resolve().parents[1]


class BackupKeeper:
    """Makes the backups of one peer, whose configuration must have a period.

    `applied()` returns the peer's applied index, and `staleness_s()` the seconds since it was last known to be current.
    `failed(reason)` is called for every failure with one of `raftreg.backup.run.REASONS`.
    """

    def __init__(
        self,
        settings: PeerConfig,
        cluster_id: str,
        *,
        applied: Callable[[], int],
        staleness_s: Callable[[], float | None],
        failed: Callable[[str], None],
    ) -> None:
        schedule = settings.backup
        assert schedule.every_s > 0
        self._schedule = schedule
        self._limits = settings.limits
        self._applied = applied
        self._staleness_s = staleness_s
        self._failed = failed
        self._leader_expected_at = time.monotonic() + STALENESS_MAX_S
        self._job = Job(
            data_dir=str(settings.data_dir.absolute()),
            cluster_id=cluster_id,
            peer=settings.name,
            directory=str((schedule.directory or settings.data_dir / DEFAULT_DIRECTORY).absolute()),
            yields_space=schedule.directory is None,
            every_s=schedule.every_s,
            keep=schedule.keep,
            keep_daily=schedule.keep_daily,
            limits=dataclasses.asdict(settings.limits),
        )
        self._running = False
        self._started = 0.0
        self._failure: str | None = None
        self._failures = 0
        self._lacks = 0
        self._last: LastBackup | None = None
        self.problem = Problem("backup", logger, self._describe_problem, level=logging.DEBUG)

    def worker(self) -> Worker:
        """Return the worker that makes backups on schedule. Stopping it kills the current backup process; the next
        backup deletes its partial file.
        """
        return Worker(self._step)

    async def _step(self) -> Due:
        is_starting = self._staleness_s() is None and time.monotonic() < self._leader_expected_at
        if is_starting or self._applied() <= 1:
            return Due(_NOTHING_YET_RETRY_S)
        return Due(await self._back_up_if_due())

    def _pause_s(self) -> float:
        """Return the seconds to wait after a failed backup. This is also the shortest pause after a successful one."""
        return min(self._limits.backup_retry_s, self._schedule.every_s)

    async def _back_up_if_due(self) -> float:
        """Make a backup if one is due, and return the seconds until the next check."""
        self._running = True
        self._started = time.monotonic()
        try:
            return await self._run_process()
        except (OSError, ValueError, TimeoutError) as error:
            self._fail(DIED, f"running the backup failed: {error}")
            return self._pause_s()
        finally:
            self._running = False

    async def _run_process(self) -> float:
        staleness_s = self._staleness_s()
        current_us = None if staleness_s is None else int((time.time() - staleness_s) * 1e6)
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "raftreg.backup.run",
            dataclasses.replace(self._job, current_us=current_us).to_json(),
            cwd=_PACKAGE.parent,  # `-m` finds the very package that runs here
            stdin=PIPE,  # it ends when this is closed
            stdout=PIPE,
        )
        wait_s: float | None = None
        try:
            while (event := await self._next_event(process)) is not None:
                wait_s = self._handle_event(event, wait_s)
            await process.wait()
        finally:
            await _end(process)
        if wait_s is None or (process.returncode and self._failure is None):
            raise OSError(f"the backup process ended with status {process.returncode}; see its messages in the log")
        return wait_s

    async def _next_event(self, process: Process) -> dict[str, Any] | None:
        """Return the next event that the backup process reports, or None when its output ends. Raises TimeoutError if
        it is silent for too long.
        """
        assert process.stdout is not None
        timeout_s = self._limits.snapshot_reader_max_s + _OVERDUE_S
        try:
            async with asyncio.timeout(timeout_s):
                line = await process.stdout.readline()
        except TimeoutError:
            raise TimeoutError(
                f"the backup process reported nothing for {timeout_s} s; check whether the disk of "
                f"{self._job.directory} hangs"
            ) from None
        event: dict[str, Any] | None = json.loads(line) if line else None
        return event

    def _handle_event(self, event: dict[str, Any], wait_s: float | None) -> float | None:
        """Update the status from an event of the backup process. Return the seconds until the next check, or `wait_s`
        if the event doesn't determine them.
        """
        kind = event.pop("event")
        if kind == "failed":
            self._fail(event["reason"], event["message"])
            wait_s = self._pause_s()
        if kind == "nothing_yet":
            wait_s = _NOTHING_YET_RETRY_S
        if kind == "found" and (self._last is None or self._last["file"] != event["file"]):
            self._last = cast(LastBackup, event | {"seconds": None})
        if kind == "not_due" and self._last is not None:
            age_s = max(0.0, time.time() - self._last["created_us"] / 1e6)
            wait_s = max(0.0, self._schedule.every_s - age_s)
        if kind in ("done", "lacks"):
            self._lacks = event.get("count", 0)
        if kind == "done":
            self._last = cast(LastBackup, event)
            self._failure = None
            logger.info("backup: wrote %s, %d bytes in %.1f s", event["file"], event["bytes"], event["seconds"])
            took_s = time.monotonic() - self._started
            wait_s = max(self._schedule.every_s - took_s, self._pause_s())
        return wait_s

    def _fail(self, reason: str, message: str) -> None:
        logger.error("the scheduled backup failed: %s", message)
        self._failure = message
        self._failures += 1
        self._failed(reason)

    def _describe_problem(self) -> str | None:
        """Return a message if the last scheduled backup failed or lacks archive files."""
        if self._failure is None:
            lacks = f"the last scheduled backup lacks {self._lacks} archive files; run `raftreg verify --scrub`"
            return lacks if self._lacks else None
        since = "and no earlier backup is known" if self._last is None else f"the last good one is {self._last['file']}"
        return f"the last scheduled backup failed, {since}: {self._failure}"

    def status(self) -> BackupStatus:
        return {
            "directory": self._job.directory,
            "every_s": self._schedule.every_s,
            "keep": self._schedule.keep,
            "keep_daily": self._schedule.keep_daily,
            "running": self._running,
            "last": self._last,
            "failures": self._failures,
            "trouble": self._failure,
        }


async def _end(process: Process) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
