"""Routes outside the Images API that `zonegw server` uses to list backups, get temporary access to them, and check
whether a zone is alive.
"""

from dataclasses import dataclass

from aiohttp import web

from zonegw.api.context import identity, json_response
from zonegw.data.backups import Backups


@dataclass(slots=True)
class BackupsApi:
    """Handlers with which `zonegw server` lists backups, gets temporary access to them, and checks whether a zone is
    alive.
    """

    backups: Backups

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/zonegw/v1/backups", self.page, allow_head=False),
            web.post("/zonegw/v1/backups/{image}/lend", self.lend),
            web.get("/zonegw/v1/zones/{zone}", self.zone, allow_head=False),
        ]

    async def page(self, request: web.Request) -> web.Response:
        query = request.query
        return json_response(self.backups.page(identity(request), query.get("zone"), query.get("after")))

    async def lend(self, request: web.Request) -> web.Response:
        await self.backups.grant_temporary_access(identity(request), request.match_info["image"])
        return web.Response(status=204)

    async def zone(self, request: web.Request) -> web.Response:
        return json_response({"alive": await self.backups.is_alive(identity(request), request.match_info["zone"])})
