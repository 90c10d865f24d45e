"""Health, metrics and status of a gateway over HTTP."""

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any, Protocol

import orjson
from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.listeners.metrics import CONTENT_TYPE
from raftreg.listeners.monitoring import Check, probe_routes
from raftreg.service.workers import WorkersStatus
from zonegw.api.context import Links, forwarded_for
from zonegw.api.discovery import PROBES
from zonegw.metrics import GatewayMetrics, PeerMetrics

# These routes reveal addresses, other zones and the load of all projects. So only administrators and clients on the
# gateway's own machine may use them.
OPERATORS_ROUTES = frozenset({"/metrics", "/zonegw/v1/status"})
_PROXY_HEADERS = ("X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "X-Real-IP", "Forwarded", "Via")


class Monitored(Protocol):
    """The source of a gateway's health checks, status document and figures. `FIGURES` is the type of those."""

    FIGURES: type

    async def check_health(self) -> None: ...

    def checks(self) -> Mapping[str, Check]: ...

    def document(self) -> dict[str, Any]: ...

    def workers(self) -> WorkersStatus: ...

    def figures(self) -> dict[str, Any]: ...


def is_from_this_machine(request: web.Request, links: Links) -> bool:
    """Return whether the client runs on the gateway's machine. A proxied request counts only if a trusted proxy reports
    a local client address.
    """
    client = links.client(request)
    if client is None and any(name in request.headers for name in _PROXY_HEADERS):
        return False
    # A proxy that sets only one of X-Forwarded-For and Forwarded passes the other on as the client sent it.
    if forwarded_for(request) not in ("", client):
        return False
    own = request.transport.get_extra_info("sockname") if request.transport else None
    try:
        address = ip_address(client or request.remote or "")
    except ValueError:
        return False
    return address.is_loopback or (own is not None and str(address) == own[0])


async def metrics_response(metrics: PeerMetrics, record: type, values: Mapping[str, Any]) -> web.Response:
    return web.Response(body=await metrics.render(record, values), headers={"Content-Type": CONTENT_TYPE})


class Monitoring:
    """Handlers for health checks, metrics and status. Both the Images API's listener and `monitoring.listen` serve
    them.
    """

    def __init__(self, status: Monitored, metrics: GatewayMetrics) -> None:
        self._status = status
        self._metrics = metrics

    def routes(self) -> list[web.RouteDef]:
        return [
            *probe_routes(self._status.checks()),
            web.get("/metrics", self.metrics),
            web.get("/zonegw/v1/status", self.status),
        ]

    def healthcheck_routes(self) -> list[web.RouteDef]:
        """Return the routes of Glance's /healthcheck, which only the Images API's listener serves."""
        return [web.route(method, "/healthcheck", self.healthcheck) for method in PROBES]

    async def healthcheck(self, request: web.Request) -> web.Response:
        await self._status.check_health()
        return web.Response(text="OK")

    async def metrics(self, request: web.Request) -> web.Response:
        await time_slices.give_way()  # collecting the figures is long work that can't pause
        return await metrics_response(self._metrics, self._status.FIGURES, self._status.figures())

    async def status(self, request: web.Request) -> web.Response:
        document = {**self._status.document(), **self._status.workers()}
        return web.Response(body=orjson.dumps(document), content_type="application/json")
