"""A turn of the drain: images are created in a zone while the registry is stopped, and then the registry starts."""

from __future__ import annotations

import asyncio
import time

from chaos.cluster.cluster import Cluster
from chaos.cluster.readout import registry_images
from chaos.workloads.images_api import ImagesApi
from ops.bench import load
from ops.bench.images_api import DRAINED_MAX_S, POLL_S, ZONE
from ops.bench.load import System, Turn
from ops.measure.connections import Http
from ops.soak import peers

_WRITERS = 16


async def measure_turn(cluster: Cluster, gateway: System[Http], writes: int) -> Turn:
    """Queue `writes` creates without a registry, start the registry, and measure the drain.

    The time counts from the last poll that finds the queue untouched to the first that finds it empty.
    """
    await asyncio.to_thread(cluster.kill, *cluster.peers)
    async with gateway.clients(load.POST, _WRITERS) as clients:
        responses = await load.send_all(clients, range(writes), DRAINED_MAX_S)

    def clocks() -> tuple[float, float, float]:
        return time.monotonic(), load.cpu_s(gateway.processes), time.process_time()

    async with ImagesApi(cluster.zones[ZONE]) as api, asyncio.timeout(DRAINED_MAX_S):
        pending = int((await peers.status_of(api))["queue_depth"])
        await asyncio.to_thread(cluster.start_processes, cluster.peers)
        began = clocks()
        while depth := (await peers.status_of(api))["queue_depth"]:
            if depth == pending:
                began = clocks()
            await asyncio.sleep(POLL_S)
        took_s, servers_s, own_s = (end - start for start, end in zip(began, clocks(), strict=True))
    return Turn(
        per_s=pending / took_s, p50_ms=0, p99_ms=0, cpu_us=1e6 * servers_s / max(1, pending),
        memory_mib=load.memory_bytes(gateway.processes) / 2**20, load_cores=own_s / took_s,
        errors=responses.errors, first_error=[*responses.failures, ""][0],
    )  # fmt: skip


async def count_arrived(cluster: Cluster) -> int:
    """Return how many images have reached the registry in all turns."""
    async with cluster.client() as client:
        return len(await registry_images(client)) - load.STORED
