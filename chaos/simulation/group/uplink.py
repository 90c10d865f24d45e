"""The registry client of a simulated group. It reads the changefeed by polling instead of on one connection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

from chaos.simulation.gateways import LIMITS, RegistryClient

# The pauses between changefeed polls vary, so that a change arrives sometimes before and sometimes after the response
# to the drainer.
FEED_PAUSES_S = (0.05, 0.5, 1.5, 1.5)


class FollowingClient(RegistryClient):
    """A simulated registry client that can also load a gateway's catalogue and follow the changefeed, unfiltered."""

    IN_SESSION = ("open_session", "session_operation")

    async def metadefs(self) -> dict[str, Any]:
        return {}

    async def bootstrap(self, **_options: Any) -> AsyncGenerator[Any, None]:
        after = 0
        while after is not None:
            chunk = await self._gateway.request("bootstrap", {"after": after}, deadline_s=LIMITS.uplink_deadline_s)
            yield chunk
            after = chunk["next"]

    async def changes(self, after: str, *, brief: bool = False, **_options: Any) -> AsyncGenerator[Any, None]:
        while True:
            body = {"after": after, "own": self._config.gateway if brief else None}
            for message in await self._gateway.request("changes", body, deadline_s=LIMITS.uplink_deadline_s):
                after = message["cursor"]
                yield message
            await asyncio.sleep(self._gateway.world.random.choice(FEED_PAUSES_S))
