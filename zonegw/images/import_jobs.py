"""Stores the jobs of image imports in the database, and caches them in memory because reads of images need them.

After a restart the gateway continues the jobs that are `pending` or `processing`.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from uuid import UUID

import msgspec

from zonegw.access.identity import Identity
from zonegw.config.limits import Limits
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Txn
from zonegw.records import ImportStatus, SignatureCheck, StoredLocation

HOUR_US = 3_600_000_000


@dataclass(slots=True)
class Job:
    """The state of one image import, which runs on behalf of the client that started it.

    `stores` are the target stores that still lack the data. `placed` are locations that were written but not yet added
    to the image, and `owned` counts the added ones. The formats and `virtual_size` come from the inspection of the
    data.
    """

    id: str
    uuid: str
    method: str
    stores: list[str]
    must_succeed: bool
    user: str
    project: str
    roles: list[str]
    created_us: int
    updated_us: int
    request_id: str | None = None
    uri: str | None = None
    status: ImportStatus = "pending"
    message: str = ""
    failed: list[str] = field(default_factory=list)
    placed: list[StoredLocation] = field(default_factory=list)
    owned: int = 0
    virtual_size: int | None = None
    disk_format: str | None = None
    container_format: str | None = None
    starts: int = 0
    # Digest that the client announced.
    sha512: str | None = None
    # The client's full identity, for policy checks. Earlier releases stored only user, project and roles.
    identity: Identity | None = None
    # The process that runs the job, and the number of its last step.
    holder: str = ""
    steps: int = 0
    # The queue position and the data keys of the last write that added locations to the image.
    position: int = 0
    registered: list[str] = field(default_factory=list)
    # A description of the job's current work, which the client sees.
    progress: str = ""
    # What is needed to verify a signed image; kept until the job ends. The certificate was read during the client's
    # request.
    signature_check: SignatureCheck | None = None

    @property
    def who(self) -> Identity:
        return self.identity or Identity(self.user, self.project, frozenset(self.roles))

    @property
    def done(self) -> bool:
        return self.status in ("success", "failure")


class ImportJobs:
    """The zone's import jobs, stored in the table `imports` by job ID and cached in memory.

    Use cases that write see a change at once. Clients see separate copies of the jobs, which change at the commit.
    """

    def __init__(self, quarantine: Quarantine, limits: Limits) -> None:
        self._on_status: Callable[[Txn, Job], None] | None = None
        self._limits = limits
        jobs = sorted((job for _, job in quarantine.readable("imports", Job)), key=lambda job: job.created_us)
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
        txn.put_row("imports", UUID(job.id).bytes, row | {"identity": msgspec.to_builtins(job.identity)})
        if self._on_status and (job.id not in self._jobs or row["status"] != job.status):
            self._on_status(txn, replace(job, **changes))
        for name, value in changes.items():
            setattr(job, name, value)
        self._jobs[job.id] = self._latest[job.uuid] = job
        txn.after_commit(partial(self._add_committed, replace(job)))
        if job.done:
            self._cancelled.discard(job.id)

    def follow(self, txn: Txn, key: bytes) -> None:
        """Reload a job into memory after another gateway of the group has changed or deleted its row."""
        row = txn.row("imports", key)
        known = self._jobs.get(str(UUID(bytes=key)))
        if row is not None:
            job = self._jobs[str(UUID(bytes=key))] = msgspec.convert(row, Job)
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
        txn.delete("imports", UUID(job.id).bytes)
        self._forget(job)
        txn.after_commit(partial(self._remove_committed, job))

    def _forget(self, job: Job) -> None:
        del self._jobs[job.id]
        if self._latest.get(job.uuid) is job:
            del self._latest[job.uuid]
