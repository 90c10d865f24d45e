"""The HTTP listeners of a gateway, and the routes that connect them to the subsystems of a `Role`."""

import asyncio
from collections.abc import Collection
from ssl import SSLContext
from typing import Any, Protocol, cast

from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg.listeners import time_slices
from raftreg.listeners.connections import Connections
from raftreg.listeners.metrics import AtScrape, ConnectionMetrics
from raftreg.listeners.monitoring import serve_monitoring
from raftreg.listeners.responses import ResponseSender
from raftreg.listeners.site import Site
from zonegw.api.admission import Status
from zonegw.api.app import build_images_app, images_routes
from zonegw.api.backups import BackupsApi
from zonegw.api.console import ParkedApi
from zonegw.api.data_transfer import Downloads
from zonegw.api.drills import Drills
from zonegw.api.findings import FindingsApi
from zonegw.api.holds import HoldsApi
from zonegw.api.interzone import InterzoneHandlers, build_interzone_app
from zonegw.api.learning import CatalogueWaits
from zonegw.api.monitoring import Monitoring
from zonegw.api.restore_leases import RestoreLeases
from zonegw.api.v2_cache import CacheV2
from zonegw.blobs.steps import SendStep
from zonegw.config.gateway import Config
from zonegw.database import learnt_projects, zone_end
from zonegw.database.store import Store
from zonegw.errors import GatewayError, ZoneRetired
from zonegw.fair_queue import waiting_metrics
from zonegw.gateway.machine import Machine
from zonegw.gateway.role import Role
from zonegw.gateway.service import EVENTS_UNTIL, REQUESTS_UNTIL, Grace
from zonegw.gateway.write_deadline import WriteDeadline
from zonegw.operators.app import Handlers, build_operators_app
from zonegw.operators.cache import CacheHandlers
from zonegw.operators.conversion import ConversionHandlers
from zonegw.operators.data import DataHandlers
from zonegw.operators.glance import GlanceHandlers
from zonegw.operators.incomplete import IncompleteHandlers
from zonegw.operators.parked import ParkedHandlers
from zonegw.operators.parked_writes import ParkedWrites
from zonegw.operators.quarantine import QuarantineHandlers
from zonegw.operators.queue import QueueHandlers
from zonegw.operators.salvage import SalvageHandlers
from zonegw.operators.socket import listen
from zonegw.operators.status import StatusHandlers
from zonegw.operators.tokens import TokenHandlers, TokenHolders
from zonegw.operators.withdrawals import OtherGateways, WithdrawalHandlers
from zonegw.takeover.zone import ZoneTakeover

# One header of a request: Keystone's tokens can have several KB.
HEADER_MAX_BYTES = 16 * 1024
# The Images API v1 has a header for each of 128 properties, beside those of attributes, clients and proxies.
HEADERS_MAX = 192
# The first line of a request: a filter `id=in:` for a page of 1000 images has 39 KB.
LINE_MAX_BYTES = 60 * 1024
# The buffer for a body that is not being read yet. It is small because thousands of uploads may wait for a slot.
_WAITING_BODY_BYTES = 16 * 1024

Address = tuple[str, int]
Routes = list[web.RouteDef]

# Handlers of these methods use only the committed view, except on the operator socket.
READS = ("GET", "HEAD")


class Peers(OtherGateways, TokenHolders, Protocol):
    """The other gateways of a group, as the handlers of the operator socket need them."""


