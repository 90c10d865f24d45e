"""Asks the registry whether a UUID is used. The catalogue can't tell: it lacks the images that were deleted before it
was loaded, the latest changes, and in a small or restricted zone the images of other projects.
"""

import asyncio

from raftreg import errors
from raftreg.client.shared_requests import Call, SharedRequests, copy_of
from raftreg.state.limits import CONFIRMATIONS_MAX
from zonegw.errors import AnswerUnreadable, RegistryAway, RegistryRefused
from zonegw.sync.uplink import Uplink

CHECK_MAX_S = 2.5
"""How long a create waits for the registry on a fast link. That covers an election; a silent link is down by then."""
SLOW_CHECK_MAX_S = 4.0
"""The longest wait on a slow link. A partition that begins during the wait must not stop the zone's creates."""


class UsedUuids(SharedRequests[str, bool | None]):
    """Looks up in the registry the UUIDs that clients choose for new images. Concurrent lookups share a request."""

    def __init__(self, link: Uplink) -> None:
        super().__init__(CONFIRMATIONS_MAX)
        self._link = link

    def wait_max_s(self) -> float:
        """Return how long a create may wait for the registry in total. It is longer on a slow link."""
        return max(CHECK_MAX_S, min(self._link.paths.stall_s, SLOW_CHECK_MAX_S))

    async def is_used(self, uuid: str) -> bool | None:
        """Return whether a live, deleted or archived image of any project has the UUID.

        Returns None at once if the link is down, and after `wait_max_s` if the registry doesn't respond.
        """
        if not self._link.up:
            return None
        try:
            return await self._call(uuid, self.wait_max_s())
        except errors.RegistryError:  # the deadline has passed during a shared request, or before it
            return None

    def _size_of(self, _uuid: str) -> int:
        return 1

    def _may_overtake(self) -> bool:
        return True  # on a slow link, a lookup must not wait for two round trips

    def _error_for(self, _uuid: str, error: errors.RegistryError) -> errors.RegistryError:
        return copy_of(error)

    async def _send_alone(self, uuid: str, deadline_s: float) -> bool | None:
        (is_used,) = await self._look_up([uuid], deadline_s)
        return is_used

    async def _send_together(self, calls: list[Call[str, bool | None]], deadline_s: float) -> None:
        results = await self._look_up([call.item for call in calls], deadline_s)
        for call, is_used in zip(calls, results, strict=True):
            if not call.result.done():
                call.result.set_result(is_used)

    async def _look_up(self, uuids: list[str], deadline_s: float) -> list[bool | None]:
        try:
            async with asyncio.timeout(deadline_s):
                responses = await self._link.standings([{"uuid": uuid} for uuid in uuids])
        except (AnswerUnreadable, RegistryAway, RegistryRefused, TimeoutError):
            return [None] * len(uuids)
        return [response["standing"] != "unknown" for response in responses]
