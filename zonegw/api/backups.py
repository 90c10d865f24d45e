"""Routes outside the Images API that `zonegw server` uses to make and restore backups."""

from dataclasses import dataclass

import msgspec
from aiohttp import web

from zonegw.access.policy import Policy
from zonegw.api.context import identity, json_response
from zonegw.data.backups import Backups
from zonegw.data.refused_sizes import RefusedSizes
from zonegw.errors import NotFound

REFUSED_SIZE_PATH = "/zonegw/v1/backups/{image}/refused-size"


@dataclass(slots=True)
class BackupsApi:
    """Handlers with which `zonegw server` lists backups, gets temporary access to them, reads the sizes of
    refused uploads and the clones of backups, and checks whether a zone is alive.
    """

    backups: Backups
    refused_sizes: RefusedSizes
    policy: Policy

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/zonegw/v1/backups", self.page, allow_head=False),
            web.post("/zonegw/v1/backups/{image}/lend", self.lend),
            web.get("/zonegw/v1/backups/{image}/clones", self.clones, allow_head=False),
            web.get("/zonegw/v1/deleted-points", self.deleted_points, allow_head=False),
            web.get(REFUSED_SIZE_PATH, self.refused_size, allow_head=False),
            web.get("/zonegw/v1/zones/{zone}", self.zone, allow_head=False),
        ]

    async def page(self, request: web.Request) -> web.Response:
        query = request.query
        elsewhere = query.get("elsewhere") == "true"
        only_held = query.get("held") == "true"
        who = identity(request)
        page = await self.backups.page(
            who, query.get("zone"), query.get("after"), elsewhere=elsewhere, only_held=only_held
        )
        return json_response(page)

    async def clones(self, request: web.Request) -> web.Response:
        return json_response(await self.backups.describe_clones(identity(request), request.match_info["image"]))

    async def deleted_points(self, request: web.Request) -> web.Response:
        query = request.query
        points = self.backups.list_deleted(identity(request), query.get("project", ""), query.get("server", ""))
        return json_response({"points": msgspec.to_builtins(points)})

    async def lend(self, request: web.Request) -> web.Response:
        await self.backups.grant_temporary_access(identity(request), request.match_info["image"])
        return web.Response(status=204)

    async def refused_size(self, request: web.Request) -> web.Response:
        if not self.policy.allows("operate_zone", identity(request)):  # like every route of an invisible image
            raise NotFound("only the zone's operators can see the sizes of refused uploads")
        return json_response(msgspec.to_builtins(self.refused_sizes.get(request.match_info["image"])))

    async def zone(self, request: web.Request) -> web.Response:
        return json_response({"alive": await self.backups.is_alive(identity(request), request.match_info["zone"])})