class Listeners:
    """The gateway's HTTP servers for clients, other zones, monitoring and operators.

    `address` is where the Images API listens, and `interzone_address` where gateways of other zones connect.
    """

    def __init__(self, config: Config, machine: Machine, connections: Connections) -> None:
        self._config = config
        self._machine = machine
        self._downloads = Downloads(config.limits, machine.reports)
        self.address: Address = config.listen
        self.interzone_address: Address | None = config.interzone_listen
        self.tls = machine.images_tls
        self.connections = connections
        self.answers = ResponseSender(connections, config.limits)
        self.runners: list[web.AppRunner] = []
        machine.metrics.registry.register(ConnectionMetrics("zonegw", connections))
        machine.metrics.registry.register(AtScrape(waiting_metrics))

    # Routes.

    def images_routes(self, role: Role) -> Routes:
        cache = CacheV2(role.images, role.blobs.cache, role.machine.blobs.cached, role.copies.cache_management)
        parked = ParkedApi(_parked_writes(role), self._config)
        routes = parked.routes() + images_routes(
            self._config,
            role.machine.metrics,
            self._downloads,
            images=role.images,
            data=role.data.image_data,
            metadefs=role.metadata.metadefs,
            imports=role.importing.imports,
            stores=role.data.stores,
            cache=cache,
            encryption_keys=role.key_manager.encryption_keys,
        )
        routes += Drills(role.uplink, self._config.policy, self._config.limits).routes()
        routes += RestoreLeases(self._config.policy, self._config.limits).routes()
        routes += BackupsApi(role.data.backups, role.data.refused_sizes, self._config.policy).routes()
        routes += HoldsApi(role.data.holds, self._config.limits).routes()
        routes += FindingsApi(role.copies.findings, role.store, self._config).routes()
        # In a group, the leader's setting decides what the catalogue holds.
        if self._config.learn_tenants or self._config.group or learnt_projects.is_partial(role.store.committed()):
            return [*map(CatalogueWaits(role.images, role.sync.held_projects).wrap, routes)]
        return routes

    def interzone_routes(self, role: Role) -> Routes:
        blobs = role.blobs
        copies = role.copies
        return InterzoneHandlers(
            blobs, copies.remote_uploads, copies.resumable_uploads, copies.orders, copies.remote_reads
        ).routes()

    def operator_routes(self, role: Role, others: Peers | None = None) -> Routes:
        store = role.store
        db = role.db
        blobs = role.blobs
        sync = role.sync
        garbage = role.blobs.ledger.garbage
        wake = [garbage.listed.set, garbage.far_listed.set, blobs.deletions.wake, blobs.unseen.wake, sync.drainer.wake]
        handler_groups: list[Handlers] = [
            ParkedHandlers(_parked_writes(role)),
            QuarantineHandlers(store, db.quarantine, sync.feed, wake),
            QueueHandlers(store, db.queue, db.ids, sync.retries),
            _glance_handlers(role),
            SalvageHandlers(store, db.catalogue, db.queue, blobs.own_stores, self._config.limits),
            ConversionHandlers(role.copies.conversion),
            IncompleteHandlers(store, db.catalogue, blobs.reader),
            CacheHandlers(role.images, blobs.cache, blobs.machine.cached, role.copies),
            DataHandlers(role.images, blobs, role.data, role.uplink),
            WithdrawalHandlers(role.db, role.copies.prefetch, others),
            TokenHandlers(store, role.identity.revoked_tokens, role.machine.authenticator, others),
        ]
        return [route for handlers in handler_groups for route in handlers.routes()]

    def images_app(self, status: Status, routes: Routes) -> web.Application:
        machine = self._machine
        return build_images_app(
            self._config, status, machine.metrics, routes, authenticator=machine.authenticator, answers=self.answers
        )

    # Start and stop.

    async def start(self, status: Status, *, images: Routes, interzone: Routes, operators: Routes) -> None:
        """Start the Images API, the operators' Unix socket and, if configured, the interzone and monitoring listeners.

        The socket is in the data directory. Raises OSError.
        """
        config = self._config
        buffer_bytes = min(_WAITING_BODY_BYTES, config.limits.read_buffer_bytes)
        self.address = await self.listen(
            self.images_app(status, images), config.listen, self.tls, read_bufsize=buffer_bytes
        )
        if config.interzone_listen and (holder := self._machine.holder):
            app = build_interzone_app(interzone, self.answers, config.zone, self._machine.zone_rows)
            self.interzone_address = await self.listen(app, config.interzone_listen, holder.server_context())
        if config.monitoring_listen:
            routes = Monitoring(status, self._machine.metrics).routes()
            self.runners.append(await serve_monitoring(routes, config.monitoring_listen, self.connections))
        operators = [*operators, *StatusHandlers(status.document, status.workers).routes()]
        runner = web.AppRunner(build_operators_app(operators, config.limits, self.answers), access_log=None)
        await runner.setup()
        self.runners.append(runner)
        await web.SockSite(runner, listen(config.data_dir)).start()

    async def listen(
        self, app: web.Application, address: Address, context: SSLContext | None, **size_limits: int
    ) -> Address:
        """Serve `app` at `address`, and return the bound address. Raises OSError.

        `size_limits` overrides aiohttp's size limits for lines, headers and buffers.
        """
        limits = self._config.limits
        options: dict[str, Any] = {
            "max_field_size": HEADER_MAX_BYTES,
            "max_headers": HEADERS_MAX,
            "max_line_size": LINE_MAX_BYTES,
            "read_bufsize": limits.read_buffer_bytes,
        } | size_limits
        runner = web.AppRunner(
            app,
            access_log=None,
            shutdown_timeout=limits.shutdown_grace_s,
            lingering_time=limits.refused_body_max_s,
            auto_decompress=False,
            **options,
        )
        await runner.setup()
        self.runners.append(runner)
        await Site(runner, self.connections, address, context).start()
        host, port = runner.addresses[0][:2]
        return host, port

    async def stop(self, grace: Grace, ask: SendStep | None) -> None:
        """Stop all listeners, imports and copies within the grace period. Then send the last events with `ask`."""
        machine = self._machine
        await asyncio.gather(
            grace.allow(machine.blobs.transfers.stop_imports(), REQUESTS_UNTIL),
            grace.allow(machine.copying.stop(), REQUESTS_UNTIL),
            grace.allow(machine.orders.stop(), REQUESTS_UNTIL),
            *map(grace.stop_listener, self.runners),
        )
        if machine.reports and ask:
            await grace.allow(machine.reports.finish(ask), EVENTS_UNTIL)


