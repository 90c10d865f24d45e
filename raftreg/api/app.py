"""The registry's HTTP API: one application per peer.

Handlers are in the other modules of this package, one class per resource; `openapi.json` describes them. Every
request passes `admission` first.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping

from aiohttp import web
from prometheus_client.metrics_core import Metric

from raftreg import config as configuration
from raftreg.api.admission import RegistryAdmission
from raftreg.api.archive import Archive
from raftreg.api.bulk import Bulk
from raftreg.api.busy_notices import BusyNotices
from raftreg.api.certificates import Certificates
from raftreg.api.changes import Changes
from raftreg.api.console import Console
from raftreg.api.context import Context
from raftreg.api.deletions import Deletions
from raftreg.api.distribution import Distribution
from raftreg.api.forward import Forwarder
from raftreg.api.heartbeats import Heartbeats
from raftreg.api.images import Images
from raftreg.api.imports import Imports
from raftreg.api.integrity import Integrity, StateChecks
from raftreg.api.joins import Joins
from raftreg.api.leader import Leader
from raftreg.api.level import Level, Raising, Scheduling
from raftreg.api.metadefs import Metadefs
from raftreg.api.metrics import base_image_metrics, prefixed_metrics
from raftreg.api.openapi import OpenApi
from raftreg.api.projects import Projects
from raftreg.api.receipts import Guard, Receipts
from raftreg.api.relay import Relay
from raftreg.api.restrictions import Restrictions
from raftreg.api.retirement import Retirement
from raftreg.api.rules import Rules
from raftreg.api.servers import Servers
from raftreg.api.status import Status
from raftreg.api.voters import Changes as VoterChanges
from raftreg.api.voters import Voters
from raftreg.api.zones import Zones
from raftreg.config import PeerConfig
from raftreg.credentials.revocations import RevocationList
from raftreg.listeners.connections import Connections
from raftreg.listeners.monitoring import Check
from raftreg.listeners.responses import ResponseSender
from raftreg.listeners.site import Site
from raftreg.peer.archive_keeper import ArchiveKeeper
from raftreg.peer.census import BaseImages, Census

# How long a stopping peer waits for running requests; changefeeds end at once.
_SHUTDOWN_S = 2.0
# The buffer for a body that is not being read yet. aiohttp stops receiving at twice this size.
_WAITING_BODY_BYTES = 64 * 1024
_NOTICES = web.AppKey("notices", BusyNotices)


def build_app(
    context: Context,
    *,
    checks: Mapping[str, Check],
    integrity: StateChecks,
    archive: ArchiveKeeper,
    base_images: Census[BaseImages],
    revocations: RevocationList,
    levels: Raising,
    schedule: Scheduling,
    voters: VoterChanges,
    guard: Guard,
    answers: ResponseSender,
) -> web.Application:
    """Build the aiohttp application that serves one peer's API.

    The caller runs the workers of `context.leases` and `base_images`, and calls `context.feed.notify` when
    something was applied. The application closes the feed when it shuts down.
    """
    config = context.config
    holder = context.holder
    forwarder = Forwarder(context, holder.api_client_context(observers=False) if config.api_tls else None)
    app = RegistryAdmission(context, forwarder, answers).application(body_max_bytes=config.limits.body_bytes_max)
    distribution = Distribution(context)
    console = Console(context, holder.api_client_context(observers=False) if config.api_tls else None, base_images)
    archived = Archive(context, archive)
    relay = Relay(context, holder.api_client_context(observers=False) if config.api_tls else None)
    for handlers in (
        Images(context, archived),
        archived,
        Integrity(context, integrity, archive),
        Deletions(context),
        Projects(context),
        Metadefs(context),
        Zones(context),
        Changes(context),
        Imports(context),
        Heartbeats(context, relay, guard),
        Receipts(context, guard),
        Bulk(context),
        Leader(context),
        Voters(context, voters),
        Joins(context),
        Level(context, levels, schedule),
        Retirement(context),
        Restrictions(context),
        Certificates(context, revocations),
        OpenApi(context),
        Status(context, checks),
        Rules(context),
        Servers(context),
        distribution,
        console,
    ):
        app.add_routes(handlers.routes())
    context.metrics.at_scrape(lambda: _metrics_of(context))
    context.metrics.at_scrape(lambda: base_image_metrics(base_images.latest()))
    app[_NOTICES] = context.notices

    async def end_streams(_app: web.Application) -> None:
        context.stop()

    async def close_forwarder(_app: web.Application) -> None:
        await forwarder.close()

    app.on_shutdown.append(end_streams)
    app.on_cleanup.extend([close_forwarder, console.close, relay.close])
    return app


async def serve(
    app: web.Application, config: PeerConfig, tls: ssl.SSLContext | None, connections: Connections
) -> web.AppRunner:
    """Serve the API on `api_listen`, and return the runner. Its `addresses` have the port; its `cleanup` stops it.

    `tls` is a server context of the peer's `CertificateHolder`, or None if the configuration turns TLS off.
    """
    if (tls is None) == config.api_tls:
        raise ValueError("a TLS context is needed with api_tls = true, and only then")
    address = configuration.split_address(config.api_listen)
    runner = web.AppRunner(
        app,
        access_log=None,
        shutdown_timeout=_SHUTDOWN_S,
        handle_signals=False,
        auto_decompress=False,
        read_bufsize=_WAITING_BODY_BYTES,
    )
    await runner.setup()
    try:
        await Site(runner, connections, address, tls, app[_NOTICES].watch).start()
    except BaseException:
        await runner.cleanup()
        raise
    return runner


def _metrics_of(context: Context) -> Iterator[Metric]:
    """Return the gauges of running requests and feed consumers. `raftreg.main` adds the peer's other gauges."""
    return prefixed_metrics(
        ("http_requests_running", "Requests in progress.", context.running),
        ("bulk_requests_waiting", "Batches of writes that wait to be decoded.", context.waiting.bulk_waiting),
        ("feed_consumers", "Connected feed consumers.", context.feed.consumers),
    )
