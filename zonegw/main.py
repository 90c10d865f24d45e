"""The gateway process: starts, reloads and stops the parts of `zonegw.gateway.role`, with their listeners and
background tasks.
"""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from raftreg.credentials.metrics import CertificateMetrics
from raftreg.listeners import gc_tuning
from raftreg.listeners.accepting import raise_open_files_limit
from raftreg.listeners.connections import Connections
from raftreg.service import logs, mistakes, service_manager
from raftreg.service.failed_start import closed_on_failure
from zonegw.background import Background
from zonegw.config.gateway import Config, WitnessConfig
from zonegw.errors import ConfigError
from zonegw.gateway.floor_file import FloorFile
from zonegw.gateway.listeners import READS, Address, Listeners, as_writers
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.gateway.service import UPLOADS_UNTIL, Grace, Service
from zonegw.group import declared
from zonegw.group.directory import PeerDirectory
from zonegw.group.gateway import GroupGateway, Witness
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

Load = Callable[[], Config | WitnessConfig]
"""A function that reads the configuration file again, and raises ConfigError if it is invalid."""

# The umask. Only this process's user may read image data, metadata and tokens.
PRIVATE = 0o077


class Gateway(Role, Service):
    """A gateway that serves its zone alone, without a group. `async with` starts and stops it."""

    def __init__(self, config: Config) -> None:
        Service.__init__(self, config.limits.shutdown_grace_s)
        store = open_store(config)
        with closed_on_failure(store.abandon):
            machine = Machine(config, store)
            Role.__init__(self, config, Uplink(config, holder=machine.holder), machine)
            certificates = CertificateMetrics("zonegw", machine.holder, others=machine.expiries.read)
            machine.metrics.registry.register(certificates)
            self.connections = Connections(config.limits)
            self.images.interruptions.watch(lambda: self.connections.dropped_puts)
            self.listeners = Listeners(config, self.machine, self.connections)

    @property
    def address(self) -> Address:
        """The host and port at which the Images API listens."""
        return self.listeners.address

    async def _listen(self) -> None:
        listeners = self.listeners
        store = self.store
        zone = self.config.zone
        await store.durable()  # commit what startup has recovered
        await listeners.start(
            self.status,
            images=as_writers(store, listeners.images_routes(self), but=READS, zone=zone),
            interzone=as_writers(store, listeners.interzone_routes(self), but=READS, zone=zone),
            operators=as_writers(store, listeners.operator_routes(self)),
        )

    async def _start_work(self) -> None:
        self.start_workers(self.workers(self.status.document), self._fail)

    async def _finish_requests(self, grace: Grace) -> None:
        # Uploads come first, because a stopping listener reads no more request bodies.
        await grace.allow(self._wait_for_uploads(), UPLOADS_UNTIL)
        await self.listeners.stop(grace, self.blobs.ingest.ask)

    async def _wait_for_uploads(self) -> None:
        places = self.machine.blobs.transfers.places
        while places.running and not self.failed.done():  # noqa: ASYNC110 - once in a process
            await asyncio.sleep(0.05)

    async def _stop_work(self) -> None:
        await self.background.stop()

    async def _close(self) -> None:
        self.connections.close()
        await self.uplink.close()
        await self.machine.close()


async def serve(config: Config | WitnessConfig, load: Load | None = None) -> None:
    """Run a gateway or witness until SIGTERM or SIGINT, a fatal error, or its removal from its group. On SIGHUP, it
    reloads its certificates, and a gateway also takes new access rules from `load()`.
    """
    os.umask(PRIVATE)
    raise_open_files_limit()
    stop = asyncio.Event()
    hung_up = asyncio.Event()
    loop = asyncio.get_running_loop()
    for name in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(name, stop.set)
    loop.add_signal_handler(signal.SIGHUP, hung_up.set)
    floor = FloorFile(config.data_dir)
    with floor.in_use():
        if isinstance(config, WitnessConfig) or await declared.prepare(config, stop):
            await _run(config, load, floor, stop, hung_up)


