"""The registry's client of a simulated group. Its changefeed is a series of requests, not one connection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

from chaos.simulation.gateways import LIMITS, RegistryClient

# Between two requests for changes: the feed comes both before and after the answers to the drainer.
FEED_PAUSES_S = (0.05, 0.5, 1.5, 1.5)


class FollowingClient(RegistryClient):
    """Also serves the feed consumer, for all tenants."""

    IN_SESSION = ("open_session", "session_operation")

    async def metadefs(self) -> dict[str, Any]:
        return {}

    async def bootstrap(self, **_options: Any) -> AsyncGenerator[Any, None]:
        after = 0
        while after is not None:
            chunk = await self._gateway.ask("bootstrap", {"after": after}, deadline_s=LIMITS.uplink_deadline_s)
            yield chunk
            after = chunk["next"]

    async def changes(self, after: str, *, brief: bool = False, **_options: Any) -> AsyncGenerator[Any, None]:
        while True:
            body = {"after": after, "own": self._config.gateway if brief else None}
            for message in await self._gateway.ask("changes", body, deadline_s=LIMITS.uplink_deadline_s):
                after = message["cursor"]
                yield message
            await asyncio.sleep(self._gateway.world.random.choice(FEED_PAUSES_S))
