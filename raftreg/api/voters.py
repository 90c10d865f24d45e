"""The routes that list the voters, and change the cluster's membership at runtime."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from hashlib import sha256
from typing import Annotated, Any, Protocol

from aiohttp import web

from raftreg.api.bodies import Body
from raftreg.api.context import Context
from raftreg.listeners.request_log import note_effect
from raftreg.model.api_schema import Identifier, Schema
from raftreg.protocol import wire

_PATH = f"{wire.PREFIX}/voters"
# Changes whose idempotency keys are remembered. Operators make a few in a day.
_KEYS_MAX = 1024


class AddBody(Body):
    """The name and addresses of a new peer."""

    name: Identifier
    """The name that the new peer will have in the cluster."""
    raft: Annotated[str, Schema("RaftAddress")]
    api: Annotated[str, Schema("ApiAddress")]


class MoveBody(Body):
    """The new addresses of a voter or learner."""

    raft: Annotated[str, Schema("RaftAddress")]
    api: Annotated[str, Schema("ApiAddress")]


class Changes(Protocol):
    """The peer's service that lists and changes the cluster's membership, as the voter routes use it."""

    def members(self) -> Mapping[str, Any]: ...

    def removed(self) -> list[str]: ...

    def incarnation(self, name: str) -> int: ...

    async def add(self, name: str, raft: str, api: str) -> None: ...

    async def promote(self, name: str) -> None: ...

    async def remove(self, name: str) -> None: ...

    async def move(self, name: str, raft: str, api: str) -> None: ...


class Voters:
    """Handlers that list and change the cluster's membership: /registry/v1/voters."""

    def __init__(self, context: Context, changes: Changes) -> None:
        self._context = context
        self._changes = changes
        self._done: deque[bytes] = deque(maxlen=_KEYS_MAX)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(_PATH, self.list, allow_head=False),
            web.post(_PATH, self.add),
            web.patch(f"{_PATH}/{{voter}}", self.move),
            web.post(f"{_PATH}/{{voter}}/promote", self.promote),
            web.delete(f"{_PATH}/{{voter}}", self.remove),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """Respond with the voters and learners, and the names of removed peers.

        The body is {"voters": {name: {"votes", "raft", "api", "connected", "behind"}}, "removed": [name]}.
        """
        return self._context.respond(request, {"voters": self._changes.members(), "removed": self._changes.removed()})

    async def add(self, request: web.Request) -> web.Response:
        """Add a learner, which gets the log but doesn't vote; respond with {"incarnation", "voters"}. For operators."""
        body = await self._context.body(request, AddBody)
        await self._apply_once(request, self._changes.add, body.name, body.raft, body.api)
        answer = {"incarnation": self._changes.incarnation(body.name), "voters": self._changes.members()}
        return self._context.respond(request, answer)

    async def promote(self, request: web.Request) -> web.Response:
        """Promote a learner that has caught up to a voter. For operators."""
        return await self._apply_and_list(request, self._changes.promote)

    async def move(self, request: web.Request) -> web.Response:
        """Change the addresses of a voter. For operators."""
        body = await self._context.body(request, MoveBody)
        return await self._apply_and_list(request, self._changes.move, body.raft, body.api)

    async def remove(self, request: web.Request) -> web.Response:
        """Remove a voter or learner. For operators."""
        return await self._apply_and_list(request, self._changes.remove)

    async def _apply_and_list(
        self, request: web.Request, change: Callable[..., Awaitable[None]], *arguments: str
    ) -> web.Response:
        await self._apply_once(request, change, request.match_info["voter"], *arguments)
        return await self.list(request)

    async def _apply_once(self, request: web.Request, change: Callable[..., Awaitable[None]], *arguments: str) -> None:
        """Apply a membership change, unless this peer has already applied it under the same idempotency key.

        A repetition could undo later changes. Membership changes are not commands, so their keys are only in memory. A
        delayed request still reaches the peer that has its key, since peers with TLS don't forward an operator's
        requests. The key's age is not checked: voters must be replaceable while clocks are wrong.
        """
        await self._context.leadership.wait_for_leader()
        key = request.headers.get(wire.HEADER_KEY)
        caller = self._context.caller(request).subject.key
        name = sha256(ascii((caller, key, request.method, request.path, arguments)).encode()).digest()
        if name in self._done:
            note_effect(has_changed=False)
            return
        await change(*arguments)
        if key is not None:
            self._done.append(name)
