"""A concurrency limit that shares its slots fairly between projects. Excess work waits, and is refused only if its
project has used up its share of the queue too.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from weakref import WeakSet

from prometheus_client.metrics_core import Metric

from raftreg.listeners.fair_slots import FairSlots
from raftreg.listeners.metrics import readings
from raftreg.listeners.shares import Shares
from zonegw.errors import Unavailable

# The most waiters in one queue. One project may have half of them, which is several times its nightly backups.
WAITING_MAX = 4096
# The project whose request this task serves or was started by; None if unknown, and for the gateway's own work.
PROJECT: ContextVar[str | None] = ContextVar("project", default=None)
_QUEUES: WeakSet["FairQueue"] = WeakSet()


class FairQueue(FairSlots):
    """A semaphore with `places` slots, which projects share fairly, and a bounded number of waiters.

    `what` names the work in errors and metrics, in the plural, such as "uploads (limits.uploads_max)".
    """

    def __init__(self, places: int, what: str, waiting_max: int | None = None) -> None:
        super().__init__(places)
        self.what = what
        _QUEUES.add(self)
        self._waiting_shares = Shares(waiting_max or WAITING_MAX)

    def slot(self, project: str | None) -> AbstractAsyncContextManager[None]:
        """Return a context manager that waits for a slot and holds it during its block. Entering it raises Unavailable
        at once if the project's share of the queue is full.
        """
        return _Slot(self, project or "")

    async def take(self, caller: str, count: int = 1) -> None:
        """Wait for a slot and take it for the project `caller`, which must release it with `release`. Raises
        Unavailable if the project's share of the queue is full.
        """
        if self.take_if_free(caller, count):
            return
        if not self._waiting_shares.free_for(caller):
            raise Unavailable(f"too many {self.what} are waiting; try again later")
        with self._waiting_shares.taken(caller):
            await super().take(caller, count)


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
