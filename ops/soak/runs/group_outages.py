"""`group-outages`: a zone of three gateways behind its balancer, under 200 requests per second of clients that never
retry. All three are restarted one after the other, then the leader is killed N times (10).

The restarts are made twice, and no request may fail during them. With a quarter of writes the rate must be held. With
half of them (`heavy_*`) it saturates two cores, so it is only reported; the kills are made under that load.

Target after a kill: a write that is sent after it succeeds within a second.
The registry has one peer, since it shares the cores with the zone.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator

from chaos.cluster.cluster import Cluster
from chaos.cluster.groups.group import Group
from chaos.workloads.images_api import ImagesApi
from ops.measure.driver import Pace, meanwhile, pace
from ops.measure.latencies import quantiles_ms, spread_ms
from ops.soak import peers
from ops.soak.load.image_lives import HALF_WRITES, QUARTER_WRITES, ImageLives, Life
from ops.soak.outcome import Outcome

KILLS = 10
REQUESTS_PER_S = 200
PAUSE_MAX_S = 1.0
ZONE = "fra"


async def run(count: int = KILLS) -> Outcome:
    outcome = Outcome("group-outages")
    async with (
        peers.running(peers=("a",), gateways={f"{ZONE}-1": ZONE}, groups={ZONE: 3}) as cluster,
        ImagesApi(cluster.zones[ZONE]) as api,
    ):
        group = cluster.groups[ZONE]
        outcome.figures["balancer"] = group.balancer.kind
        async with _loaded(api, QUARTER_WRITES) as load:
            per_s = await _restart_gateways(cluster, group, load, outcome, "restart")
            outcome.within(per_s >= 0.95 * REQUESTS_PER_S, f"only {per_s:.0f} requests per second were sent")
        async with _loaded(api, HALF_WRITES) as load:
            await _restart_gateways(cluster, group, load, outcome, "heavy")
            await _kill_leaders(cluster, group, load, outcome, count)
    return outcome


@contextlib.asynccontextmanager
async def _loaded(api: ImagesApi, life: Life) -> AsyncIterator[ImageLives]:
    load = ImageLives(api, REQUESTS_PER_S, life)
    async with meanwhile(pace(Pace(REQUESTS_PER_S, chance=random.Random(1)), load.send)):
        yield load


async def _restart_gateways(cluster: Cluster, group: Group, load: ImageLives, outcome: Outcome, name: str) -> float:
    """Restart each gateway, and return the requests per second meanwhile.

    The leader is restarted first, and then each successor that has not been restarted: the worst order.
    """
    began = time.monotonic()
    left = list(group.peers)
    await load.progress()
    while left:
        leader = await asyncio.to_thread(group.wait_leader)
        peer = left.pop(left.index(leader) if leader in left else 0)
        await asyncio.to_thread(cluster.stop_process, peer)
        await asyncio.to_thread(cluster.start_process, peer)
        await asyncio.to_thread(group.wait_healthy)
        await load.progress()
    requests = load.requests
    per_s = requests / (time.monotonic() - began)
    figures = {
        "requests": requests, "requests_per_s": round(per_s), "failed": load.errors, **quantiles_ms(load.took),
        "slowest_ms": round(max(load.took) * 1000),
    }  # fmt: skip
    outcome.figures |= {f"{name}_{key}": value for key, value in figures.items()}
    outcome.require(not load.failures, f"requests failed during the restarts: {load.failures[:3]}")
    return per_s


async def _kill_leaders(cluster: Cluster, group: Group, load: ImageLives, outcome: Outcome, count: int) -> None:
    pauses = []
    failed_before = load.errors
    for _ in range(count):
        leader = await asyncio.to_thread(group.wait_leader)
        killed_at = time.monotonic()
        await asyncio.to_thread(cluster.kill, leader)
        dead_at = time.monotonic()
        await load.progress()
        await load.progress()
        pauses.append(min(answered for sent, answered in load.writes if sent > dead_at) - killed_at)
        await asyncio.to_thread(cluster.start_process, leader)
        await asyncio.to_thread(group.wait_healthy)
        await load.progress()
    outcome.figures |= {**spread_ms("pause", pauses), "failed_in_kills": load.errors - failed_before}
    outcome.figures["pauses"] = [round(pause, 3) for pause in pauses]
    outcome.within(max(pauses) <= PAUSE_MAX_S, f"writes paused for more than {PAUSE_MAX_S} s after a kill")
