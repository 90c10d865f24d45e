"""A gateway's list of zones, whose refreshes a test controls."""

from __future__ import annotations

import asyncio
from typing import Any

from zonegw.config.limits import Limits
from zonegw.database.local_store import LocalStore
from zonegw.sync.zones import Zones


class ScriptedZoneList:
    """A gateway's list of zones (`known`), with a fake registry whose responses the test puts into `answers`."""

    def __init__(self, store: LocalStore, refresh_s: float = 0.001) -> None:
        self.store = store
        self.known = Zones(store, self, Limits(zones_refresh_s=refresh_s))
        self.answers: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self.asked = 0

    async def directory(self, _known: str | None) -> tuple[None, dict[str, Any]]:
        self.asked += 1
        return None, await self.answers.get()

    async def feed(self, zone: Any) -> None:
        """Apply a zone's change as if it came from the changefeed."""
        with self.store.transaction() as txn:
            self.known.apply_change(txn, zone)
        await self.store.durable()

    async def refresh(self, answer: dict[str, Any]) -> None:
        """Refresh the list, with `answer` as the registry's response."""
        self.answers.put_nowait(answer)
        await self.known.refresh()
