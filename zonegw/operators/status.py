"""The status on the operator socket, for `zonegw status` while the Images API's certificate can't be verified."""

from collections.abc import Callable, Mapping

from aiohttp import web

from zonegw.operators.app import json_response


class StatusHandlers:
    """Serves this gateway's own status. Each of `parts` returns some of its fields."""

    def __init__(self, *parts: Callable[[], Mapping[str, object]]) -> None:
        self._parts = parts

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/status", self._show)]

    async def _show(self, _request: web.Request) -> web.Response:
        return json_response({name: value for part in self._parts for name, value in part().items()})
