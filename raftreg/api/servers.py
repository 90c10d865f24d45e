"""The routes that report on the backups of Nova servers, and that receive the zones' input for this report."""

from __future__ import annotations

import re
from typing import Annotated, Any

from aiohttp import web
from msgspec import Meta

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.api.parameters import number_parameter, refuse_unknown
from raftreg.listeners import time_slices
from raftreg.model.api_schema import Count, Identifier, Positive, Schema, ShortName, Uuid
from raftreg.model.findings import FINDINGS_MAX
from raftreg.model.owner_pages import OwnerRange
from raftreg.protocol import wire
from raftreg.state import queries
from raftreg.state.copies import places
from raftreg.state.encoding.tables import hash16
from raftreg.state.limits import PLACE_IDS_MAX, SERVERS_MAX, STORES_MAX
from raftreg.state.servers import missing_owners, retained_copies, rows
from raftreg.state.servers.report import ALL_STATES, Report, Selection

_READ_PARAMETERS = ("project", "consistency", "max_staleness")

_PlaceIds = Annotated[list[Annotated[str, Schema(maxLength=64)]], Schema(maxItems=PLACE_IDS_MAX)]


class ServersBody(Body):
    """What to remove from the report on servers."""

    servers: Annotated[list[Any], Schema(items="ServerRef", maxItems=SERVERS_MAX)]
    """The servers to remove. Unknown servers are ignored."""
    runs_of: Identifier | None = None
    """A zone from which no further backup run is expected."""


class FindingsBody(Body):
    """The results of a zone's backup runs."""

    findings: Annotated[list[Any], Schema(items="Finding", maxItems=FINDINGS_MAX)]
    """The new findings. Servers that are not listed keep their previous finding."""
    last_run: Count | None = None
    """When the zone's last backup run ended, in microseconds since 1970."""


class DoubtsBody(Body):
    """A zone's health report on the copies that it holds."""

    doubts: Annotated[dict[str, Any], Schema("Doubts")]
    """The reasons why copies in this zone may not be restorable."""
    verified: Annotated[dict[str, Any], Schema(additionalProperties=Positive, maxProperties=STORES_MAX)] | None = None
    """For each data store, when its last complete scrub began, in microseconds since 1970. An omitted data store counts
    as never verified.
    """
    owners_range: OwnerRange | None = None
    """Makes the report one page of several: its `owners` replace only the projects in this range. The rest of the
    report is ignored unless the range ends at 2^48.
    """


class DrillBody(Body):
    """The result of a trial restore in this zone."""

    backup: Uuid
    """The UUID of the backup that was restored."""
    failure: ShortName | None
    """Why the drill failed; null if it passed."""


class PlacesBody(Body):
    """The storage behind a zone's data stores. It reveals whether two copies lie in the same storage."""

    places: Annotated[dict[str, _PlaceIds | None], Schema(maxProperties=STORES_MAX)]
    """For each data store, the IDs of its pool, bucket, container or directories; null keeps the recorded IDs. Data
    stores with a common ID share their storage. An empty ID means unknown.
    """
    others: Annotated[tuple[Annotated[str, Meta(max_length=255)], ...], Meta(max_length=STORES_MAX)] = ()
    """Further zones whose storage IDs the response should include."""


