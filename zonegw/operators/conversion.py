"""Operator socket: the conversion of a store to deduplicated images, or back."""

from dataclasses import asdict

from aiohttp import web

from zonegw.copies.conversion import Conversion
from zonegw.errors import NotFound
from zonegw.operators.app import json_object, json_response


class ConversionHandlers:
    def __init__(self, conversion: Conversion) -> None:
        self._conversion = conversion

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/data/conversion", self.begin), web.get("/data/conversion", self.progress)]

    async def begin(self, request: web.Request) -> web.Response:
        """Start converting the images of a data store to or from deduplicated form. The body is {"store": NAME}."""
        body = await json_object(request)
        progress = self._conversion.begin(str(body.get("store")))
        return json_response(asdict(progress))

    async def progress(self, request: web.Request) -> web.Response:
        if self._conversion.progress is None:
            raise NotFound("a restart or a change of leader has stopped the conversion: start it again to continue")
        return json_response(asdict(self._conversion.progress))
