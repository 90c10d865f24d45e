"""A concurrency limit that shares its slots fairly between projects. Excess work waits, and is refused only if its
project has used up its share of the queue too.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from weakref import WeakSet

from prometheus_client.metrics_core import Metric

from raftreg.listeners.metrics import readings
from raftreg.listeners.shares import Shares
from zonegw.errors import Unavailable

# The most waiters in one queue. One project may have half of them, which is several times its nightly backups.
WAITING_MAX = 4096
# The project whose request this task serves or was started by; None if unknown, and for the gateway's own work.
PROJECT: ContextVar[str | None] = ContextVar("project", default=None)
_QUEUES: WeakSet["FairQueue"] = WeakSet()


class FairQueue:
    """A semaphore with `places` slots, which projects share fairly.

    `what` names the work in errors and metrics, in the plural, such as "uploads (limits.uploads_max)".

    A project may take a slot while more are free than it holds. So a single project gets half of them, and its long
    transfers leave the rest to other projects. Free slots go to the waiting projects round-robin, and within a project
    in order of arrival.
    """

    def __init__(self, places: int, what: str) -> None:
        self.what = what
        self.running = self.waiting = 0
        _QUEUES.add(self)
        self._slots = Shares(places)
        self._waiting_shares = Shares(WAITING_MAX)
        # The waiters of each project. The project that is served next comes first.
        self._waiters: dict[str, OrderedDict[asyncio.Future[None], None]] = {}

    def slot(self, project: str | None) -> AbstractAsyncContextManager[None]:
        """Return a context manager that waits for a slot and holds it during its block. Entering it raises Unavailable
        at once if the project's share of the queue is full.
        """
        return _Slot(self, project or "")

    def take_if_free(self, project: str) -> bool:
        """Take a slot if the project can have one without waiting, and return whether it did.

        This never overtakes a waiter: if a slot is free for the project, none of its requests is waiting.
        """
        is_taken = self._slots.take_if_free(project)
        if is_taken:
            self.running += 1
        return is_taken

    async def take(self, project: str) -> None:
        """Wait for a slot and take it. The caller must release it with `release`. Raises Unavailable if the project's
        share of the queue is full.
        """
        if self.take_if_free(project):
            return None
        if not self._waiting_shares.free_for(project):
            raise Unavailable(f"too many {self.what} are waiting; try again later")
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(project, OrderedDict())[granted] = None
        self.waiting += 1
        try:
            with self._waiting_shares.taken(project):
                return await granted
        except asyncio.CancelledError:
            if granted.cancelled():
                self._leave(project, granted)
            else:
                self.release(project)
            raise
        finally:
            self.waiting -= 1

    def release(self, project: str) -> None:
        self._slots.release(project)
        self.running -= 1
        while self._waiters:
            chosen = next(filter(self._slots.free_for, self._waiters), None)
            if chosen is None:
                break
            granted = next(iter(self._waiters[chosen]))
            if not granted.cancelled():
                self._grant(chosen)
                granted.set_result(None)
                self._waiters[chosen] = self._waiters.pop(chosen)
            self._leave(chosen, granted)

    def _grant(self, project: str) -> None:
        self._slots.take(project)
        self.running += 1

    def _leave(self, project: str, granted: asyncio.Future[None]) -> None:
        if (waiters := self._waiters.get(project)) is not None:
            waiters.pop(granted, None)
            if not waiters:
                del self._waiters[project]


def waiting_metrics() -> Iterator[Metric]:
    """Yield the gauge `zonegw_waiting`: the number of waiters in this process's fair queues, by kind of work."""
    waiting: Counter[str] = Counter()
    for queue in _QUEUES:
        waiting[queue.what.partition(" (")[0]] += queue.waiting
    yield readings("zonegw_waiting", "Requests and transfers that wait for a free slot, by queue", "queue", waiting)


class _Slot:
    """The context manager that holds a slot of a `FairQueue`. It is a class because it is on a hot path, where a
    generator would take three times as long.
    """

    __slots__ = ("_project", "_queue")

    def __init__(self, queue: FairQueue, project: str) -> None:
        self._queue = queue
        self._project = project

    async def __aenter__(self) -> None:
        await self._queue.take(self._project)

    async def __aexit__(self, *_error: object) -> None:
        self._queue.release(self._project)
