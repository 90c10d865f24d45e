"""A running peer of a group: a gateway with its listeners, or a witness."""

import asyncio
import logging
from contextlib import suppress

import msgspec
from aiohttp import web

from raftreg.credentials.metrics import CertificateMetrics
from raftreg.listeners.connections import Connections
from raftreg.listeners.metrics import ConnectionMetrics
from raftreg.listeners.monitoring import probe_routes, serve_monitoring
from raftreg.service.failed_start import closed_on_failure
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker, Workers
from zonegw.api.app import build_forwarded_images_app
from zonegw.api.interzone import build_forwarded_interzone_app
from zonegw.api.monitoring import metrics_response
from zonegw.background import Background
from zonegw.blobs.steps import Result, Step
from zonegw.config.gateway import Config, WitnessConfig
from zonegw.config.group import GroupRules
from zonegw.data.upload_steps import NoteInterruption
from zonegw.database.local_store import LocalStore
from zonegw.errors import ConfigError, GatewayError, Unavailable
from zonegw.gateway.listeners import Address, Listeners
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.gateway.service import Grace, Service
from zonegw.gateway.status import DEGRADED
from zonegw.group import registry_time, routing, tokens
from zonegw.group.app import TOKENS_PATH, PeerHandlers, build_group_app
from zonegw.group.control import GroupHandlers
from zonegw.group.copies import ReplicatedStores
from zonegw.group.directory import PeerDirectory
from zonegw.group.fitness import Fitness
from zonegw.group.leader import Leader
from zonegw.group.offline import check_names, check_unfinished
from zonegw.group.peer_caches import CacheHandlers, PeerCaches
from zonegw.group.peers import FIELD_MAX_BYTES, FIELDS_MAX, Peers
from zonegw.group.repair import Repair
from zonegw.group.replica import Replica, engine_limits
from zonegw.group.roles import Roles
from zonegw.group.routing import Router, Surface
from zonegw.group.status import GroupFigures, GroupStatus, LeaderReports, checks_of_peer, figures_of_witness
from zonegw.metrics import PeerMetrics
from zonegw.operators.app import build_operators_app
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)


