"""The routes that import the images of an existing Glance into a zone, and list the unfinished imports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

from aiohttp import web

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.api.parameters import refuse_unknown
from raftreg.listeners import time_slices
from raftreg.model.api_schema import Schema
from raftreg.protocol import wire
from raftreg.state.commands import validate
from raftreg.state.context import Refused, run_handler
from raftreg.state.encoding.tables import View
from raftreg.state.images import imports
from raftreg.state.schema import IMPORT_OPS, Command, Result, UnfinishedImport
from raftreg.state.validators.values import Invalid, identifier, uuid

# Dry runs between two looks at the clock.
_STEP_IMPORTS = 8


class ImportsBody(Body):
    """A batch of steps in the takeover of a zone's Glance."""

    operations: Annotated[list[Any], Schema(items="ImportOperation", minItems=1, maxItems=512)]
    """The steps to apply, in order. A refused step doesn't stop the others."""
    dry_run: bool | None = None
    """If true, return the results without changing anything. Only `import_image` allows it."""


class Imports(Handlers):
    """Handlers that import a Glance's images into a zone: /registry/v1/zones/{zone}/imports."""

    def routes(self) -> list[web.RouteDef]:
        path = f"{wire.PREFIX}/zones/{{zone}}/imports"
        return [web.get(path, self.unfinished, allow_head=False), web.post(path, self.batch)]

    async def unfinished(self, request: web.Request) -> web.Response:
        """Respond with a page of the zone's unfinished imports: {"imports", "next"}."""
        context = self._context
        zone = request.match_info["zone"]
        after = request.query.get("after")
        refuse_unknown(request.query, ("after", "limit", "consistency", "max_staleness"))
        try:
            identifier(zone, "the zone")
            if after is not None:
                uuid(after, "after")
        except Invalid as invalid:
            raise errors.BadRequest(str(invalid)) from None

        def read(view: View, after: str | None, count: int) -> tuple[Sequence[UnfinishedImport], str | None]:
            return imports.unfinished(view, zone, after, count, context.limits.page_bytes_max)

        page, after = await paging.read_page(context, request, read, after, context.page_rows(request))
        return context.respond(request, {"imports": page.as_list(), "next": after})

    async def batch(self, request: web.Request) -> web.Response:
        """Apply a batch of import operations, and respond with {"results": [{"ok"} or {"error"}, ...]} in order.

        An invalid record doesn't block the others. Safe to repeat.
        """
        context = self._context
        own = {"zone": request.match_info["zone"], "actor": context.caller(request).actor}
        body = await context.body(request, ImportsBody)
        if not 0 < len(body.operations) <= context.limits.batch_operations_max:
            raise errors.TooLarge(f"a batch must have 1 to {context.limits.batch_operations_max} operations")
        ops = ("import_image",) if body.dry_run else IMPORT_OPS
        valid: list[Command] = []
        refused: dict[int, Result] = {}
        for position, operation in enumerate(body.operations):
            if not isinstance(operation, dict) or operation.get("op") not in ops:
                raise errors.BadRequest(f"operation {position}: `op` must be one of {', '.join(ops)}")
            try:
                valid.append(validate(operation | own))
            except Invalid as invalid:
                refused[position] = Refused("invalid", str(invalid)).result()
            if time_slices.is_over():
                await time_slices.give_way()
        if body.dry_run:
            results = await paging.read_each(context, request, _try_imports, valid, _STEP_IMPORTS)
        else:
            results = await context.propose_all(request, valid) if valid else []
        for position, refusal in refused.items():
            results.insert(position, refusal)
        return context.respond(request, {"results": results})


def _try_imports(view: View, commands: Sequence[Command]) -> list[Result]:
    return [run_handler(imports.try_import, view, command) for command in commands]
