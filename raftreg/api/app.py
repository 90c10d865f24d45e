"""The registry's HTTP API: one application per peer.

Handlers are in the other modules of this package, one class for each noun; `openapi.json` describes them. The
middleware counts requests, limits them and turns errors into answers. Followers forward writes to the leader. Without a
leader, writes wait for the next one.
"""

from __future__ import annotations

import logging
import ssl
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping

from aiohttp import web
from aiohttp.typedefs import Middleware
from prometheus_client.metrics_core import Metric

from raftreg import config as configuration
from raftreg import errors
from raftreg.api import rights
from raftreg.api.archive import Archive
from raftreg.api.bulk import Bulk
from raftreg.api.certificates import Certificates
from raftreg.api.changefeed import Feed
from raftreg.api.changes import Changes
from raftreg.api.console import Console, refuse_other_sites
from raftreg.api.context import PATIENCE, Context, Document, Leadership, Proposer, Reads
from raftreg.api.deletions import Deletions
from raftreg.api.forward import Forwarder
from raftreg.api.heartbeats import Heartbeats
from raftreg.api.images import Images
from raftreg.api.imports import Imports
from raftreg.api.integrity import Integrity, StateChecks
from raftreg.api.joins import Joins
from raftreg.api.leader import Leader
from raftreg.api.level import Level, Raising
from raftreg.api.metadefs import Metadefs
from raftreg.api.metrics import PeerMetrics, named
from raftreg.api.openapi import OpenApi
from raftreg.api.projects import Projects
from raftreg.api.retirement import Retirement
from raftreg.api.rules import Rules
from raftreg.api.status import Status
from raftreg.api.voters import Changes as VoterChanges
from raftreg.api.voters import Voters
from raftreg.api.zones import Zones
from raftreg.config import PeerConfig
from raftreg.credentials.holder import Holder
from raftreg.links.addresses import Addresses
from raftreg.listeners.answers import Answers
from raftreg.listeners.connections import Connections, Site
from raftreg.listeners.monitoring import Check
from raftreg.listeners.request_log import logged, note, request_id
from raftreg.listeners.shares import Shares
from raftreg.peer.archive_keeper import ArchiveKeeper
from raftreg.peer.leases import LeaseKeeper
from raftreg.protocol import wire

logger = logging.getLogger(__name__)

_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
# How long a stopping peer waits for running requests; changefeeds end at once.
_SHUTDOWN_S = 2.0
_NO_FORWARD = frozenset({"GET", "HEAD"})
_CHANGE_NOTHING = [f"{wire.PREFIX}/{path}" for path in ("images/fates", "images/by-data", "zones/{zone}/heartbeat")]
CONTEXT = web.AppKey("context", Context)


def build_app(
    *,
    proposer: Proposer,
    reads: Reads,
    leadership: Leadership,
    status: Callable[[], Document],
    checks: Mapping[str, Check],
    cluster_id: str,
    epoch: int,
    peer_name: str,
    config: PeerConfig,
    addresses: Addresses,
    metrics: PeerMetrics,
    feed: Feed,
    leases: LeaseKeeper,
    integrity: StateChecks,
    archive: ArchiveKeeper,
    levels: Raising,
    voters: VoterChanges,
    connections: Connections,
    answers: Answers,
    now_us: Callable[[], int],
    holder: Holder,
) -> web.Application:
    """Return the application of one peer; its services are at `app[CONTEXT]`.

    `now_us` is the registry's time, by which the age of idempotency keys and changes is judged.
    The caller runs `leases.run()` as a task and calls `feed.notify` when something was applied. The application closes
    the feed when it shuts down.
    """
    context = Context(
        proposer,
        reads,
        leadership,
        status,
        cluster_id,
        epoch,
        peer_name,
        config,
        addresses,
        metrics,
        feed,
        leases,
        now_us,
        holder,
    )
    forwarder = Forwarder(context, holder.api_client_context(observers=False) if config.api_tls else None)
    app = web.Application(
        middlewares=[
            logged("registry", reads=_CHANGE_NOTHING),
            _answering(context, connections, answers),
            _edge(context, forwarder, connections),
        ],
        client_max_size=config.limits.body_bytes_max,
    )
    app[CONTEXT] = context
    console = Console(context, holder.api_client_context(observers=False) if config.api_tls else None)
    archived = Archive(context, archive)
    for handlers in (
        Images(context, archived), archived, Integrity(context, integrity, archive),
        Deletions(context), Projects(context), Metadefs(context), Zones(context), Changes(context),
        Imports(context), Bulk(context),
        Leader(context), Voters(context, voters), Joins(context), Level(context, levels),
        Retirement(context), Certificates(context), Heartbeats(context), OpenApi(context), Status(context, checks),
        Rules(context), console,
    ):  # fmt: skip
        app.add_routes(handlers.routes())
    metrics.at_scrape(lambda: _metrics_of(context))

    async def end_streams(_app: web.Application) -> None:
        context.stop()

    async def close_forwarder(_app: web.Application) -> None:
        await forwarder.close()

    app.on_shutdown.append(end_streams)
    app.on_cleanup.extend([close_forwarder, console.close])
    return app


