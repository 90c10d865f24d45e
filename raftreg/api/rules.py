"""Replication rules over HTTP, and the images that lack their copies."""

from __future__ import annotations

import re
from typing import Any

from aiohttp import web

from raftreg import errors
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.protocol import wire
from raftreg.state import replication


class RuleBody(Body):
    rule: dict[str, Any]


class Rules(Handlers):
    """Handlers of /registry/v1/rules."""

    def routes(self) -> list[web.RouteDef]:
        rule = f"{wire.PREFIX}/rules/{{rule}}"
        return [
            web.get(f"{wire.PREFIX}/rules", self.list, allow_head=False),
            web.put(rule, self.replace),
            web.delete(rule, self.delete),
            web.get(f"{rule}/missing", self.missing, allow_head=False),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """{"rules": {name: the rule with its sums}, "applying"}"""
        context = self._context
        return context.answer(request, replication.report(await context.view(request), context.now_us()))

    async def missing(self, request: web.Request) -> web.Response:
        """{"images", "next": the `after` of the next page, or null}"""
        context, name, after = self._context, request.match_info["rule"], request.query.get("after", "")
        if not re.fullmatch("([0-9a-f]{32})?", after):
            raise errors.BadRequest("after must be the `next` of the page before")
        rows_max = context.page_rows(request)
        view = await context.view(request)
        if name not in replication.rules_of(view):
            raise errors.NotFound(f"there is no rule {name[:80]!r}; see `raftreg rule list`", code="rule_not_found")
        images, last = replication.missing_images(view, name, bytes.fromhex(after), rows_max)
        return context.answer(request, {"images": images, "next": last and last.hex()})

    async def replace(self, request: web.Request) -> web.Response:
        """Create or replace the rule. Repeating it changes nothing."""
        return await self._set(request, (await self._context.body(request, RuleBody)).rule)

    async def delete(self, request: web.Request) -> web.Response:
        """Delete the rule; its copies stay. Repeating it changes nothing."""
        return await self._set(request, None)

    async def _set(self, request: web.Request, rule: dict[str, Any] | None) -> web.Response:
        context, command = self._context, {"op": "set_rule", "name": request.match_info["rule"], "rule": rule}
        return await context.write(request, command)