class GroupGateway(Service):
    """A running gateway of a group; use it with `async with`."""

    def __init__(self, config: Config, rules: GroupRules) -> None:
        self.config = config
        self._rules = rules
        limits = config.limits
        record = PeerDirectory(rules.directory).read()
        if record.is_witness:
            raise ConfigError(f"{record.name} was added as a witness: start it with `zonegw serve --witness`")
        check_names(record, config)
        if rules.name not in ("", record.name):
            raise ConfigError(
                f"group.name is {rules.name!r}, but {rules.directory} belongs to peer {record.name}: correct "
                "group.name or group.directory"
            )
        super().__init__(limits.shutdown_grace_s)
        self.connections = Connections(limits)
        self._background = Background(limits)

        store = open_store(config)
        with closed_on_failure(store.abandon):
            check_unfinished(store)
            self.replica = Replica(config.data_dir, rules, engine_limits(limits, rules), self.connections)
            with closed_on_failure(self.replica.close):
                self._assemble(store)

    def _assemble(self, store: LocalStore) -> None:
        config = self.config
        rules = self._rules
        limits = self.config.limits
        replica = self.replica
        replica.on_removed(self._end)
        self.peers = Peers(replica, limits)
        self.stores = ReplicatedStores(config, rules, self.peers)
        self._tokens = tokens.GroupTokens(replica.rows)
        self.machine = Machine(
            config,
            store,
            zone_rows=lambda: replica.rows,
            own_stores=self.stores,
            seen=self._tokens,
            siblings=PeerCaches(self.peers, limits),
            name=replica.name,
            ask=self._ask,
        )
        certificates = CertificateMetrics("zonegw", self.machine.holder, replica.holder, self.machine.expiries.read)
        self.machine.metrics.registry.register(certificates)
        self.repair = Repair(self.stores, self.peers, rules)
        reports = LeaderReports(replica, self.peers)
        self.roles = Roles(
            config,
            rules,
            replica,
            self.machine,
            workers=self._workers_of,
            fail=self._fail,
            new_uplink=lambda: Uplink(
                config,
                holder=self.machine.holder,
                was_up=reports.state != DEGRADED,
                supported_level=self.peers.lowest_level,
            ),
        )
        self.status = GroupStatus(config, replica, self.roles, self.peers, reports, self.repair, self._background)
        self.fitness = Fitness(replica, self.roles, self.peers, self.stores, limits)
        self._router = Router(config, rules, replica, self.roles, self.peers)
        self._leader = Leader(self._router, self.roles)
        self._reported_puts = 0
        self._control = GroupHandlers(replica, self.roles, self.status, self.repair)
        self.listeners = Listeners(config, self.machine, self.connections)

    @property
    def address(self) -> Address:
        """The host and port at which the Images API listens."""
        return self.listeners.address

    def _workers_of(self, role: Role) -> Workers:
        if not role.store.is_writable:
            self._reported_puts = self.connections.dropped_puts  # a new leader assumes an interruption anyway
            reporter = Worker(self._report_dropped_puts, wake=self.connections.put_dropped)
            return role.workers() | {"dropped uploads": reporter}
        peers = self.peers
        role.images.interruptions.watch(lambda: (peers.linked(), peers.links_made(), self.connections.dropped_puts))
        time_for_witnesses = role.db.writers({"time for witnesses": registry_time.writer(role.store)})
        return role.workers(self.status.document) | self.repair.workers(role.store) | time_for_witnesses

    async def _report_dropped_puts(self) -> None:
        """Tell the leader that a client gave up a PUT here, so that a truncated retry is refused at every gateway."""
        if self._reported_puts != self.connections.dropped_puts:
            self._reported_puts = self.connections.dropped_puts
            with suppress(Unavailable):  # the leader has changed or lost this gateway, or is of the previous release
                await self._ask(NoteInterruption())

    async def _ask(self, step: Step[Result], /) -> Result:
        return await self._leader.ask(step)

    # Start.

    async def _listen(self) -> None:
        listeners = self.listeners
        router = self._router
        limits = self.config.limits
        images = Surface("/images", listeners.images_routes, routing.kind_in_images_api)
        zones = Surface("/interzone", listeners.interzone_routes, routing.kind_for_zones)
        operators = Surface(
            "/operators",
            lambda role: listeners.operator_routes(role, self.peers) + self._control.routes(),
            routing.kind_for_operators,
        )
        await listeners.start(
            self.status,
            images=router.routes(images),
            interzone=router.routes(zones),
            operators=router.routes(operators),
        )
        forwarded = {
            images.prefix: build_forwarded_images_app(router.forwarded_routes(images), limits),
            zones.prefix: build_forwarded_interzone_app(router.forwarded_routes(zones)),
            operators.prefix: build_operators_app(router.forwarded_routes(operators), limits),
        }
        handlers = PeerHandlers(
            self.replica,
            self.roles,
            self.stores,
            limits,
            status=self.status,
            invitation=self._control.invitation,
        )
        routes = handlers.routes() + self.fitness.routes() + CacheHandlers(self.machine.blobs.cache, limits).routes()
        routes += self._leader.routes()
        app = build_group_app(
            routes,
            forwarded,
            self.replica,
            self.peers,
            limits,
            listeners.answers,
            lambda: self.roles.current.status.cursor(),
        )
        app.on_shutdown.append(handlers.break_off_copies)
        assert self._rules.api_listen is not None
        await listeners.listen(
            app,
            self._rules.api_listen,
            self.replica.holder.server_context(),
            max_line_size=FIELD_MAX_BYTES,
            max_field_size=FIELD_MAX_BYTES,
            max_headers=FIELDS_MAX,
        )

    async def _start_work(self) -> None:
        self.roles.start()
        await self.replica.start()
        workers = {
            "group status": self.status.worker(),
            "tokens": self._tokens.worker(self._record_tokens),
            "probes": self.peers.worker(),
            "ballast": Worker(self._adjust_ballast, self.config.limits.heartbeat_interval_s),
            "group renewal": self.replica.holder.worker(),
            "fitness": self.fitness.worker(),
        }
        self._background.start(workers, self._fail)

    async def _record_tokens(self, changes: list[tokens.TokenChange]) -> None:
        async def send(leader: str) -> None:
            response = await self._router.request_leader(leader, "POST", TOKENS_PATH, msgspec.msgpack.encode(changes))
            if response.status != 204:
                raise Unavailable(
                    "the group's leader failed to store the validated Keystone tokens", cause=response.text
                )

        await self._router.at_leader(lambda: self.roles.write(lambda role: tokens.record(role.store, changes)), send)

    async def _adjust_ballast(self) -> None:
        """Release or recreate the ballast file that reserves disk space.

        The local database does that at each commit, but in a group it seldom commits.
        """
        self.machine.store.adjust_ballast()

    # Stop.

    async def _finish_requests(self, grace: Grace) -> None:
        await self.listeners.stop(grace, None if self.failed.done() else self.machine.ask)

    async def _stop_work(self) -> None:
        self._background.cancel()
        await self.roles.stop()
        await self._background.wait_until_ended()

    async def _close(self) -> None:
        await self.replica.stop()
        self.connections.close()
        await self.peers.close()
        await self.machine.close()
        self.replica.close()

    async def _drain(self) -> None:
        """Prepare a shutdown without failed requests: report unready, transfer leadership, and let running work finish.

        The gateway keeps serving meanwhile, so that the load balancer has time to notice.
        """
        self.status.is_stopping = True
        self._router.close_connections()
        if self.replica.raft.others:
            await asyncio.gather(asyncio.sleep(self._rules.unready_s), self._hand_over())
        with suppress(TimeoutError):
            async with asyncio.timeout(self._rules.drain_max_s):
                await self.machine.blobs.transfers.imports_ended()
                await self._router.wait_until_idle()
        await self._hand_over()  # it may have been elected meanwhile

    async def _hand_over(self) -> None:
        if self.roles.current.leads and self.replica.successor() is not None:
            try:
                await self.roles.transfer_leadership()
            except GatewayError as error:
                logger.warning("stopping without a leadership transfer: %s", error)


