"""Raising and holding the feature level over HTTP. The level in force is part of a peer's status."""

from __future__ import annotations

import time
from typing import Protocol

import msgspec
from aiohttp import web

from raftreg import errors
from raftreg.api.bodies import Body
from raftreg.api.context import Context
from raftreg.model.api_schema import Positive
from raftreg.model.level_schedule import Schedule
from raftreg.model.status import LevelStatus
from raftreg.protocol import wire
from raftreg.state import queries


class RaiseBody(Body):
    """The feature level to put in force."""

    level: Positive | None = None
    """The feature level to raise the registry to. Default: the highest that any voter supports."""


class HoldBody(Body):
    """An operator's decision on whether the feature level rises by itself."""

    held: bool
    """True keeps the level, until a later request says false."""


class ScheduleBody(Body):
    """The leader's copy of the schedule by which the feature level rises."""

    schedule: Schedule
    """The operator's hold, and the countdown."""


class Scheduling(Protocol):
    """The peer's service that keeps the schedule by which the feature level rises."""

    async def hold(self, is_held: bool) -> LevelStatus: ...

    async def merge(self, other: Schedule) -> Schedule: ...


class Raising(Protocol):
    """The peer's service that decides to which feature level the registry may be raised."""

    def target(self, wanted: int | None) -> int: ...


class Level:
    """Handlers that raise and hold the feature level: /registry/v1/level."""

    def __init__(self, context: Context, levels: Raising, schedule: Scheduling) -> None:
        self._context = context
        self._levels = levels
        self._schedule = schedule

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post(f"{wire.PREFIX}/level/raise", self.raise_),
            web.put(f"{wire.PREFIX}/level/hold", self.hold),
            web.post(f"{wire.PREFIX}/level/schedule", self.exchange),
        ]

    async def hold(self, request: web.Request) -> web.Response:
        """Keep the feature level from rising by itself, or end that, and respond with the levels. For operators."""
        context = self._context
        body = await context.body(request, HoldBody)
        if (leader := await context.leadership.wait_for_leader()) != context.peer_name:
            raise errors.NotLeader(leader)
        return context.respond(request, await self._schedule.hold(body.held))

    async def exchange(self, request: web.Request) -> web.Response:
        """Merge the leader's copy of the schedule into this peer's, and respond with {"peer", "schedule"}."""
        body = await self._context.body(request, ScheduleBody)
        merged = msgspec.to_builtins(await self._schedule.merge(body.schedule))
        return self._context.respond(request, {"peer": self._context.peer_name, "schedule": merged})

    async def raise_(self, request: web.Request) -> web.Response:
        """Raise the feature level, and respond with {"level": the level now in force, "more"}. For operators.

        Migrating the state may take many commands, each of a bounded number of rows. `more` means that this was not
        done within half of the deadline: send the request again. It is safe to repeat, so it needs no idempotency key.
        """
        context = self._context
        caller = context.caller(request)
        body = await context.body(request, RaiseBody, optional=True)
        ends = time.monotonic() + context.deadline_s(request) / 2
        await context.leadership.wait_for_leader()
        target = self._levels.target(body.level)
        while (level := queries.level(context.reads.view())) < target and time.monotonic() < ends:
            command = {"op": "raise_level", "actor": caller.actor, "level": level + 1}
            (result,) = await context.propose_all(request, [command])
            if "error" in result:
                raise errors.refusal(result["error"])
        return context.respond(request, {"level": level, "more": level < target})
