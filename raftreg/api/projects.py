"""The routes for the usage and quotas of projects."""

from __future__ import annotations

from typing import Annotated

from aiohttp import web

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.model.api_schema import Schema
from raftreg.protocol import wire
from raftreg.state import queries

_NAME_CHARS_MAX = 255


class QuotaBody(Body):
    """A project's new quota. An omitted or null field removes that limit."""

    images_max: Annotated[int | None, Schema("ImageQuota")] = None
    bytes_max: Annotated[int | None, Schema("ByteQuota")] = None


class Projects(Handlers):
    """Handlers that show projects' usage and set their quotas: /registry/v1/projects."""

    def routes(self) -> list[web.RouteDef]:
        projects = f"{wire.PREFIX}/projects"
        project = f"{wire.PREFIX}/projects/{{project:[^/]+}}"
        return [
            web.get(projects, self.list, allow_head=False),
            web.get(project, self.show, allow_head=False),
            web.put(project, self.set_quota),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """Respond with a page of projects, each with its usage and quota: {"projects", "next"}."""
        context = self._context
        after = request.query.get("after")
        page, after = await paging.read_page(context, request, queries.list_projects, after, context.page_rows(request))
        return context.respond(request, {"projects": page.as_list(), "next": after})

    async def show(self, request: web.Request) -> web.Response:
        """Respond with a project's usage and quota: {"project"}. The usage is 0 for a project that owns nothing."""
        name = _name(request)
        view = await self._context.view(request)
        if (zone := self._context.restricted_zone(request)) and name not in zone.projects:
            raise errors.Forbidden(zone.refusal(f"act for project {name}"))
        return self._context.respond(request, {"project": queries.get_project(view, name)})

    async def set_quota(self, request: web.Request) -> web.Response:
        """Replace the quota. A field that is missing or null means no limit. Existing images are kept."""
        quota = await self._context.body(request, QuotaBody)
        command = {
            "op": "set_quota",
            "project": _name(request),
            "images_max": quota.images_max,
            "bytes_max": quota.bytes_max,
        }
        return await self._context.write(request, command)


def _name(request: web.Request) -> str:
    name: str = request.match_info["project"]
    if len(name) > _NAME_CHARS_MAX:
        raise errors.BadRequest(f"a project's name may have at most {_NAME_CHARS_MAX} characters, not {len(name)}")
    return name
