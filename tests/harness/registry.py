"""A real registry for tests: peers with TLS, LMDB and Raft on loopback, in this process and its event loop.

async with registry(tmp_path, "abc") as cluster:
    async with cluster.client() as client: ...
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import dataclasses
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp

from chaos.cluster.ports import Reservation
from raftreg import config, main
from raftreg.client.client import Client
from raftreg.config import Limits, PeerConfig, Timing, TlsFiles
from raftreg.credentials.certificates import api_client_context
from raftreg.model import access
from raftreg.offline import init as cluster_init
from raftreg.offline.init import Plan, PlannedPeer
from raftreg.peer.peer import Peer
from raftreg.protocol import wire
from raftreg.state import queries
from raftreg.state.encoding.tables import FEATURE_LEVEL

READY_S = 60.0
# Ports that are reserved at a time. A test needs a dozen.
RESERVED_MAX = 200
_RESERVED: deque[Reservation] = deque()
GATEWAYS = {"ams-1": "ams", "ams-2": "ams", "fra-1": "fra"}
# The peers share a process with the test. When a busy machine or a garbage collection stops it for a second, no link
# may break and no leader change. Tests of failure detection use real processes or the simulator.
STEADY = Timing(raft_min_timeout_s=5.0, raft_max_timeout_s=6.0, leader_fallback_s=5.0, link_silence_s=10.0)
STEADY_CONNECT_S = 5.0

LONG_LEASES = Limits(zone_lease_s=600)


def free_ports(count: int) -> list[int]:
    """Return unused loopback ports. They stay reserved, so that a test can stop and start servers there."""
    reservations = [Reservation() for _ in range(count)]
    for reservation in reservations:
        if len(_RESERVED) == RESERVED_MAX:
            _RESERVED.popleft().release()
        _RESERVED.append(reservation)
    return [reservation.port for reservation in reservations]


@atexit.register
def _release_ports():
    while _RESERVED:
        _RESERVED.pop().release()


async def until(condition: Callable[[], Awaitable[bool]], timeout_s: float = READY_S) -> None:
    """Poll until `condition` returns true. Raises TimeoutError."""
    async with asyncio.timeout(timeout_s):
        while not await condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.02)


class Registry:
    """The peers of one cluster; each can be stopped and started again."""

    def __init__(self, directory: Path, names: str, limits: Limits, api_tls: bool, level: int) -> None:
        self.directory = directory
        ports = iter(free_ports(2 * len(names)))
        peers = [PlannedPeer(name, f"127.0.0.1:{next(ports)}", f"127.0.0.1:{next(ports)}") for name in names]
        self.cluster_id = cluster_init.initialise(directory, Plan(peers, GATEWAYS, level=level), offline=True)
        cluster_init.add_certificates(directory, {}, ["app"], access=access.FULL)
        self.configs = {name: self._settings(name, limits, api_tls) for name in names}
        self._stacks: dict[str, contextlib.AsyncExitStack] = {}
        self.peers: dict[str, Peer] = {}
        self.added_zones: set[str] = set()

    def _settings(self, name: str, limits: Limits, api_tls: bool) -> PeerConfig:
        loaded = config.load(self.directory / name)
        urls = loaded.api_peers if api_tls else {n: u.replace("https:", "http:") for n, u in loaded.api_peers.items()}
        timing = STEADY if len(urls) > 1 else loaded.timing
        limits = dataclasses.replace(limits, forward_connect_s=STEADY_CONNECT_S)
        backup = config.BackupSchedule(every_s=0)  # each backup starts a process
        return dataclasses.replace(loaded, limits=limits, timing=timing, backup=backup, api_tls=api_tls, api_peers=urls)

    def url(self, name: str) -> str:
        return self.configs[name].api_peers[name]

    @property
    def urls(self) -> list[str]:
        return [self.url(name) for name in self.configs]

    async def start(self, name: str) -> None:
        stack = contextlib.AsyncExitStack()
        self.peers[name], _ = await stack.enter_async_context(main.running(self.configs[name]))
        self._stacks[name] = stack

    async def stop(self, name: str) -> None:
        del self.peers[name]
        await self._stacks.pop(name).aclose()

    async def stop_all(self) -> None:
        for name in list(self._stacks):
            await self.stop(name)

    async def is_linked(self) -> bool:
        """Return whether each running peer is connected to all other peers."""
        return all(peer.raft.is_connected(other) for peer in self.peers.values() for other in peer.raft.others)

    async def leader(self) -> str:
        """Wait for a leader that has applied an entry of its term. Returns its name."""
        async with asyncio.timeout(READY_S):
            while True:
                for name, peer in self.peers.items():
                    if peer.raft.is_leader and peer.reads.freshness()["staleness_s"] is not None:
                        return name
                self._hasten_election()
                await asyncio.sleep(0.01)

    def _hasten_election(self) -> None:
        """In a new cluster, let one peer stand without waiting for its long timeout."""
        rafts = [peer.raft for peer in self.peers.values()]
        if len(rafts) > 1 and not any(raft.term for raft in rafts):
            rafts[0].core.set_election_deadline(0)

    async def add_zones(self, *zones: str) -> None:
        """Give all projects to each of the zones that is not registered. Does nothing while no peer runs."""
        self.added_zones.update(zones)
        for zone in zones:
            if self.peers and not any(queries.get_zone(peer.reads.view(), zone) for peer in self.peers.values()):
                tls = api_client_context(self.tls("operator")) if self.urls[0].startswith("https") else None
                async with Client(self.urls, ssl=tls, deadline_s=READY_S) as operator:
                    await operator.register_zone(zone, all_projects=True)

    def tls(self, who: str) -> TlsFiles:
        """Return the certificate files of a peer, gateway or client by name."""
        for directory in (self.directory, self.directory / "gateways", self.directory / "clients"):
            tls = directory / who / "tls"
            if tls.is_dir():
                return TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem")
        raise KeyError(who)

    def client(self, who: str = "operator", *, at: str | None = None, **options: Any) -> Client:
        """Return a client with the certificate of `who`, for all peers or only for the peer `at`."""
        urls = self.urls if at is None else [self.url(at)]
        return Client(urls, ssl=api_client_context(self.tls(who)), **options)

    @contextlib.asynccontextmanager
    async def http(self, who: str = "operator", *, at: str = "a") -> AsyncIterator[Http]:
        """Yield a plain HTTP client of one peer, for requests that the client library does not send."""
        tls = api_client_context(self.tls(who)) if self.configs[at].api_tls else False
        connector = aiohttp.TCPConnector(ssl=tls, limit=0)
        async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(READY_S)) as session:
            yield Http(session, self.url(at))


@dataclasses.dataclass
class Answer:
    """An HTTP response with its decoded body."""

    status: int
    headers: Any
    body: Any

    @property
    def error(self) -> dict[str, Any]:
        error: dict[str, Any] = self.body["error"]
        return error


class Http:
    """Sends requests to one peer, and decodes the bodies of the responses."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self.session = session
        self.url = url

    async def __call__(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        data: bytes | None = None,
        headers: dict[str, str] | None = None,
        redirected: bool = True,
    ) -> Answer:
        """Send a request, with `body` as JSON or with `data` unchanged.

        A path without a leading slash is relative to the API's prefix. With `redirected`, a follower's redirect to the
        leader is followed.
        """
        target = self.url + (path if path.startswith("/") else f"{wire.PREFIX}/{path}")
        payload = wire.to_json(body) if body is not None else data
        default_headers = {"Content-Type": wire.JSON} if payload is not None else {}
        async with self.session.request(
            method, target, data=payload, headers={**default_headers, **(headers or {})}, allow_redirects=redirected
        ) as response:
            content = await response.read()
            content_type = response.headers.get("Content-Type", "")
            return Answer(
                response.status,
                response.headers,
                wire.decode(content, content_type) if "text" not in content_type else content.decode(),
            )


@contextlib.asynccontextmanager
async def registry(
    directory: Path,
    names: str = "a",
    *,
    limits: Limits = Limits(),  # noqa: B008 - frozen
    api_tls: bool = True,
    level: int = FEATURE_LEVEL,
) -> AsyncIterator[Registry]:
    """Run a cluster, and yield it once it has a leader and all links. It begins at the feature level `level`.

    Each character of `names` is a peer.
    """
    cluster = Registry(directory / "cluster", names, limits, api_tls, level)
    try:
        for name in names:
            await cluster.start(name)
        await cluster.leader()
        await until(cluster.is_linked)
        yield cluster
    finally:
        await cluster.stop_all()
