"""Work on many servers at once, in which one server's failure stops no other."""

import queue
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field

from raftreg.model.findings import Lack
from zonegw.servers.errors import ServerError
from zonegw.servers.model.retention import Decision

FAILED, SKIPPED = "failed", "skipped"
# Between two looks at a server. Short jobs are noticed soon, and long ones cost Nova little.
_PAUSE_MIN_S, _PAUSE_MAX_S, _PAUSE_GROWTH = 0.5, 15.0, 1.5


@dataclass
class Outcome:
    """One server's line of the report. `server` is the ID that its backups name."""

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
        self.result, self.reason = result, reason


@dataclass(frozen=True)
class Job:
    """`run` ends the outcome, or raises ServerError. Jobs with the same `host` share a bound."""

    outcome: Outcome
    run: Callable[[], None]
    host: Hashable = None


def run_jobs(jobs: Sequence[Job], parallel: int, per_host: int) -> Iterator[Outcome]:
    """Start the jobs in their order, as the bounds allow, and yield each outcome. The threads end with the process."""
    waiting: dict[Hashable, deque[int]] = {}
    for place, job in enumerate(jobs):
        waiting.setdefault(job.host, deque()).append(place)
    running: Counter[Hashable] = Counter()
    ended: queue.SimpleQueue[Job] = queue.SimpleQueue()
    for _ in jobs:
        while running.total() < parallel and (free := [host for host in waiting if running[host] < per_host]):
            host = min(free, key=lambda one: waiting[one][0])
            running[host] += 1
            threading.Thread(target=_run, args=(jobs[waiting[host].popleft()], ended), daemon=True).start()
            if not waiting[host]:
                del waiting[host]
        job = ended.get()
        running[job.host] -= 1
        yield job.outcome


def _run(job: Job, ended: queue.SimpleQueue[Job]) -> None:
    try:
        job.run()
    except ServerError as error:
        job.outcome.end(FAILED, str(error))
    except Exception as error:  # such as an answer of another shape
        job.outcome.end(FAILED, f"unexpected error: {error!r}")
    ended.put(job)


def poll(timeout_s: float) -> Iterator[float]:
    """For a loop that waits: yields the seconds so far, with growing pauses, until the time is over."""
    began, pause_s = time.monotonic(), _PAUSE_MIN_S
    yield 0.0
    while (left_s := began + timeout_s - time.monotonic()) > 0:
        time.sleep(min(pause_s, left_s))
        pause_s = min(pause_s * _PAUSE_GROWTH, _PAUSE_MAX_S)
        yield time.monotonic() - began
