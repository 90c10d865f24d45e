"""The client's requests that allocate unique IDs."""

from __future__ import annotations

from functools import cached_property
from weakref import WeakSet

from raftreg import errors
from raftreg.client.prefetched import RESERVE, PrefetchedIds
from raftreg.client.requests import Requests, new_key
from raftreg.client.shared_allocations import SharedAllocations

_CALL_AGAIN = "a retry gets other IDs, which only leaves a gap"


class IdRequests(Requests):
    """The methods of `Client` that allocate unique IDs."""

    async def allocate_ids(self, count: int = 1, *, key: str | None = None) -> tuple[int, int]:
        """Allocate `count` consecutive IDs, at most 65,536; return the first and the last.

        They are higher than those of every allocation that had returned when this call began. Concurrent calls without
        a `key` may share a request, and the registry stores nothing for them. A call that repeats a `key` within a day
        returns the IDs of the first call. Raises IdsWentBack.
        """
        self.http()  # raises in a second event loop, where the call would otherwise wait for the first loop
        if key:
            return await self._allocate(count, key=key)
        return await self._shared.allocate(count, self._default_deadline_s)

    async def prefetch_ids(self, reserve: int = RESERVE) -> PrefetchedIds:
        """Return an iterator of IDs that allocates `reserve` to twice as many in advance, to outlast a registry outage.

        It refills in the background. Its IDs are unique and increase, but may be lower than IDs that were returned
        elsewhere earlier.
        """
        ids = PrefetchedIds(self.allocate_ids, reserve)
        self._prefetched.add(ids)
        try:
            await ids.fill()
        except BaseException:
            ids.close()
            raise
        return ids

    async def close(self) -> None:
        """Close all connections. Running calls raise Unreachable or OutcomeUnknown."""
        for ids in self._prefetched:
            ids.close()
        self._shared.close()
        await super().close()

    @cached_property
    def _prefetched(self) -> WeakSet[PrefetchedIds]:
        return WeakSet()

    @cached_property
    def _shared(self) -> SharedAllocations:
        return SharedAllocations(self._allocate)

    async def _allocate(self, count: int, deadline_s: float | None = None, key: str | None = None) -> tuple[int, int]:
        """Send one allocation. Even without a `key` it is safe to repeat: that only leaves a gap in the IDs."""
        cluster = self.cluster
        highest_before = self.cluster.highest_id
        try:
            ok = await self.request("POST", "ids", body={"count": count}, key=key, safe=True, deadline_s=deadline_s)
        except errors.OutcomeUnknown as error:
            if key:
                raise
            # Programs repeat a failed write with the key in `details`. For an allocation, any unused key will do.
            raise errors.OutcomeUnknown(f"{error.message}; {_CALL_AGAIN}", key=new_key()) from None
        if not (key and ok.get("replayed")):
            cluster.check_ids(ok["first"], highest_before)
        cluster.highest_id = max(cluster.highest_id, ok["last"])
        return ok["first"], ok["last"]
