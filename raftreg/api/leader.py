"""Leadership transfer over HTTP."""

from __future__ import annotations

from aiohttp import web

from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.listeners.request_log import note_effect
from raftreg.protocol import wire


class TransferBody(Body):
    """The target of a leadership transfer."""

    to: str | None = None
    """The new leader; default: the voter with the longest log."""


class Leader(Handlers):
    """Handlers that transfer leadership: /registry/v1/leader."""

    def routes(self) -> list[web.RouteDef]:
        return [web.post(f"{wire.PREFIX}/leader/transfer", self.transfer)]

    async def transfer(self, request: web.Request) -> web.Response:
        """Transfer leadership, and respond with {"from", "to", "took_s"} once the other voter leads. For operators."""
        context = self._context
        body = await context.body(request, TransferBody, optional=True)
        await context.leadership.wait_for_leader()
        transferred = await context.leadership.transfer(body.to)
        note_effect(has_changed=body.to != context.peer_name)
        return context.respond(request, transferred)
