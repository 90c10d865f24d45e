"""Reports: events that belong to no write, such as downloads. Any gateway has them, and passes them to its leader."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate

import msgspec

from zonegw.access.identity import Identity
from zonegw.access.project_map import ProjectMap
from zonegw.blobs.steps import Ask, Step
from zonegw.config.notifications import NotificationRules
from zonegw.errors import GatewayError
from zonegw.notifications import broker
from zonegw.notifications.outbox import Event
from zonegw.notifications.payloads import Payload, image_id
from zonegw.records import Image

# In memory, while the zone has no leader: about 40 MiB.
WAITING_MAX = 50_000
_BATCH_MAX = 500
# A quarter of what a leader takes in one step.
_BATCH_MAX_BYTES = 1 << 20
_PAUSE_S = 0.1
_LAST_TRY_S = 5.0
_PROJECTS = {"owner", "owner_id", "member_id", "receiver_tenant_id"}


class Report(Step[None]):
    """`dropped` counts events for which the gateway had no room. An `image.update` has only a UUID as its payload:
    the leader describes the image, which may have changed since."""

    events: list[Event]
    dropped: int


class Reports:
    """They last as long as the process. Raises ConfigError if notifications can't work."""

    def __init__(self, rules: NotificationRules, projects: ProjectMap, now_us: Callable[[], int]) -> None:
        broker.check(rules)
        self.rules = rules
        self._projects = projects
        self._now_us = now_us
        self._waiting: list[Event] = []
        self._dropped = 0
        self._added = asyncio.Event()
        self._passing = asyncio.Lock()

    def event(self, event_type: str, payload: Payload | str, priority: str = "info", awaits: int = 0) -> Event:
        """One that happens now, with the project IDs of this zone's Keystone."""
        if isinstance(payload, dict):
            payload = payload | {name: self._projects.outward(payload[name]) for name in _PROJECTS & payload.keys()}
        return Event(event_type, payload, self._now_us(), priority, awaits)

    def sent(self, who: Identity, image: Image, size: int) -> None:
        """A download is complete."""
        receiver = {"receiver_tenant_id": who.project, "receiver_user_id": who.user}
        self.add(
            "image.send", {"bytes_sent": size, "image_id": image_id(image), "owner_id": image["owner"], **receiver}
        )

    def add(self, event_type: str, payload: Payload | str, priority: str = "info") -> None:
        if not self.rules.sends(event_type):
            return
        if len(self._waiting) < WAITING_MAX:
            self._waiting.append(self.event(event_type, payload, priority))
        else:
            self._dropped += 1
        self._added.set()

    async def run(self, ask: Ask) -> None:
        """Never returns."""
        while True:
            await self._added.wait()
            with suppress(GatewayError):
                await self._pass_on(ask)
            await asyncio.sleep(_PAUSE_S)

    async def finish(self, ask: Ask) -> None:
        """Before the gateway stops."""
        with suppress(GatewayError, TimeoutError):
            async with asyncio.timeout(_LAST_TRY_S):
                await self._pass_on(ask)

    async def _pass_on(self, ask: Ask) -> None:
        async with self._passing:
            while self._waiting:
                sizes = accumulate(len(msgspec.msgpack.encode(event)) for event in self._waiting[:_BATCH_MAX])
                count = max(1, sum(size <= _BATCH_MAX_BYTES for size in sizes))
                await ask(step := Report(self._waiting[:count], self._dropped))
                del self._waiting[:count]
                self._dropped -= step.dropped
            self._added.clear()
