"""The Images API of a retired zone: only what operators need to find out why still answers."""

from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from raftreg.console import page
from raftreg.listeners.monitoring import PROBE_PATHS
from zonegw.api.console import OVERVIEW_PATH
from zonegw.database.zone_end import RETIRED
from zonegw.errors import ZoneRetired

_STILL_SERVED = frozenset({*PROBE_PATHS, "/metrics", "/zonegw/v1/status", "/zonegw/v1/openapi.json", OVERVIEW_PATH})


def refusing_when_retired(state: Callable[[], str], zone: str) -> Middleware:
    """Answers 503 while the gateway's `state()` is `retired`, also to the health check."""

    @web.middleware
    async def refuse(request: web.Request, handler: Handler) -> web.StreamResponse:
        if state() == RETIRED and request.path not in _STILL_SERVED and not request.path.startswith(page.ROUTES):
            raise ZoneRetired(zone)
        return await handler(request)

    return refuse
