"""Lets concurrent allocations of IDs share one request (`raftreg.client.shared_requests`).

The IDs keep their order, because a call never joins a request that was sent: the IDs of that request may be lower than
those that another client has received since.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from raftreg import errors
from raftreg.client.shared_requests import Call, SharedRequests, copy_of
from raftreg.state.limits import IDS_PER_COMMAND_MAX

# The largest count that shares a request. Larger counts would make the other callers wait.
_COUNT_MAX = IDS_PER_COMMAND_MAX // 16
_UNKNOWN = "an allocation that several callers shared got no response; call again, which only leaves a gap in the IDs"

_Range = tuple[int, int]


class SharedAllocations(SharedRequests[int, _Range]):
    """Combines a client's concurrent ID allocations into shared requests.

    `send(count, deadline_s)` makes one request.
    """

    def __init__(self, send: Callable[[int, float], Coroutine[Any, Any, _Range]]) -> None:
        super().__init__(IDS_PER_COMMAND_MAX)
        self._send = send

    async def allocate(self, count: int, deadline_s: float) -> _Range:
        """Allocate `count` IDs, and return the first and the last. An invalid or large count gets its own request."""
        return await self._call(count, deadline_s)

    def _size_of(self, count: int) -> int | None:
        return count if type(count) is int and 0 < count <= _COUNT_MAX else None

    async def _send_alone(self, count: int, deadline_s: float) -> _Range:
        return await self._send(count, deadline_s)

    async def _send_together(self, calls: list[Call[int, _Range]], deadline_s: float) -> None:
        first, _ = await self._send(sum(call.item for call in calls), deadline_s)
        for call in calls:
            if not call.result.done():
                call.result.set_result((first, first + call.item - 1))
                first += call.item

    def _error_for(self, _count: int, error: errors.RegistryError) -> errors.RegistryError:
        """Return the error without an idempotency key. Callers that retried with one key would get the same IDs."""
        return errors.OutcomeUnknown(_UNKNOWN) if "key" in error.details else copy_of(error)
