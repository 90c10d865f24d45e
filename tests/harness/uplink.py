"""Faults of a gateway's registry link: lost responses, held writes and fenced sessions."""

import asyncio
from collections.abc import Callable
from typing import Any
from uuid import uuid4

from chaos.cluster.cluster import add_zone
from raftreg.client.client import Client
from tests.harness.gateway import Zone
from zonegw.errors import RegistryAway
from zonegw.records import OperationResult, SessionOperation

PROMPT_RETRIES: dict[str, Any] = {"retry_delay_max_s": 0.1}


class LossyLink:
    """Wraps an uplink, and loses the responses to the operations that `loses` selects, after they were applied."""

    def __init__(self, uplink: Any, loses: Callable[[list[SessionOperation]], bool]) -> None:
        self._uplink = uplink
        self._loses = loses
        self.lost = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._uplink, name)

    async def session_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]:
        results: list[OperationResult] = await self._uplink.session_operations(session, operations)
        if self._loses(operations):
            self.lost += 1
            raise RegistryAway("the answer was lost")
        return results


class HeldLink(LossyLink):
    """Wraps an uplink, and sends operations only after `gate` is set."""

    def __init__(self, uplink: Any, gate: asyncio.Event) -> None:
        super().__init__(uplink, lambda operations: False)
        self._gate = gate

    async def session_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]:
        await self._gate.wait()
        return await super().session_operations(session, operations)


def lose(zone: Zone, loses: Callable[[list[SessionOperation]], bool]) -> LossyLink:
    """Put a lossy link between the drainer and the registry."""
    drainer = zone.gateway.sync.drainer
    link = LossyLink(zone.gateway.uplink, loses)
    drainer._link = link
    return link


def hold(zone: Zone) -> asyncio.Event:
    """Keep the drainer from sending until the returned event is set."""
    gate = asyncio.Event()
    zone.gateway.sync.drainer._link = HeldLink(zone.gateway.uplink, gate)
    return gate


async def fence(client: Client, gateway: str = "fra-1") -> str:
    """Fence a gateway's session by opening another, as a clone of the gateway would. Return the new session's UUID."""
    session = str(uuid4())
    await add_zone(client, gateway[:3])
    await client.open_session(
        gateway=gateway, zone=gateway[:3], session=session, highest_sequence=0, acked_sequence=0, acked_hash=bytes(16)
    )
    return session