async def serve(
    app: web.Application, config: PeerConfig, tls: ssl.SSLContext | None, connections: Connections
) -> web.AppRunner:
    """Listen on `api_listen`. `runner.addresses` has the port; `await runner.cleanup()` stops it.

    `tls` is a server context of the peer's `Holder`, or None if the configuration turns TLS off.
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
    )
    await runner.setup()
    try:
        await Site(runner, connections, address, tls).start()
    except BaseException:
        await runner.cleanup()
        raise
    return runner


def _answering(context: Context, connections: Connections, answers: Answers) -> Middleware:
    """Return the outermost middleware, which sends the answers."""

    @web.middleware
    async def answer(request: web.Request, handler: _Handler) -> web.StreamResponse:
        with connections.serving(request.protocol):
            if not context.config.api_tls:  # only this machine's operators reach it
                connections.identified(request.protocol, "local")
            if request.method in _NO_FORWARD:  # writes wait for a commit, which they should share
                await connections.turn(request.protocol)
            response = await handler(request)
            if not answers.has_room(request, response):
                refusal = errors.TooManyRequests("too many answers that were not read (limits.answers_max_bytes)")
                response = _failure(context, request, refusal)
            await answers.send(request, response)
        return response

    return answer


def _edge(context: Context, forwarder: Forwarder, connections: Connections) -> Middleware:
    """Return the middleware around every handler."""
    running = Shares(context.limits.requests_max)

    @web.middleware
    async def edge(request: web.Request, handler: _Handler) -> web.StreamResponse:
        began = time.perf_counter()
        context.running += 1
        context.served += 1
        try:
            owner = connections.owner(request.protocol)
            if not running.free_for(owner):
                raise errors.TooManyRequests("too many requests of this client at once (limits.requests_max)")
            with running.taken(owner):
                response = await _guarded(request, handler)
        except errors.RegistryError as error:
            response = _failure(context, request, error)
        finally:
            context.running -= 1
            context.free_room(request)
        context.metrics.requests.count(_route(request), response.status, time.perf_counter() - began)
        if context.stopping and not response.prepared:
            response.force_close()
        return response

    async def _guarded(request: web.Request, handler: _Handler) -> web.StreamResponse:
        try:
            context.admit(request, _route(request))
            refuse_other_sites(request, context.config)
            if request.method in _NO_FORWARD:
                return await handler(request)
            return await _at_the_leader(request, handler)
        except web.HTTPException as http:
            raise _translated(context, request, http) from None
        except errors.RegistryError:
            raise
        except ConnectionError:
            raise  # The client has disconnected.
        except Exception as error:
            logger.exception("%s %s failed (%s)", request.method, request.path, request_id(request))
            raise errors.InternalError(
                f"{type(error).__name__}; the log of peer {context.peer_name} has the details"
            ) from None

    async def _at_the_leader(request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Handle a write here, or forward it to the leader.

        A write that finds no leader was surely not applied: it is tried again with the next leader, until
        `leader_wait_s` after it arrived.
        """
        leadership = context.leadership
        hopped = wire.HEADER_HOP in request.headers
        # The forwarding peer does the waiting, so that the waits of two peers don't add up.
        until = leadership.patience(0.0 if hopped else None)
        PATIENCE.set(until)
        while True:
            version = leadership.version
            try:
                return await handler(request)
            except errors.NotLeader as not_leader:
                here = not_leader
            try:
                return await forwarder.forward(request, here)
            except (errors.NotLeader, errors.NoQuorum):
                if hopped or not forwarder.reaches(here.leader) or not await leadership.changed(version, until):
                    raise

    return edge


def _translated(context: Context, request: web.Request, http: web.HTTPException) -> errors.RegistryError:
    """Return the registry's error for one of aiohttp."""
    if http.status == 413:
        return errors.TooLarge(f"the body is larger than {context.limits.body_bytes_max} bytes; send several requests")
    if http.status == 404:
        return errors.NotFound(f"no such route: {request.path[:200]}", code="unknown_route")
    if isinstance(http, web.HTTPMethodNotAllowed):
        allowed = ", ".join(sorted(http.allowed_methods))
        return _MethodNotAllowed(f"this route does not support {request.method}; use {allowed}", allowed=allowed)
    return errors.BadRequest(http.reason)


class _MethodNotAllowed(errors.RegistryError):
    """The route exists with other methods."""

    code = "method_not_allowed"
    http_status = 405


def _failure(context: Context, request: web.Request, error: errors.RegistryError) -> web.Response:
    note(request, code=error.code, reason=error.message)
    headers = {}
    if error.http_status in (429, 503):
        headers["Retry-After"] = str(errors.RETRY_AFTER_S)
    if isinstance(error, errors.OutcomeUnknown) and wire.HEADER_KEY in request.headers:
        error.details.setdefault("key", request.headers[wire.HEADER_KEY])
    response = context.answer(request, error.to_wire(), error.http_status, headers)
    if isinstance(error, errors.CertificateRevoked):
        response.force_close()  # the next connection may have a new certificate
    return response


def _route(request: web.Request) -> str:
    resource = request.match_info.route.resource
    return f"{request.method} {resource.canonical}" if resource is not None else rights.UNKNOWN


def _metrics_of(context: Context) -> Iterator[Metric]:
    """The gauges that the API knows; `raftreg.main` adds the others."""
    return named(
        ("http_requests_running", "Requests in progress.", context.running),
        ("feed_consumers", "Connected feed consumers.", context.feed.consumers),
    )