class Witness(Service):
    """A running peer that votes but serves no clients; use it with `async with`."""

    def __init__(self, config: WitnessConfig) -> None:
        record = PeerDirectory(config.group.directory).read()
        if not record.is_witness:
            raise ConfigError(f"{record.name} was added as a gateway: start it without --witness")
        super().__init__(config.limits.shutdown_grace_s)
        self._monitoring_listen = config.monitoring_listen
        self._monitoring: web.AppRunner | None = None
        self._store = open_store(config)  # for its lock
        self._connections = Connections(config.limits)
        self.metrics = PeerMetrics()
        self.metrics.registry.register(ConnectionMetrics("zonegw", self._connections))
        self._background = Background(config.limits)
        with closed_on_failure(self._store.close):
            limits = engine_limits(config.limits, config.group)
            self.replica = Replica(config.data_dir, config.group, limits, self._connections)
        self.replica.on_removed(self._end)
        self._problem = Problem("group", logger, self.replica.describe_problems)
        self.metrics.registry.register(CertificateMetrics("zonegw", None, self.replica.holder))

    async def _serve_metrics(self, _request: web.Request) -> web.Response:
        figures = figures_of_witness(self.replica, self._background, self._problem)
        return await metrics_response(self.metrics, GroupFigures, figures)

    async def _listen(self) -> None:
        if self._monitoring_listen:
            routes = [*probe_routes(checks_of_peer(self.replica)), web.get("/metrics", self._serve_metrics)]
            self._monitoring = await serve_monitoring(routes, self._monitoring_listen, self._connections)

    async def _start_work(self) -> None:
        await self.replica.start()
        reader = registry_time.Reader(self.replica.rows).worker()
        self._background.start({"group renewal": self.replica.holder.worker(), "registry time": reader}, self._fail)

    async def _finish_requests(self, grace: Grace) -> None:
        if self._monitoring is not None:
            await grace.stop_listener(self._monitoring)

    async def _stop_work(self) -> None:
        await self._background.stop()

    async def _close(self) -> None:
        await self.replica.stop()
        self._connections.close()
        self.replica.close()
        self._store.close()
