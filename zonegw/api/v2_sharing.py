"""Images API v2: members, tags, and the actions deactivate and reactivate."""

from dataclasses import dataclass
from typing import Any

from aiohttp import web

from zonegw.api.context import caller, identity, json_body, json_response
from zonegw.api.schema import timestamp
from zonegw.errors import BadRequest
from zonegw.images.images import Images
from zonegw.images.members import Members, SharedMember

_IMAGE = "/v2/images/{id}"


@dataclass(slots=True)
class SharingV2:
    """Handlers for an image's members and tags, and for deactivating and reactivating it."""

    images: Images
    members: Members

    def routes(self) -> list[web.RouteDef]:
        # The routes have their own patterns, because aiohttp's default doesn't match names that contain braces.
        return [
            web.get(_IMAGE + "/members", self.list, allow_head=False),
            web.post(_IMAGE + "/members", self.add),
            web.get(_IMAGE + "/members/{member:[^/]+}", self.show, allow_head=False),
            web.put(_IMAGE + "/members/{member:[^/]+}", self.set_status),
            web.delete(_IMAGE + "/members/{member:[^/]+}", self.remove),
            web.put(_IMAGE + "/tags/{tag:[^/]+}", self.add_tag),
            web.delete(_IMAGE + "/tags/{tag:[^/]+}", self.remove_tag),
            web.post(_IMAGE + "/actions/deactivate", self.deactivate),
            web.post(_IMAGE + "/actions/reactivate", self.reactivate),
        ]

    async def list(self, request: web.Request) -> web.Response:
        members = await self.members.list_visible(identity(request), request.match_info["id"])
        return json_response(
            {"members": [self._present(member) for member in members], "schema": "/v2/schemas/members"}
        )

    async def add(self, request: web.Request) -> web.Response:
        project = self.images.projects.inward(_string(await json_body(request, self.images.limits), "member"))
        return json_response(self._present(await self.members.add(caller(request), request.match_info["id"], project)))

    async def show(self, request: web.Request) -> web.Response:
        return json_response(
            self._present(await self.members.show(identity(request), request.match_info["id"], self._member(request)))
        )

    async def set_status(self, request: web.Request) -> web.Response:
        status = _string(await json_body(request, self.images.limits), "status")
        member = await self.members.set_status(caller(request), request.match_info["id"], self._member(request), status)
        return json_response(self._present(member))

    async def remove(self, request: web.Request) -> web.Response:
        await self.members.remove(caller(request), request.match_info["id"], self._member(request))
        return web.Response(status=204)

    def _member(self, request: web.Request) -> str:
        return self.images.projects.inward(request.match_info["member"])

    def _present(self, member: SharedMember) -> dict[str, Any]:
        return present(member) | {"member_id": self.images.projects.outward(member["member_id"])}

    async def add_tag(self, request: web.Request) -> web.Response:
        await self.images.add_tag(caller(request), request.match_info["id"], request.match_info["tag"])
        return web.Response(status=204)

    async def remove_tag(self, request: web.Request) -> web.Response:
        await self.images.remove_tag(caller(request), request.match_info["id"], request.match_info["tag"])
        return web.Response(status=204)

    async def deactivate(self, request: web.Request) -> web.Response:
        await self.images.activate(caller(request), request.match_info["id"], active=False)
        return web.Response(status=204)

    async def reactivate(self, request: web.Request) -> web.Response:
        await self.images.activate(caller(request), request.match_info["id"], active=True)
        return web.Response(status=204)


def _string(body: Any, name: str) -> str:
    """Return the field `name` of a JSON body. Raises BadRequest unless it is a non-empty string."""
    value = body.get(name) if isinstance(body, dict) else None
    if not isinstance(value, str) or not value:
        raise BadRequest(f'the body must be {{"{name}": STRING}}')
    return value


def present(member: SharedMember) -> dict[str, Any]:
    """Return an image member's JSON representation in the Images API v2."""
    return {
        "member_id": member["member_id"],
        "image_id": member["image_id"],
        "status": member["status"],
        "created_at": timestamp(member["created_at"]),
        "updated_at": timestamp(member["updated_at"]),
        "schema": "/v2/schemas/member",
    }
