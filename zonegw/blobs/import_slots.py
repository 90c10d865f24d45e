"""Limits the imports that run at once, without letting those that wait for another zone hold up the rest."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from weakref import WeakValueDictionary

from zonegw.config.limits import Limits
from zonegw.fair_queue import FairQueue


class ImportSlot:
    """The slot of one running import, which other imports may use while that import is stalled."""

    def __init__(self, queue: FairQueue, project: str) -> None:
        self._queue = queue
        self._project = project
        self._is_held = True

    def release(self) -> None:
        if self._is_held:
            self._is_held = False
            self._queue.release(self._project)

    def reclaim(self) -> None:
        """Count the import as running again. If that exceeds the limit, no further import starts for a while."""
        if not self._is_held:
            self._is_held = True
            self._queue.take_beyond_limit(self._project)


class ImportSlots:
    """The slots for one kind of import, which projects share fairly. `what` names the kind, as for `FairQueue`.

    An import with other zones also needs one of as many slots for just those zones, and keeps it while it is stalled.
    That bounds the stalled imports, which hold memory and an open write.
    """

    def __init__(self, limits: Limits, what: str) -> None:
        # The queue never refuses an import that was accepted, even if one project has them all.
        self._new_queue = partial(FairQueue, limits.imports_running_max, what, 2 * limits.imports_pending_max)
        self._running = self._new_queue()
        self._by_zones: WeakValueDictionary[frozenset[str], FairQueue] = WeakValueDictionary()

    @asynccontextmanager
    async def slot(self, project: str, zones: frozenset[str]) -> AsyncIterator[ImportSlot]:
        """Wait for a slot for an import that depends on these other `zones`, and hold it during the block."""
        async with self._queue_for(zones).slot(project) if zones else nullcontext():
            await self._running.take(project)
            slot = ImportSlot(self._running, project)
            try:
                yield slot
            finally:
                slot.release()

    def _queue_for(self, zones: frozenset[str]) -> FairQueue:
        return self._by_zones.setdefault(zones, self._new_queue())
