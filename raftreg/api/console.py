"""Serves the web console at a peer: its page, and the `overview` and `activity` documents that the page displays."""

from __future__ import annotations

import asyncio
import ssl
import sys
from operator import itemgetter
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from raftreg import errors
from raftreg.api import paging, rights
from raftreg.api.context import Context, Document
from raftreg.client.client import Client
from raftreg.config import PeerConfig, is_loopback
from raftreg.console import page
from raftreg.console.overview import Overview
from raftreg.console.servers import ServerSummary
from raftreg.listeners import time_slices
from raftreg.model.restrictions import projects_of
from raftreg.peer.census import BaseImages, Census
from raftreg.protocol import wire
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state import queries
from raftreg.state.copies import replication
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Change, Zone
from raftreg.state.servers.rows import health_report_of

# Limits of the activity document. A page polls twice a second, whatever the registry's size and rate of changes.
ZONES_MAX = 500
CHANGES_MAX = 10
BASE_IMAGES_MAX = 5
_CHANGED_MAX = 8
# A heartbeat is late after the longer of these delays. The page uses the same values.
_LATE_S = 1.0
_LATE_ROUND_TRIPS = 4


def refuse_other_sites(request: web.Request, config: PeerConfig) -> None:
    """Reject cross-site browser requests with Forbidden. Reads by the console, and links to it, are allowed.

    Otherwise any web page could use the rights of a browser that has a client certificate, or that runs on the machine
    of a peer without TLS.
    """
    headers = request.headers
    if not config.api_tls and not _is_own_host(headers.get("Host", "localhost"), config):
        raise errors.Forbidden("without TLS, the Host header must be localhost or an address in api.peers")
    is_foreign = headers.get("Sec-Fetch-Site") in ("cross-site", "same-site") and request.path not in page.ROUTES
    if is_foreign or ("Origin" in headers and (request.method != "GET" or "Upgrade" in headers)):
        raise errors.Forbidden("web pages can't use this API; send the request without Origin and Sec-Fetch-Site")


def _is_own_host(header: str, config: PeerConfig) -> bool:
    """Return whether a Host header names a loopback address, a configured peer, or a host without a dot.

    This prevents DNS rebinding, in which a web site resolves its own name to this machine. No web site has a name
    without a dot.
    """
    try:
        host = urlsplit(f"//{header}").hostname or ""
    except ValueError:
        return False
    configured = (urlsplit(url).hostname for url in config.api_peers.values())
    return "." not in host or is_loopback(host) or host in configured


