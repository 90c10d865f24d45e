"""Metadata definitions over HTTP. A namespace is read and written as a whole."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

from aiohttp import web

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.api.parameters import number_parameter
from raftreg.model.api_schema import ExactCount, Schema
from raftreg.model.restrictions import RestrictedZone
from raftreg.protocol import wire
from raftreg.state import queries
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Metadef
from raftreg.state.validators.definitions import NAME_CHARS_MAX

PAGE_ROWS_MAX = 50


class MetadefBody(Body):
    """The complete new content of a namespace."""

    definition: Annotated[dict[str, Any], Schema("Definition")]
    base_revision: ExactCount | None = None
    """Refuse the request with 409 `conflict` unless the namespace was last changed at this revision. With 0, the
    namespace must not exist yet.
    """


class Metadefs(Handlers):
    """Handlers that read and write metadata definitions: /registry/v1/metadefs."""

    def routes(self) -> list[web.RouteDef]:
        metadefs = f"{wire.PREFIX}/metadefs"
        metadef = f"{wire.PREFIX}/metadefs/{{namespace:[^/]+}}"
        return [
            web.get(metadefs, self.list, allow_head=False),
            web.get(metadef, self.show, allow_head=False),
            web.put(metadef, self.replace),
            web.delete(metadef, self.delete),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """Respond with a page of metadata definitions: {"metadefs": {namespace: metadef}, "next"}."""
        rows_max = min(self._context.page_rows(request), PAGE_ROWS_MAX)
        after = request.query.get("after")
        if after is not None:
            _check(after)

        def read(view: View, after: str | None, count: int) -> tuple[Sequence[Metadef], str | None]:
            if zone := self._context.restricted_zone(request):
                return _readable_page(view, after, count, zone)
            return queries.list_metadefs(view, after, count)

        page, after = await paging.read_page(self._context, request, read, after, rows_max, "namespace", step_rows=1)
        return self._context.respond(request, {"metadefs": page.as_map(), "next": after})

    async def show(self, request: web.Request) -> web.Response:
        """Respond with one namespace of metadata definitions: {"metadef": metadef}."""
        name = _name(request)
        view = await self._context.view(request)
        metadef = queries.get_metadef(view, name)
        zone = self._context.restricted_zone(request)
        if metadef is None or (zone and not zone.may_read_metadef(metadef["definition"])):
            raise errors.NotFound(f"there is no namespace {name!r}", code="metadef_not_found")
        return self._context.respond(request, {"metadef": metadef})

    async def replace(self, request: web.Request) -> web.Response:
        """Create or replace a namespace of metadata definitions. Repeating it changes nothing."""
        body = await self._context.body(request, MetadefBody)
        return await self._set(request, body.definition, body.base_revision)

    async def delete(self, request: web.Request) -> web.Response:
        """Delete a namespace of metadata definitions. Repeating it changes nothing."""
        return await self._set(request, None, number_parameter(request.query, "base_revision"))

    async def _set(self, request: web.Request, definition: Any, base_revision: int | None) -> web.Response:
        command = {"op": "set_metadef", "namespace": _name(request), "definition": definition}
        if base_revision is not None:
            command["base_revision"] = base_revision
        return await self._context.write(request, command)


def _readable_page(
    view: View, after: str | None, rows_max: int, zone: RestrictedZone
) -> tuple[list[Metadef], str | None]:
    """Return a page of the namespaces that a restricted zone may read, and a next `after` that names no hidden one."""
    page: list[Metadef] = []
    while len(page) < rows_max:
        metadefs, after = queries.list_metadefs(view, after, rows_max - len(page))
        page += (metadef for metadef in metadefs if zone.may_read_metadef(metadef["definition"]))
        if after is None:
            break
    return page, after


def _name(request: web.Request) -> str:
    name: str = request.match_info["namespace"]
    _check(name)
    return name


def _check(name: str) -> None:
    if len(name) > NAME_CHARS_MAX:
        raise errors.BadRequest(f"a namespace's name may have at most {NAME_CHARS_MAX} characters, not {len(name)}")
