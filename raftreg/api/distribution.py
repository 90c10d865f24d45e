"""The distribution of base images over HTTP, and what zones contribute to it."""

from __future__ import annotations

from typing import Any

from aiohttp import web

from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.protocol import wire
from raftreg.state import holdings, queries


class PrefetchedBody(Body):
    uuid: str
    location: dict[str, Any] | None


class HoldingsBody(Body):
    holdings: dict[str, Any]


class Distribution(Handlers):
    """Handlers of a zone's prefetched and holdings."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post(f"{wire.PREFIX}/zones/{{zone}}/prefetched", self.set_prefetched),
            web.put(f"{wire.PREFIX}/zones/{{zone}}/holdings", self.report_holdings),
        ]

    async def set_prefetched(self, request: web.Request) -> web.Response:
        """{"changed"}. May be repeated."""
        body = await self._context.body(request, PrefetchedBody)
        copy = {"zone": request.match_info["zone"], "uuid": body.uuid, "location": body.location}
        return await self._context.write(request, {"op": "set_prefetched", **copy})

    async def report_holdings(self, request: web.Request) -> web.Response:
        """{"changed"}. Every zone sends it when it connects, so the same holdings cost no command."""
        context, zone = self._context, request.match_info["zone"]
        body, view = await context.body(request, HoldingsBody), await context.view(request)
        if holdings.read(view, zone[:100]) == body.holdings | {"epoch": context.epoch}:
            return context.answer(request, {"changed": False, "revision": queries.revision(view)})
        return await context.write(request, {"op": "report_holdings", "zone": zone, "holdings": body.holdings})
