"""Runs the work on many servers in parallel, so that one server's failure stops no other."""

import queue
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field

from raftreg.model.findings import Lack
from zonegw.servers.errors import ServerError
from zonegw.servers.log import log, working_on
from zonegw.servers.model.retention import Decision

FAILED = "failed"
SKIPPED = "skipped"
# The pause between two polls grows, so that short operations are noticed soon, and long ones cause few requests.
_PAUSE_MIN_S = 0.5
_PAUSE_MAX_S = 15.0
_PAUSE_GROWTH = 1.5


@dataclass
class Outcome:
    """One server's line of the report, and its entry in the output of --json. `server` is the ID in its backups."""

    server: str
    name: str
    project: str
    result: str = FAILED
    reason: str = ""
    notes: list[str] = field(default_factory=list)
    backup: str | None = None
    age_s: int | None = None
    new_server: str | None = None
    flavor: str | None = None
    networks: list[str] = field(default_factory=list)
    lacks: list[Lack] = field(default_factory=list)
    retention: list[Decision] = field(default_factory=list)
    exposures: list[str] = field(default_factory=list)
    floating_ips: list[dict[str, str | None]] = field(default_factory=list)
    volumes: list[dict[str, str | int | None]] = field(default_factory=list)
    quiesced: bool | None = None

    def end(self, result: str, reason: str = "") -> None:
        self.result = result
        self.reason = reason


class VolumeOutcome(Outcome):
    """The line of a volume that is handled without a server. `server` is the volume's ID."""


@dataclass(frozen=True)
class Job:
    """The work on one server. `run` ends the outcome, or raises ServerError. Jobs of one `host` share a bound."""

    outcome: Outcome
    run: Callable[[], None]
    host: Hashable = None


def run_jobs(jobs: Sequence[Job], parallel: int, per_host: int) -> Iterator[Outcome]:
    """Start the jobs in their order, as the bounds allow, and yield each outcome. The threads end with the process."""
    waiting: dict[Hashable, deque[int]] = {}
    for position, job in enumerate(jobs):
        waiting.setdefault(job.host, deque()).append(position)
    running: Counter[Hashable] = Counter()
    ended: queue.SimpleQueue[Job] = queue.SimpleQueue()
    for _ in jobs:
        while running.total() < parallel:
            free_hosts = [host for host in waiting if running[host] < per_host]
            if not free_hosts:
                break
            host = min(free_hosts, key=lambda host: waiting[host][0])
            job = jobs[waiting[host].popleft()]
            if not waiting[host]:
                del waiting[host]
            running[host] += 1
            threading.Thread(target=_run, args=(job, ended), daemon=True).start()
        job = ended.get()
        running[job.host] -= 1
        yield job.outcome


def _run(job: Job, ended: queue.SimpleQueue[Job]) -> None:
    outcome = job.outcome
    with working_on(server=outcome.server, name=outcome.name):
        try:
            job.run()
        except ServerError as error:
            outcome.end(FAILED, str(error))
            log.debug("the work on the server has ended with an error", exc_info=True)
        except Exception as error:
            outcome.end(FAILED, f"unexpected error: {error!r}; report it with the traceback in the log")
            log.exception("unexpected error")
        if outcome.result == FAILED:
            log.error("failed: %s", outcome.reason)
    ended.put(job)


def poll(timeout_s: float) -> Iterator[float]:
    """Pace a polling loop: yield the elapsed seconds, first at once and then with growing pauses, until the timeout."""
    began_s = time.monotonic()
    pause_s = _PAUSE_MIN_S
    yield 0.0
    while (left_s := began_s + timeout_s - time.monotonic()) > 0:
        time.sleep(min(pause_s, left_s))
        pause_s = min(pause_s * _PAUSE_GROWTH, _PAUSE_MAX_S)
        yield time.monotonic() - began_s
