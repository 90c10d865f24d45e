"""Requests for IDs."""

from __future__ import annotations

from functools import cached_property

from raftreg.client.requests import Requests, new_key
from raftreg.client.shared_allocations import SharedAllocations


class IdRequests(Requests):
    """The methods of `Client` for IDs."""

    async def allocate_ids(self, count: int = 1, *, key: str | None = None) -> tuple[int, int]:
        """Allocate `count` consecutive IDs, at most 65,536; return the first and the last.

        They are higher than those of every allocation that had returned when this call began. Concurrent calls without
        a `key` share a request. A call that repeats a `key` returns the IDs of the first call.
        """
        if key:
            return await self._allocate(count, key=key)
        return await self._shared.allocate(count, self._deadline_s + 2 * self.endpoints.slack_s)

    async def close(self) -> None:
        """Close all connections. Running calls raise Unreachable or OutcomeUnknown."""
        self._shared.close()
        await super().close()

    @cached_property
    def _shared(self) -> SharedAllocations:
        return SharedAllocations(self._allocate)

    async def _allocate(self, count: int, deadline_s: float | None = None, key: str | None = None) -> tuple[int, int]:
        ok = await self.request("POST", "ids", body={"count": count}, key=key or new_key(), deadline_s=deadline_s)
        return ok["first"], ok["last"]