class Console:
    """Handlers that serve the web console and its data: /console/, /registry/v1/overview and activity.

    This peer queries the other peers with its own certificate `tls`, but only for data that its caller may read.
    """

    def __init__(self, context: Context, tls: ssl.SSLContext | None, base_images: Census[BaseImages]) -> None:
        self._context = context
        self._tls = tls
        self._base_images = base_images
        self._overview: Overview | None = None
        self._servers = ServerSummary(context.reads.view, context.now_us)
        self._summarizing = asyncio.Lock()

    def routes(self) -> list[web.RouteDef]:
        return [
            *page.Page("registry").routes(),
            web.get(f"{wire.PREFIX}/overview", self.overview, allow_head=False),
            web.get(f"{wire.PREFIX}/activity", self.activity, allow_head=False),
        ]

    async def close(self, _app: web.Application) -> None:
        if self._overview is not None:
            await self._overview.close()

    async def overview(self, request: web.Request) -> web.Response:
        """Respond with the console's overview: the status of all peers, and the `activity` document of the leader or,
        if no leader responds, of another peer.
        """
        if self._overview is None:
            if not (peers := self._context.addresses.api()):
                raise errors.Unavailable("this peer knows no API address of any peer: set api.peers")
            self._overview = Overview(Client(peers, ssl=self._tls, adaptive=True))
        return self._context.respond(request, await self._overview.document())

    async def activity(self, request: web.Request) -> web.Response:
        """Respond with the console's summary of servers, zones, rules, base images and the latest changes.

        Only the leader can include the data from the zones' heartbeats. A caller that may not read images gets only
        the zones.
        """
        context = self._context
        reads_images = rights.reads_images(context.caller(request).subject)
        if reads_images:
            async with self._summarizing:  # concurrent requests share one computation
                servers = await paging.run_steps(self._servers.document())
        zones = sorted(context.leases.zones.rows().values(), key=itemgetter("zone"))
        if len(zones) > ZONES_MAX:
            zones = await self._unhealthy_first(zones)
        shown = await time_slices.apply(self._zone, zones[:ZONES_MAX])
        omitted = await self._count_zones(zones[ZONES_MAX:])
        view = context.reads.view()
        counts = queries.counts(view)
        document: Document = {
            "epoch": context.epoch,
            "revision": counts["revision"],
            "images": counts["images"],
            "zones_registered": counts["zones"],
            "zones": shown,
            "zones_omitted": omitted,
            "changes": [],
            "staleness_s": context.reads.freshness()["staleness_s"],
        }
        if reads_images:
            changes = queries.changes_since(view, max(0, counts["revision"] - CHANGES_MAX), CHANGES_MAX, sys.maxsize)
            document |= {
                "changes": [_summary(change) for change in reversed(changes)],
                "replication": replication.report(view, context.now_us()),
                "servers": servers,
                "base_images": _base_images(self._base_images.latest()),
            }
        return context.respond(request, document)

    async def _unhealthy_first(self, zones: list[Zone]) -> list[Zone]:
        """Sort the zones, so that the unhealthy ones are among the `ZONES_MAX` that the console shows.

        Unhealthy or retired zones that a replication rule names precede all others, because the page derives a rule's
        health from its zones.
        """
        rules = replication.rules_of(self._context.reads.view()).values()
        named = {zone for rule in rules for zone in (*rule.get("from_zones", ()), *rule.get("to_zones", ()))}

        def rank(zone: Zone) -> int:
            is_healthy = self._is_healthy(self._context.reads.view(), zone)
            return -1 if zone["zone"] in named and (not is_healthy or "retired" in zone) else is_healthy

        ranks = await time_slices.apply(rank, zones)
        return [zone for _, zone in sorted(zip(ranks, zones, strict=True), key=itemgetter(0))]

    def _is_healthy(self, view: View, zone: Zone) -> bool:
        if not zone["live"] or health_report_of(view, zone["zone"])["problem"]:
            return "retired" in zone
        silent_s, report = self._context.leases.last_heartbeat(zone["zone"])
        if _is_late(silent_s, report):
            return False
        return report is None or (report.state == "online" and not (report.errors or report.parked))

    async def _count_zones(self, zones: list[Zone]) -> Document:
        """Count the zones by state, and the pending writes of those that have contact. Retired zones are left out."""
        counts = {"online": 0, "catching_up": 0, "without_contact": 0, "queue_depth": 0}
        for zone in zones:
            if time_slices.is_over():
                await time_slices.give_way()
            if "retired" in zone:
                continue
            silent_s, report = self._context.leases.last_heartbeat(zone["zone"])
            if not zone["live"] or _is_late(silent_s, report):
                counts["without_contact"] += 1
            elif report is None:
                counts["online"] += 1
            else:
                counts["online" if report.state == "online" else "catching_up"] += 1
                counts["queue_depth"] += report.queue_depth
        return counts

    def _zone(self, zone: Zone) -> Document:
        silent_s, report = self._context.leases.last_heartbeat(zone["zone"])
        return {
            "zone": zone["zone"],
            "live": zone["live"],
            "since": zone["since"],
            "retired": "retired" in zone,
            "restricted_to": projects_of(zone),
            "silent_s": silent_s,
            "report": report and msgspec.structs.asdict(report),
            "problem": health_report_of(self._context.reads.view(), zone["zone"])["problem"],
        }


def _is_late(silent_s: float | None, report: ZoneReport | None) -> bool:
    """Return whether a zone's heartbeat is overdue. `silent_s` is None at a follower, which gets no heartbeats."""
    if silent_s is None:
        return False
    if report is None:
        return silent_s > 2 * _LATE_S
    return silent_s > report.every_s + max(_LATE_S, _LATE_ROUND_TRIPS * (report.link_round_trip_s or 0))


def _base_images(counted: BaseImages | None) -> Document | None:
    """Summarize the distribution of base images for the console: totals, and the newest images that need attention."""
    if counted is None:
        return None
    report = counted.report
    images = counted.report["images"]
    return {
        "time": counted.time_us,
        "images": len(images),
        "complete": sum(image["complete"] for image in images),
        "left_out": report["left_out"],
        "equal_names": sum(image["equal_name"] for image in images),
        "zones_lacking": len(report["lacking"]),
        "zones_owing": len(report["owed"]),
        "unreachable": report["unreachable"],
        "is_failing": any(image["lacking"].keys() & {"failed", "no_space", "unreachable"} for image in images),
        "worst": [image for image in images if image["equal_name"] or not image["complete"]][:BASE_IMAGES_MAX],
    }


def _summary(change: Change) -> Document:
    """Summarize a change for the console: its actor, the object's name (`about`), and the `changed` attributes."""
    actor = change["actor"]
    summary: Document = {
        "revision": change["revision"],
        "time": change["time"],
        "kind": change["kind"],
        "op": change["op"],
        "by": actor.get("user") or actor.get("certificate"),
        "zone": actor.get("zone"),
        "about": None,
        "changed": [],
    }
    if change["kind"] == "image":
        name = change["image"]["name"] if "image" in change else None
        summary |= {"about": name, "number": change["number"], "changed": change["changed"][:_CHANGED_MAX]}
    elif change["kind"] == "zone":
        summary |= {"about": change["zone"]["zone"], "live": change["zone"]["live"]}
    elif change["kind"] == "session":
        summary["about"] = change["gateway"]
    elif change["kind"] == "block":
        summary["about"] = change["block"]["gateway"] if "block" in change else change.get("gateway")
    elif change["kind"] == "project":
        summary["about"] = change["project"]["project"]
    elif change["kind"] == "metadef":
        summary["about"] = change["namespace"]
    elif change["kind"] == "rule":
        summary["about"] = change["name"]
    return summary
