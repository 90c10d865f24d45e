"""Requests for metadata definitions."""

from __future__ import annotations

from typing import Any

from tests.harness.gateway import Zone

NAMESPACES = "/v2/metadefs/namespaces"


async def send(zone: Zone, method: str, path: str, body: Any = None, *, user: str = "root", status: int = 200) -> Any:
    """Send a request and assert its status. Return the decoded body for 200 and 201, and otherwise None."""
    async with zone.ask(method, path, json=body, user=user) as response:
        assert response.status == status, await response.text()
        return await response.json() if status in (200, 201) else None
