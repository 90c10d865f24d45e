"""The route at which witnesses present a voter's receipts, which may prove that the registry was rolled back."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Protocol

import msgspec
from aiohttp import web

from raftreg import errors
from raftreg.api.bodies import Body
from raftreg.api.context import Context
from raftreg.protocol import wire
from raftreg.protocol.receipts import RECEIPT_CHARACTERS_MAX, RECEIPTS_MAX, Rollback

ReceiptText = Annotated[str, msgspec.Meta(max_length=RECEIPT_CHARACTERS_MAX)]


class ReceiptsBody(Body):
    """The receipts that a witness presents."""

    receipts: Annotated[list[ReceiptText], msgspec.Meta(max_length=RECEIPTS_MAX)]
    """Receipts from earlier responses, unchanged. A voter ignores those that it has not issued."""
    rollback: Rollback | None = None
    """A rollback that the caller knows of. For voters only."""


class ReceiptsExamined(msgspec.Struct):
    """A peer's response to a witness."""

    peer: str
    """The name of the peer that responded."""
    receipt: str | None
    """A new receipt. Null from an observer, and from a voter that has had no quorum yet and so has examined nothing."""
    rollback: Rollback | None
    """The rollback that stops the allocation in this epoch, or null."""


class Guard(Protocol):
    """The peer's service that issues and examines receipts."""

    @property
    def rollback(self) -> Rollback | None: ...

    def issue(self) -> str | None: ...

    def examine(self, receipts: Iterable[str], witness: str) -> None: ...

    def adopt(self, rollback: Rollback) -> None: ...


class Receipts:
    """The handler of /registry/v1/receipts."""

    def __init__(self, context: Context, guard: Guard) -> None:
        self._context = context
        self._guard = guard

    def routes(self) -> list[web.RouteDef]:
        return [web.post(f"{wire.PREFIX}/receipts", self.present)]

    async def present(self, request: web.Request) -> web.Response:
        """Compare this voter's earlier receipts with its state, and respond with a new receipt."""
        context = self._context
        guard = self._guard
        caller = context.caller(request).subject
        body = await context.body(request, ReceiptsBody)
        if body.rollback is not None:
            is_voter = caller.role == "peer" and context.addresses.is_voter(caller.name, caller.incarnation)
            if not is_voter and caller.role != "operator":
                raise errors.Forbidden(f"{caller.role} {caller.name} is no voter, so it must prove a rollback")
            guard.adopt(body.rollback)
        guard.examine(body.receipts, f"{caller.role} {caller.name}")
        examined = ReceiptsExamined(context.peer_name, guard.issue(), guard.rollback)
        return context.respond(request, msgspec.to_builtins(examined))
