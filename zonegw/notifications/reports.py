"""Forwards notification events that belong to no database write, such as downloads, from any gateway to its leader."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import accumulate

import msgspec

from raftreg.service.pacing import Pace
from raftreg.service.workers import Delays, Worker
from zonegw.access.identity import Identity
from zonegw.access.project_map import ProjectMap
from zonegw.blobs.steps import SendStep, Step
from zonegw.config.notifications import NotificationRules
from zonegw.errors import GatewayError
from zonegw.notifications import broker
from zonegw.notifications.payloads import Payload, image_id
from zonegw.records import Event, Image

# How many events are buffered in memory while the zone has no leader. They take about 40 MiB.
WAITING_MAX = 50_000
_BATCH_MAX = 500
# A quarter of what a leader takes in one step.
_BATCH_MAX_BYTES = 1 << 20
_PAUSE_S = 0.1
_LAST_TRY_S = 5.0
_PROJECTS = {"owner", "owner_id", "member_id", "receiver_tenant_id"}


class Report(Step[None]):
    """The step that passes a gateway's buffered events to the leader, which adds them to the outbox.

    `dropped` counts the events that didn't fit into the buffer. The payload of an `image.update` is only a UUID: the
    leader describes the image, which may have changed since.
    """

    events: list[Event]
    dropped: int


class Reports:
    """Buffers the events that belong to no database write in memory, and forwards them to the leader.

    The buffer lasts as long as the process. The constructor raises ConfigError if the notification settings can't work.
    """

    def __init__(self, rules: NotificationRules, projects: ProjectMap, now_us: Callable[[], int]) -> None:
        broker.check(rules)
        self.rules = rules
        self._projects = projects
        self._now_us = now_us
        self._waiting: list[Event] = []
        self._dropped = 0
        self._added = asyncio.Event()
        self._forwarding = asyncio.Lock()

    def event(self, event_type: str, payload: Payload | str, priority: str = "info", awaits: int = 0) -> Event:
        """Create an event with the current time, and translate its project IDs to those of this zone's Keystone."""
        if isinstance(payload, dict):
            payload = payload | {name: self._projects.outward(payload[name]) for name in _PROJECTS & payload.keys()}
        return Event(event_type, payload, self._now_us(), priority, awaits)

    def record_download(self, who: Identity, image: Image, size: int) -> None:
        """Queue the `image.send` event for a completed download of `size` bytes."""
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

    def worker(self, ask: SendStep) -> Worker:
        """Return the worker that forwards buffered events to the leader as they arrive."""
        return Worker(
            partial(self._forward, ask),
            wake=self._added,
            pace=Pace(rest_min_s=_PAUSE_S),
            retry_on=(GatewayError,),
            retry=Delays(_PAUSE_S, _PAUSE_S),
        )

    async def finish(self, ask: SendStep) -> None:
        """Make a last, time-limited attempt to forward the buffered events to the leader before the gateway stops."""
        with suppress(GatewayError, TimeoutError):
            async with asyncio.timeout(_LAST_TRY_S):
                await self._forward(ask)

    async def _forward(self, ask: SendStep) -> None:
        async with self._forwarding:
            while self._waiting:
                sizes = accumulate(len(msgspec.msgpack.encode(event)) for event in self._waiting[:_BATCH_MAX])
                count = max(1, sum(size <= _BATCH_MAX_BYTES for size in sizes))
                step = Report(self._waiting[:count], self._dropped)
                await ask(step)
                del self._waiting[:count]
                self._dropped -= step.dropped
            self._added.clear()  # the events that arrived meanwhile are forwarded too
