"""Routes outside the Images API with which `zonegw server` holds the backups that a rollback or restore needs."""

from dataclasses import dataclass
from typing import Annotated

import msgspec
from aiohttp import web

from raftreg.model.server_disks import DISKS_MAX
from zonegw.api.context import caller, json_body, json_response
from zonegw.config.limits import Limits
from zonegw.data.holds import Holds
from zonegw.errors import BadRequest

# A rollback records about 200 characters for each of up to DISKS_MAX volumes.
_RECORD_CHARS_MAX = 32_768
_Record = Annotated[str, msgspec.Meta(max_length=_RECORD_CHARS_MAX, pattern=r"^[ -~]*$")]


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    images: Annotated[list[str], msgspec.Meta(max_length=DISKS_MAX)]
    quota_exempt: bool = False
    progress: _Record | None = None
    result: _Record | None = None


@dataclass(slots=True)
class HoldsApi:
    """Handlers that place and release holds. One request can cover the largest recovery point."""

    holds: Holds
    limits: Limits

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/zonegw/v1/holds/{holder}/place", self.place),
            web.post("/zonegw/v1/holds/{holder}/release", self.release),
        ]

    async def place(self, request: web.Request) -> web.Response:
        body = await self._read(request)
        holder = request.match_info["holder"]
        missing = await self.holds.place(
            caller(request),
            holder,
            body.images,
            is_quota_exempt=body.quota_exempt,
            progress=body.progress,
            result=body.result,
        )
        return json_response({"missing": missing})

    async def release(self, request: web.Request) -> web.Response:
        body = await self._read(request)
        await self.holds.release(caller(request), request.match_info["holder"], body.images)
        return web.Response(status=204)

    async def _read(self, request: web.Request) -> _Request:
        try:
            return msgspec.convert(await json_body(request, self.limits), _Request)
        except msgspec.ValidationError:
            raise BadRequest(
                f'the body must be {{"images": ["UUID", ...]}}, with up to {DISKS_MAX} images. Any "progress" or '
                f'"result" has up to {_RECORD_CHARS_MAX} printable ASCII characters'
            ) from None
