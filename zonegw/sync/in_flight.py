"""The batches that are on their way to the registry. Their answers are taken in order.

Batches share the link. So after several have failed, one goes alone: on a link that is up only briefly, it may get
through.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from raftreg.wan.batch_size import BatchSize
from raftreg.wan.paths import Paths
from zonegw.config.limits import Limits
from zonegw.errors import RegistryAway
from zonegw.records import OperationResult, SessionOperation
from zonegw.sync.batches import Batch

# Gateway, link, leader and followers then all have work at the same time.
BATCHES_MAX = 4

Send = Callable[[str, list[SessionOperation]], Awaitable[list[OperationResult]]]


class InFlight:
    """`batches` are those whose answers were not taken yet, the oldest first. `size` is that of the next one."""

    def __init__(self, limits: Limits, paths: Paths) -> None:
        self.size = BatchSize(limits.session_window, paths)
        self._limits = limits
        self.batches: deque[Batch] = deque()
        self._requests: deque[asyncio.Task[list[OperationResult] | Exception]] = deque()
        self._allowed = BATCHES_MAX

    def has_room(self, window: int) -> bool:
        """Whether to send another batch to a registry that keeps `window` results."""
        most = min(self._allowed, (window - 1) // self._limits.session_window)
        return not self.batches or (self.batches[-1].is_full and len(self.batches) < most)

    def add(self, send: Send, session: str, batch: Batch) -> None:
        """Send the batch. All answers that were taken must be on the disk: the registry may forget them now."""
        self.batches.append(batch)
        self._requests.append(asyncio.create_task(self._request(send, session, batch)))

    async def _request(self, send: Send, session: str, batch: Batch) -> list[OperationResult] | Exception:
        operations: list[SessionOperation] = [
            {"sequence": write.sequence, "previous_hash": write.previous_hash, "payload": write.payload}
            for write in batch.writes
        ]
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
        """The results of the oldest batch. Raises what its request does."""
        results = await self._requests[0]
        if isinstance(results, Exception):
            if isinstance(results, RegistryAway) and len(self.batches[0].writes) > 1:
                self.size.record_failure()
            raise results
        self.batches.popleft()
        self._requests.popleft()
        return results

    def abandon(self) -> None:
        """End all requests, whose batches may still be applied. Their writes stay marked as sent."""
        if len(self.batches) > 1:
            self._allowed = 1
        self.batches.clear()
        while self._requests:
            self._requests.pop().cancel()
