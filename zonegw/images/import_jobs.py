"""Stores the jobs of image imports in the database, and caches them in memory because reads of images need them.

After a restart the gateway continues the jobs that are `pending` or `processing`.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from uuid import UUID

import msgspec

from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.catalogue_reads import key_of
from zonegw.database.import_job import Job
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Txn, pack
from zonegw.database.table import UuidKey

HOUR_US = 3_600_000_000


class ImportJobs:
    """The zone's import jobs, stored in the table `imports` by job ID and cached in memory.

    Use cases that write see a change at once. Clients see separate copies of the jobs, which change at the commit.
    """

    def __init__(self, quarantine: Quarantine, limits: Limits) -> None:
        self._on_status: Callable[[Txn, Job], None] | None = None
        self._limits = limits
        jobs = sorted((job for _, job in quarantine.readable(schema.IMPORTS, Job)), key=lambda job: job.created_us)
        self._jobs = {job.id: job for job in jobs}
        self._latest = {job.uuid: job for job in jobs}
        self._cancelled: set[str] = set()
        self._committed: dict[str, Job] = {}
        self._latest_committed: dict[str, Job] = {}
        # Set when a change is committed.
        self.changed = asyncio.Event()
        for job in jobs:
            self._add_committed(replace(job))

    def on_status(self, listener: Callable[[Txn, Job], None]) -> None:
        self._on_status = listener

    def get(self, job_id: str) -> Job | None:
        return self._jobs.get(job_id)

    def holders(self) -> set[str]:
        return {job.holder for job in self.unfinished()}

    def reassign(self, txn: Txn, holder: str, heir: str) -> None:
        """Reassign the unfinished jobs of the process `holder` to the process `heir`."""
        for job in self.unfinished():
            if job.holder == holder:
                self.save(txn, job, holder=heir)

    def latest(self, uuid: str) -> Job | None:
        """Return the newest job of the image, including uncommitted changes."""
        return self._latest.get(uuid)

    def is_busy(self, uuid: str) -> bool:
        """Return whether the image has an unfinished import."""
        job = self._latest.get(uuid)
        return job is not None and not job.done

    def latest_committed(self, uuid: str) -> Job | None:
        """Return the newest job of the image as of the last commit, as clients see it."""
        return self._latest_committed.get(uuid)

    def committed(self) -> list[Job]:
        """Return all jobs as of the last commit, oldest first."""
        return list(self._committed.values())

    def unfinished(self) -> list[Job]:
        return [job for job in self._jobs.values() if not job.done]

    def cancel(self, uuid: str) -> None:
        """Mark the unfinished import of a deleted image as cancelled. It ends at its next check of `is_cancelled`."""
        job = self._latest.get(uuid)
        if job is not None and not job.done:
            self._cancelled.add(job.id)

    def is_cancelled(self, job: Job) -> bool:
        return job.id in self._cancelled

    def save(self, txn: Txn, job: Job, **changes: Any) -> None:
        """Apply `changes` to the job and write its row. If the database is full, the job stays unchanged."""
        row = {name: getattr(job, name) for name in Job.__slots__} | changes
        txn.put(schema.IMPORTS, key_of(job.id), pack(row | {"identity": msgspec.to_builtins(job.identity)}))
        if self._on_status and (job.id not in self._jobs or row["status"] != job.status):
            self._on_status(txn, replace(job, **changes))
        for name, value in changes.items():
            setattr(job, name, value)
        self._jobs[job.id] = self._latest[job.uuid] = job
        txn.after_commit(partial(self._add_committed, replace(job)))
        if job.done:
            self._cancelled.discard(job.id)

    def follow(self, txn: Txn, key: UuidKey) -> None:
        """Reload a job into memory after another gateway of the group has changed or deleted its row."""
        job = txn.row(schema.IMPORTS, key)
        known = self._jobs.get(str(UUID(bytes=key)))
        if job is not None:
            self._jobs[str(UUID(bytes=key))] = job
            if known is None or self._latest.get(job.uuid) is known:
                self._latest[job.uuid] = job
            self._add_committed(job)
        elif known is not None:
            self._forget(known)
            self._remove_committed(known)

    def _add_committed(self, job: Job) -> None:
        if self._committed.get(job.id) in (None, self._latest_committed.get(job.uuid)):
            self._latest_committed[job.uuid] = job
        self._committed[job.id] = job
        self.changed.set()

    def _remove_committed(self, job: Job) -> None:
        shown = self._committed.pop(job.id, None)
        if shown is not None and self._latest_committed.get(job.uuid) is shown:
            del self._latest_committed[job.uuid]

    def prune(self, txn: Txn, now_us: int) -> None:
        """Delete finished jobs that are older than `import_results_keep_h` or exceed `import_results_max`."""
        finished = [job for job in self._jobs.values() if job.done]
        surplus = len(finished) - self._limits.import_results_max
        oldest = now_us - int(self._limits.import_results_keep_h * HOUR_US)
        for index, job in enumerate(finished):
            if index < surplus or job.updated_us < oldest:
                self._delete(txn, job)

    def _delete(self, txn: Txn, job: Job) -> None:
        txn.delete(schema.IMPORTS, key_of(job.id))
        self._forget(job)
        txn.after_commit(partial(self._remove_committed, job))

    def _forget(self, job: Job) -> None:
        del self._jobs[job.id]
        if self._latest.get(job.uuid) is job:
            del self._latest[job.uuid]
