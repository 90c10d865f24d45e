"""The routes that report which zones hold the base images, and that receive this information from the zones.

A base image is public, active and not hidden.
"""

from __future__ import annotations

from typing import Annotated, Any

from aiohttp import web

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.api.parameters import number_parameter, refuse_unknown
from raftreg.listeners import responses
from raftreg.model.api_schema import Schema
from raftreg.protocol import wire
from raftreg.protocol.zone_report import write_lag_s
from raftreg.state import queries
from raftreg.state.copies import distribution, holdings
from raftreg.state.schema import DistributionReport
from raftreg.state.validators.values import IDENTIFIER_CHARS_MAX


class PrefetchedBody(Body):
    """A copy that a zone has fetched ahead of demand, or has dropped. An image with 64 locations gets no new one,
    unless a rule names the zone or no location is active.
    """

    uuid: Annotated[str, Schema(format="uuid")]
    """The image's UUID, which is its ID in the Images API v2."""
    location: Annotated[dict[str, Any], Schema("Location")] | None
    """The zone's prefetched copy; null removes its record."""


class HoldingsBody(Body):
    """A zone's report of the base images that it can boot during a partition."""

    holdings: Annotated[dict[str, Any], Schema("Holdings")]
    """The complete report, which replaces the zone's previous one."""


class Distribution(Handlers):
    """Handlers that report which zones hold the base images, and store what each zone reports about them."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(f"{wire.PREFIX}/distribution", self.report, allow_head=False),
            web.post(f"{wire.PREFIX}/zones/{{zone}}/prefetched", self.set_prefetched),
            web.put(f"{wire.PREFIX}/zones/{{zone}}/holdings", self.report_holdings),
        ]

    async def report(self, request: web.Request) -> web.Response:
        """Respond with a report of which zones hold which base images (`DistributionReport`)."""
        context = self._context
        query = await self._query(request)
        await responses.reserve(context.limits.page_bytes_max)
        report = await paging.run_steps(distribution.report(context.reads.view, context.now_us(), query))
        _separate_withdrawals(report)
        publishers = {zone: write_lag_s(*context.leases.last_heartbeat(zone)) for zone in report["publishers"]}
        return context.respond(request, report | {"publishers": publishers})

    async def _query(self, request: web.Request) -> distribution.Query:
        refuse_unknown(request.query, ("image", "zone", "names", "consistency", "max_staleness"))
        images = request.query.getall("image", [])
        zones = request.query.getall("zone", [])
        names = number_parameter(request.query, "names")
        view = await self._context.view(request)
        for zone in zones:
            if len(zone) > IDENTIFIER_CHARS_MAX or not queries.get_zone(view, zone) or queries.is_retired(view, zone):
                message = f"zone {zone[:80]!r} is not registered, or is retired; `raftreg zone list` has all zones"
                raise errors.NotFound(message, code="zone_not_found")
        return distribution.Query(images, zones, distribution.NAMES_SHOWN if names is None else names)

    async def set_prefetched(self, request: web.Request) -> web.Response:
        """Record or remove a zone's prefetched location of an image, and respond with {"changed"}. Safe to repeat."""
        body = await self._context.body(request, PrefetchedBody)
        copy = {"zone": request.match_info["zone"], "uuid": body.uuid, "location": body.location}
        return await self._context.write(request, {"op": "set_prefetched", **copy})

    async def report_holdings(self, request: web.Request) -> web.Response:
        """Store a zone's report of the base images that it has and lacks, and respond with {"changed"}.

        Every zone sends the report when it connects, so an unchanged report is not proposed.
        """
        context = self._context
        zone = request.match_info["zone"]
        body = await context.body(request, HoldingsBody)
        view = await context.view(request)
        if holdings.read(view, zone[: IDENTIFIER_CHARS_MAX + 1]) == body.holdings | {"epoch": context.epoch}:
            return context.respond(request, {"changed": False, "revision": queries.revision(view)})
        return await context.write(request, {"op": "report_holdings", "zone": zone, "holdings": body.holdings})


def _separate_withdrawals(report: DistributionReport) -> None:
    """Move the zones that refuse to serve an image's data (`zonegw data withdraw`) from the image's `lacking` to its
    field `withdrawn`, throughout the report.
    """
    for image in report["images"]:
        if zones := image["lacking"].pop("withdrawn", None):
            image["withdrawn"] = zones
