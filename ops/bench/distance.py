"""Three peers with a proxy that delays what they send to each other. Clients are not delayed."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from chaos.cluster.cluster import Cluster
from ops.bench.targets import rounded
from ops.measure.driver import Responses, drive, lasting
from ops.soak import peers
from ops.soak.images import BATCH, BATCHES_AT_ONCE, ZONES, image, load
from raftreg.client.client import Client

CLIENTS = 64
# Batches are repeated for as long as there is no leader.
_ALL_MAX_S = 600.0
# Timing that keeps the leader on a busy machine. It changes no cost.
_PATIENT_PEERS: dict[str, Any] = {
    "raft_min_timeout_s": 1.5, "raft_max_timeout_s": 2.0, "leader_fallback_s": 3.0, "link_silence_s": 3.0,
}  # fmt: skip
# On a busy machine, a client that gives up early only adds TLS handshakes.
_PATIENT_CLIENT: dict[str, Any] = {"connect_s": 20, "attempt_s": 20, "deadline_s": 60}


@dataclass(frozen=True)
class Distance:
    """The figures for one round-trip time between the peers.

    Latencies are the medians of a single, undelayed client.
    """

    round_trip_ms: int
    write_s: float
    leader_read_s: float
    follower_read_s: float
    writes_per_s: float
    reads_per_s: float
    batched_per_s: float

    def describe(self) -> str:
        return (
            f"{self.round_trip_ms} ms between peers: a create takes {rounded(1000 * self.write_s)} ms, "
            f"a linearizable read {rounded(1000 * self.leader_read_s)} ms at the leader "
            f"and {rounded(1000 * self.follower_read_s)} ms at a follower; "
            f"{CLIENTS} clients: {rounded(self.writes_per_s)} creates/s, {rounded(self.reads_per_s)} reads/s; "
            f"in batches: {rounded(self.batched_per_s)} creates/s"
        )


async def measure(round_trips_ms: Sequence[int], seconds: float) -> tuple[list[Distance], float]:
    """Return the figures for each round-trip time, and the bytes that a create adds to the log.

    The proxy delays by whole milliseconds in each direction, so a round trip of 1 ms is the proxy alone. Each
    throughput is measured for `seconds`, each latency for half of that.
    """
    async with (
        peers.running(proxied=True, peer_timing=_PATIENT_PEERS) as cluster,
        Client(cluster.registry_urls, ssl=cluster.client_context(), **_PATIENT_CLIENT) as registry,
    ):
        for zone in ZONES:
            await registry.register_zone(zone, all_projects=True)
        async with asyncio.timeout(_ALL_MAX_S):
            create_bytes = await _create_bytes(cluster, registry)
            return [await _measure_distance(cluster, registry, ms, seconds) for ms in round_trips_ms], create_bytes


async def _create_bytes(cluster: Cluster, registry: Client) -> float:
    async with cluster.client(at=await asyncio.to_thread(cluster.wait_leader)) as at_leader:
        before: int = (await at_leader.status())["db"]["log_bytes"]
        await load(registry, BATCH)
        after: int = (await at_leader.status())["db"]["log_bytes"]
    return (after - before) / BATCH


async def _measure_distance(cluster: Cluster, registry: Client, round_trip_ms: int, seconds: float) -> Distance:
    await asyncio.to_thread(cluster.links.latency, list(cluster.links.addresses()), round_trip_ms // 2)
    leader = await asyncio.to_thread(cluster.wait_leader)

    async def write() -> None:
        await registry.create_image(**image(1))

    async def batch() -> None:
        await load(registry, BATCH)

    async with cluster.client(at=next(peer for peer in cluster.peers if peer != leader)) as at_follower:
        write_s = await _latency_s(write, seconds / 2)
        leader_read_s = await _latency_s(lambda: registry.get_image(1), seconds / 2)
        follower_read_s = await _latency_s(lambda: at_follower.get_image(1), seconds / 2)
    return Distance(
        round_trip_ms, write_s, leader_read_s, follower_read_s,
        reads_per_s=await _throughput(lambda: registry.get_image(1), CLIENTS, seconds),
        writes_per_s=await _throughput(write, CLIENTS, seconds),
        batched_per_s=BATCH * await _throughput(batch, BATCHES_AT_ONCE, seconds),
    )  # fmt: skip


async def _latency_s(request: Callable[[], Awaitable[object]], seconds: float) -> float:
    responses = Responses(counted=())
    await drive([lambda _: responses.record(request())], lasting(seconds))
    return statistics.median(responses.took)


async def _throughput(request: Callable[[], Awaitable[object]], clients: int, seconds: float) -> float:
    await asyncio.gather(*(request() for _ in range(clients)))  # opens the connections
    began = time.monotonic()
    return await drive([lambda _: request()] * clients, lasting(seconds)) / (time.monotonic() - began)