async def _run(
    config: Config | WitnessConfig, load: Load | None, floor: FloorFile, stop: asyncio.Event, hung_up: asyncio.Event
) -> None:
    """Start the service, and run it until `stop` is set or it fails."""
    running = _create_service(config)
    async with running, _saving(floor, config):
        print(logs.formatted(__name__, _announcement(running)), flush=True)
        gc_tuning.freeze_loaded_objects()
        gc_tuning.collect_periodically()
        service_manager.ready(_announcement(running))
        stopping = asyncio.create_task(stop.wait())
        reloading = asyncio.create_task(_reload_when(hung_up, running, load or (lambda: config)))
        waiting: set[asyncio.Future[Any]] = {stopping, running.failed}
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        reloading.cancel()
        service_manager.stopping()
        if running.failed.done():
            running.failed.result()


@asynccontextmanager
async def _saving(floor: FloorFile, config: Config | WitnessConfig) -> AsyncIterator[None]:
    """Keep the floor of the known time up to date during the block. The data directory must be locked."""
    background = Background(config.limits)
    background.start({"time floor": floor.worker()}, lambda error: logger.error("the time is not saved: %r", error))
    try:
        yield
    finally:
        await background.stop()


async def _reload_when(hung_up: asyncio.Event, running: Gateway | GroupGateway | Witness, load: Load) -> None:
    """Reload certificates and access rules whenever SIGHUP sets the event `hung_up`, and log the result.

    Runs until cancelled, even if the files are invalid.
    """
    while await hung_up.wait():
        hung_up.clear()
        try:
            reloaded = await _reload(running, load)
        except Exception as error:
            is_defect = not isinstance(error, ConfigError | OSError)
            logger.error(
                "SIGHUP: reloading failed, so the earlier rules stay in force: %s",
                error,
                exc_info=is_defect,
                extra=logs.STATE_CHANGE,
            )
        else:
            logger.info("SIGHUP: %s were read again; other settings need a restart", reloaded, extra=logs.STATE_CHANGE)


async def _reload(running: Gateway | GroupGateway | Witness, load: Load) -> str:
    """Reload the certificates and, for a gateway, the policy and property protections. Return a description of what was
    reloaded, for the log.

    Static tokens need no reload, because each request notices a change of their file.
    """
    if not isinstance(running, Gateway):
        running.replica.holder.reload()
    if isinstance(running, Witness):
        return "the certificates"
    if running.machine.holder is not None:
        running.machine.holder.reload()
    with mistakes.logged():
        fresh = await asyncio.to_thread(load)
    assert isinstance(fresh, Config)
    if running.listeners.tls is not None and fresh.tls_cert is not None:
        running.listeners.tls.load(fresh.tls_cert, fresh.tls_key)
    running.config.policy.reload(fresh.policy)
    running.config.protections.reload(fresh.protections)
    return "policy, property protections and certificates"


def process_name(config: Config | WitnessConfig) -> str:
    """Return the name that identifies this process in log lines. In a group it is the peer's name, because all gateways
    there share `config.gateway`.
    """
    if isinstance(config, Config) and config.group is None:
        return config.gateway
    assert config.group is not None
    is_declared = isinstance(config, Config) and config.group.name
    return config.group.name if is_declared else PeerDirectory(config.group.directory).read().name


def _create_service(config: Config | WitnessConfig) -> Gateway | GroupGateway | Witness:
    if isinstance(config, WitnessConfig):
        return Witness(config)
    return Gateway(config) if config.group is None else GroupGateway(config, config.group)


def _announcement(running: Gateway | GroupGateway | Witness) -> str:
    if isinstance(running, Witness):
        return f"zonegw {running.replica.name} is a witness of zone {running.replica.record.zone}"
    name = running.config.gateway if isinstance(running, Gateway) else running.replica.name
    host, port = running.address
    return f"zonegw {name} of zone {running.config.zone} listens on {running.config.scheme}://{host}:{port}"
