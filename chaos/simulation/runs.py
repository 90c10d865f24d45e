"""Runs many simulations, one for each seed, on all cores and adds up their results."""

from __future__ import annotations

import contextlib
import gc
import logging
import multiprocessing
import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import CancelledError, ProcessPoolExecutor
from dataclasses import dataclass, field
from multiprocessing.synchronize import Event
from pathlib import Path

from chaos.simulation import ablations, declared
from chaos.simulation.declared import DeclaredSchedule
from chaos.simulation.group.schedule import GroupSchedule
from chaos.simulation.network import Connections
from chaos.simulation.patches import replaced
from chaos.simulation.processes import Templates
from chaos.simulation.schedule import Outcome, Schedule
from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.credentials.holder import CertificateHolder
from raftreg.peer import peer
from raftreg.storage import durable
from zonegw.group import replica

# Allocations between two runs of Python's garbage collector.
GARBAGE_MAX = 100_000


@dataclass(frozen=True)
class Job:
    """The seed and parameters of one simulated schedule.

    With `groups`, it simulates a zone's group, whose peers the seed draws. With `declared`, the voters bootstrap on
    empty disks from static membership. `without` names a safety rule to disable.
    """

    seed: int
    voters: int
    observers: int | None = None
    kinds: tuple[str, ...] = ()
    without: str | None = None
    groups: bool = False
    declared: bool = False


@dataclass
class Totals:
    """The summed counters of all simulated schedules, and the schedules that failed."""

    schedules: int = 0
    acknowledged: int = 0
    under_faults: int = 0
    reads: int = 0
    steps: int = 0
    installs: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    stuck: int = 0
    failed: list[tuple[Job, Outcome]] = field(default_factory=list)

    def add(self, job: Job, outcome: Outcome) -> None:
        self.schedules += 1
        self.acknowledged += outcome.acknowledged
        self.under_faults += outcome.under_faults
        self.reads += outcome.reads
        self.steps += outcome.steps
        self.installs += outcome.installs
        self.faults.update(outcome.faults)
        self.counts.update(outcome.counts)
        self.stuck += outcome.stuck
        if outcome.violation is not None:
            self.failed.append((job, outcome))


class Bench:
    """A runner of simulations in this process. They share its directory, certificates and LMDB templates."""

    def __init__(self, directory: Path) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="sim-", dir=directory))
        authority = certificates.create_authority("simulation")
        # There are no TLS handshakes in a simulation, so all peers can share one certificate.
        self._tls: TlsFiles = certificates.issue(authority, Subject("simulated", "peer"), self.directory / "tls")
        holder = CertificateHolder(self._tls)
        self._patches = contextlib.ExitStack()
        shared = [(module, "CertificateHolder", lambda _tls: holder) for module in (peer, replica, declared)]
        self._patches.enter_context(
            replaced([*shared, (peer, "Connections", Connections), (durable, "_sync", lambda _path: None)])
        )
        self._templates = Templates(self.directory / "templates")

    def run(self, job: Job) -> Outcome:
        """Run the simulation of one job, and return its outcome."""
        place = self.directory / "run"
        with ablations.without(job.without):
            schedule = self._schedule(job, place)
            try:
                return schedule.run()
            finally:
                schedule.close()
                shutil.rmtree(place, ignore_errors=True)

    def _schedule(self, job: Job, place: Path) -> Schedule | GroupSchedule:
        if job.groups:
            return GroupSchedule(place, job.seed, self._templates, self._tls, kinds=job.kinds)
        if job.declared:
            return DeclaredSchedule(place, job.seed, job.voters, self._templates, self._tls, kinds=job.kinds)
        return Schedule(
            place, job.seed, job.voters, self._templates, self._tls, observers=job.observers, kinds=job.kinds
        )

    def close(self) -> None:
        self._patches.close()
        shutil.rmtree(self.directory, ignore_errors=True)


_bench: Bench
_stopped: Event


def _prepare(directory: Path, stopped: Event) -> None:
    global _bench, _stopped
    logging.disable(logging.CRITICAL)
    _bench = Bench(directory)
    _stopped = stopped
    # Loaded modules stay, and a schedule leaves little garbage. Searching for cycles would take 5 % of the time.
    gc.freeze()
    gc.set_threshold(GARBAGE_MAX)


def _run(job: Job) -> Outcome:
    # The pool can't cancel jobs that it has already queued for its workers.
    if _stopped.is_set():
        raise CancelledError
    return _bench.run(job)


def run_all(jobs: Sequence[Job], directory: Path, workers: int | None = None) -> Iterator[tuple[Job, Outcome]]:
    """Run the jobs in worker processes, by default one per core, and yield each with its outcome, in order.

    Closing the iterator stops the run: it waits only for the schedules that have begun.
    """
    count = min(workers or os.cpu_count() or 1, len(jobs))
    place = Path(tempfile.mkdtemp(prefix="sims-", dir=directory))
    context = multiprocessing.get_context("spawn")
    stopped = context.Event()
    pool = ProcessPoolExecutor(count, mp_context=context, initializer=_prepare, initargs=(place, stopped))
    try:
        yield from zip(jobs, pool.map(_run, jobs), strict=True)
    finally:
        stopped.set()
        pool.shutdown(wait=True, cancel_futures=True)
        shutil.rmtree(place, ignore_errors=True)
