"""Requests for metadata definitions."""

from __future__ import annotations

from typing import Any

from tests.harness.gateway import Zone

NAMESPACES = "/v2/metadefs/namespaces"


async def send(zone: Zone, method: str, path: str, body: Any = None, *, user: str = "root", status: int = 200) -> Any:
    """The answer to a request that must have this status."""
    async with zone.ask(method, path, json=body, user=user) as answer:
        assert answer.status == status, await answer.text()
        return await answer.json() if status in (200, 201) else None