class Servers(Handlers):
    """Handlers that report on the backups of Nova servers, and record the zones' backup results and copy health."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(f"{wire.PREFIX}/servers", self.list, allow_head=False),
            web.get(f"{wire.PREFIX}/servers/{{server}}", self.show, allow_head=False),
            web.post(f"{wire.PREFIX}/forgotten-servers", self.forget),
            web.get(f"{wire.PREFIX}/zones/{{zone}}/kept", self.kept, allow_head=False),
            web.put(f"{wire.PREFIX}/zones/{{zone}}/doubts", self.set_doubts),
            web.post(f"{wire.PREFIX}/zones/{{zone}}/drills", self.record_drill),
            web.post(f"{wire.PREFIX}/zones/{{zone}}/findings", self.report),
            web.put(f"{wire.PREFIX}/zones/{{zone}}/places", self.set_places),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """Respond with a page of the report on servers: {"servers", "sums": totals of all that match, "next"}."""
        context = self._context
        query = request.query
        refuse_unknown(query, ("zone", "state", "only_in", "after", "limit", *_READ_PARAMETERS))
        wanted = Selection(
            query.getall("zone", []), query.get("project"), query.getall("state", []), query.get("only_in")
        )
        if unknown := [state for state in wanted.states if state not in ALL_STATES]:
            raise errors.BadRequest(f"state must be one of {', '.join(ALL_STATES)}, not {unknown[0][:40]!r}")
        after = query.get("after", "")
        if not re.fullmatch("([0-9a-f]{2}){0,32}", after):
            raise errors.BadRequest("the parameter `after` must be the value of `next` from the previous page")
        rows_max = context.page_rows(request)
        view = await paging.view_for_page(context, request, rows_max)
        for zone in filter(None, (*wanted.zones, wanted.only_in)):
            if len(zone) > 255 or queries.get_zone(view, zone) is None:
                message = f"zone {zone[:80]!r} is not registered; `raftreg zone list` has all zones"
                raise errors.NotFound(message, code="zone_not_found")
        report = Report(context.reads.view, context.now_us(), wanted)
        sums = await paging.run_steps(report.sums())
        servers, last = await paging.run_steps(report.page(bytes.fromhex(after), rows_max))
        page = paging.Page(request)
        await time_slices.apply(page.add, servers)
        return context.respond(request, {"servers": page.as_list(), "sums": sums, "next": last and last.hex()})

    async def show(self, request: web.Request) -> web.Response:
        """Respond with the servers that have the requested ID, each with its backups: {"servers"}."""
        context = self._context
        server = request.match_info["server"]
        refuse_unknown(request.query, _READ_PARAMETERS)
        await context.view(request)
        report = Report(context.reads.view, context.now_us(), Selection(project=request.query.get("project")))
        if not (found := report.with_id(server)):
            message = (
                f"the server {server[:80]!r} is unknown, or was forgotten; `raftreg server list` has all IDs. "
                "The registry learns names and new servers from `zonegw server backup`"
            )
            raise errors.NotFound(message, code="server_not_found")
        return context.respond(request, {"servers": found})

    async def forget(self, request: web.Request) -> web.Response:
        """Remove servers from the report on backups, and respond with {"forgotten": how many were known}.

        Safe to repeat.
        """
        body = await self._context.body(request, ServersBody)
        runs = {} if body.runs_of is None else {"runs_of": body.runs_of}
        return await self._context.write(request, {"op": "forget_servers", "servers": body.servers, **runs})

    async def report(self, request: web.Request) -> web.Response:
        """Store the results of a zone's backup run for each server, and respond with {"changed"}. Safe to repeat."""
        body = await self._context.body(request, FindingsBody)
        command = {"op": "report_servers", "zone": request.match_info["zone"], "findings": body.findings}
        run = {} if body.last_run is None else {"last_run": body.last_run}
        return await self._context.write(request, {**command, **run})

    async def kept(self, request: web.Request) -> web.Response:
        """Respond with a page of the deleted images of which the zone holds a retained copy: {"images", "next"}."""
        context = self._context
        after = number_parameter(request.query, "after") or 0
        rows_max = context.page_rows(request)
        zone = request.match_info["zone"][:255]
        page, following = await paging.read_page(
            context, request, lambda view, after, count: retained_copies.page(view, zone, after, count), after, rows_max
        )
        return context.respond(request, {"images": page.as_list(), "next": following})

    async def set_doubts(self, request: web.Request) -> web.Response:
        """Store a zone's report of the problems that make its copies unusable, and respond with {"changed"}.

        Every gateway sends the report when it connects, so an unchanged report is not proposed, unless it has pages.
        """
        context = self._context
        zone = request.match_info["zone"]
        body = await context.body(request, DoubtsBody)
        view = await context.view(request)
        stored = rows.health_report_of(view, zone[:255]), rows.verified_in(view, zone[:255])
        has_pages = body.owners_range is not None or missing_owners.has_rows(view, zone[:255])
        if (body.doubts, body.verified or {}) == stored and not has_pages:
            return context.respond(request, {"changed": False, "revision": queries.revision(view)})
        verified = {"verified": body.verified} if body.verified else {}
        page = {"owners_range": body.owners_range} if body.owners_range else {}
        command = {"op": "set_doubts", "zone": zone, "doubts": body.doubts, **verified, **page}
        return await context.write(request, command)

    async def record_drill(self, request: web.Request) -> web.Response:
        """Record the result of a restore drill, and respond with {"server": the backup's server ID}. Safe to repeat."""
        body = await self._context.body(request, DrillBody)
        drill = {"zone": request.match_info["zone"], "backup": body.backup, "failure": body.failure}
        return await self._context.write(request, {"op": "record_drill", **drill})

    async def set_places(self, request: web.Request) -> web.Response:
        """Store the IDs of the storage behind a zone's data stores, which reveal when zones share storage.

        Responds with {"zones", "digest"}: the IDs for this zone, the zones in `others`, the unretired zones that share
        its storage, and up to 256 that share any storage. Gateways repeat the request regularly. So unchanged IDs are
        not proposed, and "zones" is empty if the parameter `known` equals the digest.
        """
        context = self._context
        zone = request.match_info["zone"]
        body = await context.body(request, PlacesBody)
        view = await context.view(request)
        old = places.places_of(view, zone[:255])
        if not old or old != places.merge_reported(old, body.places, STORES_MAX):
            await context.propose(request, {"op": "set_places", "zone": zone, "places": body.places})
            view = await context.view(request)
        sharers = places.sharers(view, zone, places.places_of(view, zone).values())
        zones = (zone, *sharers, *places.all_sharers(view), *body.others)
        by_zone = {name: places.places_of(view, name) for name in dict.fromkeys(zones)}
        digest = hash16(wire.pack(by_zone)).hex()
        is_known = request.query.get("known") == digest
        return context.respond(request, {"zones": {} if is_known else by_zone, "digest": digest})
