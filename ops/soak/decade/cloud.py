"""The decade's cloud: a real registry and real gateways, with TLS, LMDB and deduplicating stores, in this process."""

import asyncio
import contextlib
import dataclasses
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

from chaos.cluster.cluster import Zone, add_zone
from chaos.cluster.ports import HOST, Reservation
from chaos.workloads.images_api import ImagesApi
from ops.soak.decade import jobs, scale
from ops.soak.decade.keystone import ADMIN_PROJECT, Keystone
from raftreg import config as registry_config
from raftreg import main as registry_main
from raftreg.client.client import Client
from raftreg.client.configured import CLIENTS, OPERATOR
from raftreg.config import TlsFiles
from raftreg.credentials.certificates import api_client_context
from raftreg.offline import init
from raftreg.peer.peer import Peer
from raftreg.service.settings import to_toml
from zonegw.config import gateway as gateway_config
from zonegw.main import Gateway

REGISTRY = "registry"
HOME = "fra"
"""The zone of the servers. It loads projects on demand."""
REMOTE = "ams"
"""The zone that holds the copies of the backups."""
WAIT_MAX_S = 60.0
_POLL_S = 0.02


class NotReached(Exception):
    """The cloud has not reached a state in time. The message says what is missing."""


async def wait_until_none(find_fault: Callable[[], Awaitable[str | None]]) -> None:
    """Poll `find_fault` until it returns None. Raises NotReached with its last result after WAIT_MAX_S."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + WAIT_MAX_S
    while (fault := await find_fault()) is not None:
        if loop.time() > deadline:
            raise NotReached(f"after {WAIT_MAX_S:g} s, {fault}")
        await asyncio.sleep(_POLL_S)


class Cloud:
    """A registry of one voter, a mock of Keystone, and the running gateways by zone.

    `authority` is the directory that `raftreg init` made.
    """

    def __init__(self, directory: Path, peer: Peer, keystone: Keystone, keystone_settings: dict[str, Any]) -> None:
        self.directory = directory
        self.authority = directory / "cluster"
        self.peer = peer
        self.keystone = keystone
        self.gateways: dict[str, Gateway] = {}
        self._keystone_settings = keystone_settings
        self._running: dict[str, contextlib.AsyncExitStack] = {}

    def registry(self, name: str = OPERATOR) -> Client:
        """Return a client of the registry, with the certificate of the operator or of a program."""
        tls = self.authority / CLIENTS / name / "tls"
        files = TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem")
        return Client(list(self.peer.config.api_peers.values()), ssl=api_client_context(files))

    def images(self, zone: str, project: str = ADMIN_PROJECT) -> ImagesApi:
        """Return a client of a zone's Images API, with a new token of the project."""
        host, port = self.gateways[zone].address
        return ImagesApi(Zone(f"http://{host}:{port}", self.keystone.issue_token(project)), WAIT_MAX_S)

    async def start_gateway(self, zone: str, name: str) -> None:
        """Issue a certificate for a new gateway of the zone, and start it with an empty disk."""
        async with self.registry() as registry:
            await add_zone(registry, zone)
        (issued,) = init.add_certificates(self.authority, {name: zone}, [])
        directory = self.directory / zone
        shutil.copytree(issued, directory / "tls")
        stack = self._running[zone] = contextlib.AsyncExitStack()
        interzone = Reservation()
        stack.callback(interzone.release)
        path = directory / "zonegw.toml"
        path.write_text(to_toml(self._settings(zone, name, interzone.address)))
        with jobs.belonging_to(zone):
            self.gateways[zone] = await stack.enter_async_context(Gateway(gateway_config.load(path)))

    def _settings(self, zone: str, name: str, interzone: str) -> dict[str, Any]:
        return {
            "zone": zone,
            "gateway": name,
            "data_dir": "data",
            "images": {"listen": f"{HOST}:0"},
            "interzone": {"listen": interzone, "advertise": f"https://{interzone}"},
            "registry": {"endpoints": list(self.peer.config.api_peers.values()), "learn_tenants": zone == HOME},
            "tls": {"ca": "tls/ca.pem", "cert": "tls/cert.pem", "key": "tls/key.pem"},
            "auth": {"methods": ["keystone"], "keystone": self._keystone_settings},
            "limits": scale.GATEWAY_LIMITS,
            "stores": [
                {"name": "images", "type": "filesystem", "directory": "images", "default": True},
                {"name": "backups", "type": "filesystem", "directory": "backups", "backups": True, "deduplicate": True},
            ],
        }

    async def remove_gateway(self, zone: str) -> None:
        """Stop the zone's gateway, and delete its disk."""
        await self.stop_gateway(zone)
        shutil.rmtree(self.directory / zone)

    async def stop_gateway(self, zone: str) -> None:
        del self.gateways[zone]
        await self._running.pop(zone).aclose()

    async def wait_until_synchronized(self) -> None:
        """Wait until every gateway is online, and the registry has all its writes. Raises NotReached."""

        async def find_lagging() -> str | None:
            for zone, gateway in self.gateways.items():
                if gateway.failed.done():
                    gateway.failed.result()
                if gateway.status.state != "online" or gateway.db.queue.depth(gateway.store.read()):
                    return f"{zone} is {gateway.status.state} or has pending writes: {self.errors()}"
            return None

        await wait_until_none(find_lagging)

    def errors(self) -> list[str]:
        """Return the errors in the status of each gateway."""
        documents = {zone: gateway.status.document() for zone, gateway in self.gateways.items()}
        return [f"{zone}: {text}" for zone, document in documents.items() for text in document["errors"].values()]

    async def find_error(self) -> str | None:
        """Return the errors in the status of the registry and of each gateway, or None if there are none."""
        async with self.registry() as registry:
            status = await registry.status()
        return "; ".join([*(f"{REGISTRY}: {text}" for text in status["errors"]), *self.errors()]) or None


@contextlib.asynccontextmanager
async def running(directory: Path) -> AsyncIterator[Cloud]:
    """Run a new cloud with the zones HOME and REMOTE during the block."""
    async with contextlib.AsyncExitStack() as stack:
        raft = Reservation()
        api = Reservation()
        stack.callback(raft.release)
        stack.callback(api.release)
        plan = init.Plan([init.PlannedPeer(REGISTRY, raft.address, api.address)])
        init.initialise(directory / "cluster", plan, offline=True)
        config = registry_config.load(directory / "cluster" / REGISTRY)
        config = dataclasses.replace(config, limits=dataclasses.replace(config.limits, **scale.REGISTRY_LIMITS))
        # A backup's process would not share the simulated clock.
        config = dataclasses.replace(config, backup=registry_config.BackupSchedule(every_s=0))
        with jobs.belonging_to(REGISTRY):
            peer, _ = await stack.enter_async_context(registry_main.running(config))
        keystone = Keystone()
        stack.push_async_callback(keystone.stop)
        cloud = Cloud(directory, peer, keystone, await keystone.start(directory))
        try:
            for zone in (HOME, REMOTE):
                await cloud.start_gateway(zone, f"{zone}-1")
            await cloud.wait_until_synchronized()
            yield cloud
        finally:
            for zone in list(cloud.gateways):
                await cloud.stop_gateway(zone)