def as_writers(store: Store, routes: Routes, *, but: Collection[str] = (), zone: str | None = None) -> Routes:
    """Wrap a single gateway's routes in `Store.writer` and a deadline, so that a slow commit doesn't block other
    requests.

    `but` lists the HTTP methods to leave unwrapped. If `zone` is given, the wrapped handlers refuse requests once it is
    retired: the commit that they waited for may have recorded the retirement.
    """
    deadline = WriteDeadline(store)

    def writing(route: web.RouteDef) -> web.RouteDef:
        handler = cast("Handler", route.handler)

        async def respond(request: web.Request) -> web.StreamResponse:
            # This is a task of its own. An upload must begin even without its client, so that its retry is checked.
            await time_slices.take_turn(may_drop=request.method != "PUT")
            try:
                if zone is not None and zone_end.is_retired(store.read()):
                    raise ZoneRetired(zone)
                return await handler(request)
            except GatewayError:
                await store.durable()  # the reason may be a write that clients can't see yet
                raise

        async def handle(request: web.Request) -> web.StreamResponse:
            await store.check_commits()  # writes that wait for a hanging disk would take all slots from reads
            return await deadline.respond(request, store.writer(respond, request))

        return web.route(route.method, route.path, handle, **route.kwargs)

    return [route if route.method in but else writing(route) for route in routes]


def _parked_writes(role: Role) -> ParkedWrites:
    return ParkedWrites(
        role.images, role.sync.retries, role.activity, role.blobs.ledger.garbage, role.sync.feed.wait_until_current
    )


def _glance_handlers(role: Role) -> GlanceHandlers:
    config = role.config
    store = role.store
    catalogue = role.db.catalogue
    own = role.blobs.own_stores
    uplink = role.uplink
    zone = ZoneTakeover(config, store, catalogue, own, role.blobs.ledger.garbage, uplink, role.blobs.places)
    return GlanceHandlers(
        config,
        store,
        catalogue,
        role.db.queue,
        own,
        role.blobs.reader,
        uplink,
        role.sync.feed.wait_for_position,
        zone,
        role.glance_copies,
    )
