"""A queue for a limited number of places that is fair between projects. Load waits here; it is not refused."""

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

# Waiters in one queue. One project may have half of them, which is several times a night of backups.
WAITING_MAX = 4096
# The project whose request this task serves, or has started it; None for the gateway's own work.
PROJECT: ContextVar[str | None] = ContextVar("project", default=None)
_QUEUES: WeakSet["FairQueue"] = WeakSet()


class FairQueue:
    """`places` for work that `what` names in the plural, such as "uploads (limits.uploads_max)".

    A project leaves as many places free as it holds, so alone it gets half of them, and its long transfers never keep
    another project waiting. Free places go to the waiting projects in turn, and within a project in order of arrival.
    """

    def __init__(self, places: int, what: str) -> None:
        self.what = what
        self.running = self.waiting = 0
        _QUEUES.add(self)
        self._places = Shares(places)
        self._room = Shares(WAITING_MAX)
        # The project that is next comes first.
        self._lines: dict[str, OrderedDict[asyncio.Future[None], None]] = {}

    def place(self, project: str | None) -> AbstractAsyncContextManager[None]:
        """Wait for a place, and hold it during the block. Raises Unavailable at once if too many wait already."""
        return _Place(self, project or "")

    def take_if_free(self, project: str) -> bool:
        """`take` without waiting. If a place is free for the project, none of its requests is waiting."""
        is_taken = self._places.take_if_free(project)
        self.running += is_taken
        return is_taken

    async def take(self, project: str) -> None:
        """The start of `place`, for a place that outlives a block. The caller must `give_back`."""
        if self.take_if_free(project):
            return None
        if not self._room.free_for(project):
            raise Unavailable(f"too many {self.what} are waiting; try again later")
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._lines.setdefault(project, OrderedDict())[granted] = None
        self.waiting += 1
        try:
            with self._room.taken(project):
                return await granted
        except asyncio.CancelledError:
            if granted.cancelled():
                self._leave(project, granted)
            else:
                self.give_back(project)
            raise
        finally:
            self.waiting -= 1

    def give_back(self, project: str) -> None:
        self._places.give_back(project)
        self.running -= 1
        while self._lines and (chosen := next(filter(self._places.free_for, self._lines), None)) is not None:
            granted = next(iter(self._lines[chosen]))
            if not granted.cancelled():
                self._grant(chosen)
                granted.set_result(None)
                self._lines[chosen] = self._lines.pop(chosen)
            self._leave(chosen, granted)

    def _grant(self, project: str) -> None:
        self._places.take(project)
        self.running += 1

    def _leave(self, project: str, granted: asyncio.Future[None]) -> None:
        if (line := self._lines.get(project)) is not None:
            line.pop(granted, None)
            if not line:
                del self._lines[project]


def waiting_metrics() -> Iterator[Metric]:
    """Of all queues of this process."""
    waiting: Counter[str] = Counter()
    for queue in _QUEUES:
        waiting[queue.what.partition(" (")[0]] += queue.waiting
    yield readings("zonegw_waiting", "Requests and transfers that wait for a place", "queue", waiting)


class _Place:
    """Every request has such blocks, and a generator would take three times as long."""

    __slots__ = ("_project", "_queue")

    def __init__(self, queue: FairQueue, project: str) -> None:
        self._queue = queue
        self._project = project

    async def __aenter__(self) -> None:
        await self._queue.take(self._project)

    async def __aexit__(self, *_error: object) -> None:
        self._queue.give_back(self._project)
