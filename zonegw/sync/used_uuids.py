"""Asks the registry whether a UUID is used. The catalogue can't tell: it lacks the images that were deleted before it
was loaded, the latest changes, and in a small or restricted zone the images of other projects.
"""

import asyncio

from zonegw.errors import AnswerUnreadable, RegistryAway, RegistryRefused
from zonegw.sync.uplink import Uplink

CHECK_MAX_S = 2.5
"""How long a create waits for the registry on a fast link. That covers an election; a silent link is down by then."""


class UsedUuids:
    """Looks up in the registry the UUIDs that clients choose for new images."""

    def __init__(self, link: Uplink) -> None:
        self._link = link

    def wait_max_s(self) -> float:
        """Return how long a create may wait for the registry in total. It is longer on a slow link."""
        return self._link.paths.extend_deadline(CHECK_MAX_S)

    async def is_used(self, uuid: str) -> bool | None:
        """Return whether a live, deleted or archived image of any project has the UUID.

        Returns None at once if the link is down, and after `wait_max_s` if the registry doesn't respond.
        """
        if not self._link.up:
            return None
        try:
            async with asyncio.timeout(self.wait_max_s()):
                (response,) = await self._link.standings([{"uuid": uuid}])
        except (AnswerUnreadable, RegistryAway, RegistryRefused, TimeoutError):
            return None
        return response["standing"] != "unknown"
