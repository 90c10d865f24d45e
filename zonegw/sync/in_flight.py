"""Tracks the batches of writes that are in flight to the registry, whose responses are processed in order.

Batches share the link. So after a failure with several in flight, the next is sent alone: on a link that is up only
briefly, a single batch may get through.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable

from raftreg.wan.batch_size import BatchSize
from raftreg.wan.paths import Paths
from zonegw.config.limits import Limits
from zonegw.database.write_queue import PendingWrite
from zonegw.errors import RegistryAway
from zonegw.records import OperationResult, SessionOperation
from zonegw.sync.batches import Batch

# With this many batches in flight, the gateway, the link, the leader and the followers all have work at the same time.
BATCHES_MAX = 4

Send = Callable[[str, list[SessionOperation]], Awaitable[list[OperationResult]]]


def operations_of(writes: list[PendingWrite]) -> list[SessionOperation]:
    """Return the session operations of writes that are marked as sent."""
    return [
        {"sequence": write.sequence, "previous_hash": write.previous_hash, "payload": write.payload} for write in writes
    ]


class InFlight:
    """The pipeline of write batches that were sent to the registry and whose responses are not processed yet.

    `batches` lists them, oldest first. `size` is the adaptive size of the next batch.
    """

    def __init__(self, limits: Limits, paths: Paths) -> None:
        self.size = BatchSize(limits.session_window, paths)
        self._limits = limits
        self.batches: deque[Batch] = deque()
        self._requests: deque[asyncio.Task[list[OperationResult] | Exception]] = deque()
        self._allowed = BATCHES_MAX

    def can_send(self, window: int) -> bool:
        """Return whether another batch may be sent now to a registry that remembers the last `window` results."""
        batches_max = min(self._allowed, (window - 1) // self._limits.session_window)
        return not self.batches or (self.batches[-1].is_full and len(self.batches) < batches_max)

    def batches_at_once(self, writes: int) -> int:
        """Return how many batches of a queue with this many writes would be in flight together, at most."""
        return min(self._allowed, math.ceil(writes / self.size.rows))

    def add(self, send: Send, session: str, batch: Batch) -> None:
        """Start sending the batch.

        The results of all responses processed so far must be on disk, because the new batch lets the registry drop old
        results.
        """
        self.batches.append(batch)
        self._requests.append(asyncio.create_task(self._request(send, session, batch)))

    async def _request(self, send: Send, session: str, batch: Batch) -> list[OperationResult] | Exception:
        operations = operations_of(batch.writes)
        if batch.is_ahead:
            for operation in operations:
                operation["ahead"] = True
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            results = await send(session, operations)
        except Exception as error:  # it matters only if all earlier batches succeed
            return error
        self.size.record_success(len(batch.writes), clock() - began)
        self._allowed = BATCHES_MAX
        return results

    async def take(self) -> list[OperationResult]:
        """Wait for the oldest batch in flight, remove it and return its results. If its request failed, raise that
        error.
        """
        results = await self._requests[0]
        if isinstance(results, Exception):
            if isinstance(results, RegistryAway) and len(self.batches[0].writes) > 1:
                self.size.record_failure()
            raise results
        self.batches.popleft()
        self._requests.popleft()
        return results

    def restart_small(self) -> None:
        """Let the next batch have a single write. Later batches grow again with each success."""
        self.size.rows = 1

    def abandon(self) -> None:
        """Cancel all requests in flight. The registry may still apply their writes, which stay marked as sent."""
        if len(self.batches) > 1:
            self._allowed = 1
        self.batches.clear()
        while self._requests:
            self._requests.pop().cancel()
