"""What gateways cost the leader.

A simulated gateway is a real gateway's uplink with its own certificate: it sends heartbeats, follows the changefeed and
reads the revocations, but has no database. Each kind of work is first measured alone, which gives its unit cost, and
then all of them together. One client makes the changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import statistics
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any

from chaos.cluster import readout
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import until
from ops.bench.scale.model import GATEWAY, RATE, Crowd, GatewayCosts
from ops.bench.scale.processor import PATIENT, Meter
from ops.measure.driver import Pace, drive, pace
from ops.soak import peers
from ops.soak.images import ZONES, client, image
from raftreg.client.client import Client
from raftreg.protocol import wire
from zonegw.config import gateway as config
from zonegw.records import Position
from zonegw.sync.uplink import Uplink

_READY_MAX_S = 120.0
# One process runs all gateways. If it is slow, they must not give up and add TLS handshakes to its work.
_PATIENT_LIMITS = replace(
    GATEWAY, uplink_connect_s=20, uplink_attempt_s=20, uplink_deadline_s=60, heartbeat_deadline_s=60
)
_CONNECTING_MAX, _REGISTERING_MAX = 20, 8
_ZONE_LISTS = 30
_STATUS = {
    "state": "online", "staleness_s": 0.25, "queue_depth": 0, "parked": 0, "runway_s": 86_400, "ids_on_hand": 2000,
    "errors": [],
}  # fmt: skip


class Simulated:
    """One gateway, which follows the changefeed from `start`. Like real ones, it is not in step with others."""

    def __init__(self, settings: config.Config, start: Position) -> None:
        settings.data_dir.mkdir(parents=True, exist_ok=True)
        self.uplink, self._start = Uplink(replace(settings, limits=_PATIENT_LIMITS)), start
        self.heartbeats = 0
        self.lags_s: list[float] = []
        self.is_ready = False
        self.uplink.on_position(self._count)

    def _count(self, _position: Position, _age_s: float) -> None:
        self.heartbeats += 1

    async def beat(self) -> None:
        await asyncio.sleep(random.random() * GATEWAY.heartbeat_interval_s)
        await self.uplink.probe(lambda: _STATUS)

    async def follow(self) -> None:
        async for message in self.uplink.changes(self._start):
            self.is_ready = True
            if message["type"] == "change" and message["kind"] == "image":
                self.lags_s.append(time.time() - message["time"] / 1e6)

    async def refresh(self) -> None:
        await asyncio.sleep(random.random() * GATEWAY.zones_refresh_s)
        while True:
            await self.uplink.revocations()
            await asyncio.sleep(GATEWAY.zones_refresh_s)


Work = Callable[[Simulated], Coroutine[Any, Any, None]]


async def measure(counts: Sequence[int], seconds: float) -> tuple[GatewayCosts, list[Crowd]]:
    """Unit costs with the last of these ascending numbers of gateways, and the whole load of each number.

    Each measurement takes `seconds`.
    """
    zones = {f"gw{number}": f"site{number}" for number in range(counts[-1])}
    async with (
        peers.running(gateways=zones, gateways_run=False, peer_timing=PATIENT) as cluster,
        client(cluster) as registry,
    ):
        for zone in ZONES:
            await registry.register_zone(zone)
        run = _Run(cluster, registry, await asyncio.to_thread(cluster.wait_leader), seconds)
        idle, writing = await run.quiet(), await run.writing()
        crowds = []
        for count in counts:
            async with run.gateways(count, Simulated.beat, Simulated.follow, Simulated.refresh) as gateways:
                used = await run.writing(gateways)
                connections = await asyncio.to_thread(run.connections)
            lag_s = statistics.median(lag for gateway in gateways for lag in gateway.lags_s)
            crowds.append(Crowd(count, used.pop(run.leader), max(used.values()), lag_s))
        async with run.gateways(counts[-1], Simulated.follow) as gateways:
            feed_cores = sum((await run.writing(gateways)).values()) - sum(writing.values())
        async with run.gateways(counts[-1], Simulated.beat) as gateways:
            before = sum(gateway.heartbeats for gateway in gateways)
            heartbeat_cores = (await run.quiet())[run.leader] - idle[run.leader]
            heartbeats = sum(gateway.heartbeats for gateway in gateways) - before
        costs = GatewayCosts(
            idle_cores=idle[run.leader],
            write_s=max(0.0, writing[run.leader] - idle[run.leader]) / RATE,
            heartbeat_s=max(0.0, heartbeat_cores) * seconds / max(1, heartbeats),
            feed_write_s=max(0.0, feed_cores) / (counts[-1] * RATE),
            listed_zone_s=await run.listed_zone_s(4 * len(zones)),
            connections_per_gateway=connections / counts[-1],
        )
        if await asyncio.to_thread(cluster.wait_leader) != run.leader:
            raise RuntimeError("the leader has changed during the measurement; repeat it on a machine with less load")
    return costs, crowds


class _Run:
    """The measurements on one cluster."""

    def __init__(self, cluster: Cluster, registry: Client, leader: str, seconds: float) -> None:
        self._cluster, self._registry, self.leader, self._seconds = cluster, registry, leader, seconds

    @contextlib.asynccontextmanager
    async def gateways(self, count: int, *work: Work) -> AsyncIterator[list[Simulated]]:
        """So many gateways do this work. The block begins when all are connected."""
        files = [self._cluster.wiring.gateway_dir(name) / "zonegw.toml" for name in self._cluster.gateways[:count]]
        start = wire.parse_cursor((await self._registry.request("GET", "bootstrap", params={"limit": 1}))["start"])
        gateways: list[Simulated] = []
        tasks = []

        async def are_connected() -> bool:
            beating = Simulated.beat not in work or all(gateway.heartbeats for gateway in gateways)
            return beating and (Simulated.follow not in work or all(gateway.is_ready for gateway in gateways))

        try:
            async with asyncio.TaskGroup() as group:
                for place, file in enumerate(files, 1):
                    gateways.append(Simulated(config.load(file), (start.epoch, start.revision)))
                    tasks += [group.create_task(do(gateways[-1])) for do in work]
                    if place % _CONNECTING_MAX == 0 or place == count:
                        await until(are_connected, _READY_MAX_S)
                yield gateways
                for task in tasks:
                    task.cancel()
        finally:
            await asyncio.gather(*(gateway.uplink.close() for gateway in gateways))

    async def quiet(self) -> dict[str, float]:
        """Each peer's share of a core without changes."""
        meter = Meter(self._cluster)
        await asyncio.sleep(self._seconds)
        return meter.cores()

    async def writing(self, following: Sequence[Simulated] = ()) -> dict[str, float]:
        """Each peer's share of a core at `RATE`. Raises TimeoutError unless each gateway gets each change once."""

        async def create(number: int) -> None:
            await self._registry.create_image(**image(number))

        meter = Meter(self._cluster)
        created, _ = await asyncio.gather(
            pace(Pace(RATE, time.monotonic() + self._seconds), create), asyncio.sleep(self._seconds)
        )
        cores = meter.cores()

        async def have_all() -> bool:
            return all(len(gateway.lags_s) == created for gateway in following)

        await until(have_all, _READY_MAX_S)
        return cores

    async def listed_zone_s(self, more: int) -> float:
        """The leader's processor time for one zone when a client reads all, after so many more were registered."""
        await drive([self._registry.register_zone] * _REGISTERING_MAX, (f"far{number}" for number in range(more)))
        meter = Meter(self._cluster)
        listed = sum([len(await self._registry.zones()) for _ in range(_ZONE_LISTS)])
        return meter.seconds()[self.leader] / listed

    def connections(self) -> float:
        """The leader's open connections."""
        address = self._cluster.wiring.listen(f"api-{self.leader}")
        metrics = readout.get(address, "/metrics", self._cluster.client_context()) or b""
        found = re.search(rb"^raftreg_connections_open (\S+)", metrics, re.MULTILINE)
        if found is None:
            raise RuntimeError(f"{self.leader} has not reported its connections in time")
        return float(found[1])
