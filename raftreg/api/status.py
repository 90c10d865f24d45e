"""Health, metrics and status of this peer over HTTP."""

from __future__ import annotations

from collections.abc import Mapping

from aiohttp import web

from raftreg import errors
from raftreg.api.context import Context
from raftreg.listeners import time_slices
from raftreg.listeners.metrics import CONTENT_TYPE
from raftreg.listeners.monitoring import Check, failing_if, probe_routes
from raftreg.protocol import wire


class Status:
    """Handlers of /healthcheck, /livez, /readyz, /metrics and /registry/v1/status. /readyz runs the `checks`."""

    def __init__(self, context: Context, checks: Mapping[str, Check]) -> None:
        self._context = context
        self._checks = {"shutdown": failing_if(lambda: context.stopping, "this peer is stopping"), **checks}

    def monitoring_routes(self) -> list[web.RouteDef]:
        """Return the probe and metrics routes, which are also served at the address `monitoring.listen`."""
        return [*probe_routes(self._checks), web.get("/metrics", self.metrics, allow_head=False)]

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/healthcheck", self.health),
            *self.monitoring_routes(),
            web.get(f"{wire.PREFIX}/status", self.status, allow_head=False),
        ]

    async def health(self, request: web.Request) -> web.Response:
        """Respond with the strongest read consistency that this peer can serve: {"serves", "leader"}.

        The status is 503 while this peer is stopping, or is recovering without a leader.
        """
        if self._context.stopping:
            raise errors.Unavailable("this peer is stopping; use another peer", serves="nothing")
        freshness = self._context.reads.freshness()
        leader = freshness["leader"]
        # An observer may know the leader long before it has caught up with it.
        if leader is not None and not (self._context.config.observer and freshness["staleness_s"] is None):
            return self._context.respond(request, {"serves": "linearizable", "leader": leader})
        if self._context.status().get("recovering"):
            raise errors.Unavailable(
                "this peer has no leader and is recovering; its state may be outdated", serves="nothing"
            )
        return self._context.respond(request, {"serves": "stale", "leader": leader})

    async def metrics(self, _request: web.Request) -> web.Response:
        """Respond with the metrics in the Prometheus text format."""
        await time_slices.give_way()  # collecting the figures is long work that can't pause
        return web.Response(body=await self._context.metrics.render(), headers={"Content-Type": CONTENT_TYPE})

    async def status(self, request: web.Request) -> web.Response:
        """Respond with this peer's status document, which describes the cluster and the peer itself."""
        context = self._context
        body = {
            "cluster_id": context.cluster_id,
            "epoch": context.epoch,
            "revision": int(context.headers()[wire.HEADER_REVISION]),
            "staleness_s": context.reads.freshness()["staleness_s"],
            "feed_consumers": context.feed.consumers,
            "requests_running": context.running,
            **context.status(),
        }
        return context.respond(request, body)
