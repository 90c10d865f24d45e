"""The routes that retire a zone, and preview the effect on its images. Both are for operators."""

from __future__ import annotations

from typing import Annotated

from aiohttp import web

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.api.parameters import number_parameter, refuse_unknown
from raftreg.model.api_schema import Identifier, Schema
from raftreg.protocol import wire
from raftreg.state.context import Refused
from raftreg.state.validators.values import Invalid, identifier
from raftreg.state.zones import retirement


class RetirementBody(Body):
    """The options of a zone's retirement."""

    new_home: Identifier
    """The zone that becomes the home zone of the retired zone's images. It must be the same in every step."""
    force: Annotated[bool, Schema(default=False)] | None = None
    """If true, retire the zone even if it still holds a lease."""


class Retirement(Handlers):
    """Handlers that preview and carry out a zone's retirement: /registry/v1/zones/{zone}/retirement."""

    def routes(self) -> list[web.RouteDef]:
        path = f"{wire.PREFIX}/zones/{{zone}}/retirement"
        return [web.get(path, self.report, allow_head=False), web.post(path, self.step)]

    async def report(self, request: web.Request) -> web.Response:
        """Preview a zone's retirement for one page of images: {"zone", "rehomed", "copies_removed", "lost", "next"}."""
        query = request.query
        zone = request.match_info["zone"]
        refuse_unknown(query, ("new_home", "first", "consistency", "max_staleness"))
        new_home = query.get("new_home", "")
        first = number_parameter(query, "first") or 1
        try:
            identifier(zone, "the zone")
            identifier(new_home, "new_home")
            await self._context.view(request)
            report = await paging.run_steps(retirement.report(self._context.reads.view, zone, new_home, first))
        except Invalid as invalid:
            raise errors.BadRequest(str(invalid)) from None
        except Refused as refused:
            raise errors.refusal(refused.refusal()) from None
        return self._context.respond(request, report)

    async def step(self, request: web.Request) -> web.Response:
        """Apply one step of a zone's retirement, and respond with {"zone", "more"}.

        The caller repeats the request while `more` is true. It needs no idempotency key.
        """
        body = await self._context.body(request, RetirementBody)
        command = {"op": "retire_zone", "zone": request.match_info["zone"], **body.given()}
        return await self._context.write(request, command)
