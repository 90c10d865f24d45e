"""The routes that manage replication rules, and list the images that still lack a required copy."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, cast

from aiohttp import web

from raftreg import errors
from raftreg.api import paging, rule_checks
from raftreg.api.bodies import Body
from raftreg.api.context import LEADER_DEADLINE, Handlers
from raftreg.model.api_schema import Schema
from raftreg.protocol import wire
from raftreg.state import commands, queries
from raftreg.state.copies import replication
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Image, Rule
from raftreg.state.validators.values import Invalid


class RuleBody(Body):
    """The new content of a replication rule."""

    rule: Annotated[dict[str, Any], Schema("Rule")]
    dry_run: bool | None = None
    """Only check the rule; nothing is changed."""


class Rules(Handlers):
    """Handlers that manage replication rules: /registry/v1/rules."""

    def routes(self) -> list[web.RouteDef]:
        rule = f"{wire.PREFIX}/rules/{{rule}}"
        return [
            web.get(f"{wire.PREFIX}/rules", self.list, allow_head=False),
            web.put(rule, self.replace),
            web.delete(rule, self.delete),
            web.get(f"{rule}/missing", self.missing, allow_head=False),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """Respond with all replication rules and the totals of their images: {"rules": {name: rule}, "applying"}."""
        context = self._context
        return context.respond(request, replication.report(await context.view(request), context.now_us()))

    async def missing(self, request: web.Request) -> web.Response:
        """Respond with a page of the images that lack a copy required by the rule: {"images", "next"}."""
        context = self._context
        name = request.match_info["rule"]
        after = request.query.get("after", "")
        if not re.fullmatch("([0-9a-f]{32})?", after):
            raise errors.BadRequest("the parameter `after` must be the value of `next` from the previous page")

        def read(view: View, after: bytes, count: int) -> tuple[Sequence[Image], bytes | None]:
            if name not in replication.rules_of(view):
                message = f"there is no rule {name[:80]!r}; see `raftreg rule list`"
                raise errors.NotFound(message, code="rule_not_found")
            return replication.missing_images(view, name, after, count)

        page, last = await paging.read_page(context, request, read, bytes.fromhex(after), context.page_rows(request))
        return context.respond(request, {"images": page.as_list(), "next": last and last.hex()})

    async def replace(self, request: web.Request) -> web.Response:
        """Create or replace a replication rule, or only check it with `dry_run`. Idempotent. The response has
        `warnings`.
        """
        context = self._context
        name = request.match_info["rule"]
        body = await context.body(request, RuleBody)
        command = {"op": "set_rule", "name": name, "rule": body.rule}
        rule = cast(Rule, body.rule)
        try:
            commands.validate(command)
        except Invalid as invalid:
            raise errors.BadRequest(str(invalid)) from None
        # Only the leader has the heartbeats.
        if (leader := await context.leadership.wait_for_leader(LEADER_DEADLINE.get())) != context.peer_name:
            raise errors.NotLeader(leader)
        view = await context.view(request)
        rules = replication.rules_of(view)
        zones = context.leases.zones.rows()
        # A repetition is never refused: the rule is in force.
        is_new = rules.get(name) != rule
        if is_new:
            rule_checks.check_rule_limit(rules, name)
        warnings = rule_checks.check_zones(zones, rule, refuse=is_new)
        warnings += rule_checks.check_stores(context.leases, rule, refuse=is_new)
        warnings += rule_checks.check_period(rule, queries.level(view))
        done: Mapping[str, Any] = {"name": name, "changed": is_new, "revision": queries.revision(view)}
        if not body.dry_run:
            done = await context.propose(request, command)
        return context.respond(request, {**done, "warnings": warnings})

    async def delete(self, request: web.Request) -> web.Response:
        """Delete a replication rule. The copies made under it remain. Idempotent."""
        return await self._context.write(request, {"op": "set_rule", "name": request.match_info["rule"], "rule": None})
