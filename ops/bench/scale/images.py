"""One registry is filled in steps. At each size it is scrubbed, and copied to a new gateway.

Requests, backups and empty peers take too little time at these sizes: `make soak ARGS="scale rejoin"` measures them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import until, wait_until
from ops.bench.scale.model import Size
from ops.bench.scale.processor import PATIENT, Meter, used_s
from ops.soak import peers
from ops.soak.images import ZONES, client, image, load
from raftreg.client.client import Client

# Single creates push the batches out of so short a log. It then adds nothing to the size of the database.
_LOG_KEEP_ENTRIES = 32
_SINGLE_CREATES = 3 * _LOG_KEEP_ENTRIES
_STEP_MAX_S, _LOOK_S = 1800.0, 0.25


async def measure(counts: Sequence[int]) -> list[Size]:
    """The costs at these ascending numbers of images."""
    gateways = {f"gw{count}": f"zone-of-{count}" for count in counts}
    limits = {"log_keep_entries": _LOG_KEEP_ENTRIES}
    sizes, held = [], 0
    async with (
        peers.running(gateways=gateways, gateways_run=False, peer_limits=limits, peer_timing=PATIENT) as cluster,
        client(cluster) as registry,
    ):
        for zone in ZONES:
            await registry.register_zone(zone)
        for count, gateway in zip(counts, gateways, strict=True):
            await load(registry, count - _SINGLE_CREATES - held)
            # The changes that are kept have a bound of their own, which the number of images does not move.
            await registry.compact(age_s=0)
            leader = await asyncio.to_thread(cluster.wait_leader)
            async with cluster.client(at=leader) as at_leader:
                for number in range(_SINGLE_CREATES):
                    await at_leader.create_image(**image(number))
                database_bytes = (await at_leader.status())["db"]["used_bytes"]
                rows, scrub_s = await _scrub(cluster, leader, at_leader)
            catalogue_bytes, peers_s, gateway_s = await asyncio.to_thread(_bootstrap, cluster, gateway)
            sizes.append(Size(count, rows, database_bytes, catalogue_bytes, scrub_s, peers_s, gateway_s))
            held = count
    return sizes


async def _scrub(cluster: Cluster, peer: str, at_peer: Client) -> tuple[int, float]:
    """The rows of a peer, and its processor time to check all of them against its digest."""
    meter = Meter(cluster)
    number = (await at_peer.request("POST", "scrub", safe=True))["pass"]

    async def is_done() -> bool:
        return bool((await at_peer.request("GET", "digest"))["scrub"]["finished"] >= number)

    await until(is_done, _STEP_MAX_S, _LOOK_S)
    seconds = meter.seconds()[peer]
    return (await at_peer.request("GET", "digest"))["scrub"]["rows_total"], seconds


def _bootstrap(cluster: Cluster, gateway: str) -> tuple[int, float, float]:
    """Run a new gateway until it is online: the bytes of its database, the peers' processor time and its own."""
    meter, process = Meter(cluster), cluster.processes[gateway]
    cluster.start_process(gateway)
    status: dict[str, Any] = {}

    def is_online() -> bool:
        used_s(process)  # raises if it has ended
        status.update(cluster.gateway_status(gateway) or {})
        return status.get("state") == "online"

    if not wait_until(is_online, _STEP_MAX_S, _LOOK_S):
        raise TimeoutError(f"{gateway} is not online after {_STEP_MAX_S:.0f} s")
    # One peer has sent the images. What the least busy one has used, all have used anyway.
    used = meter.seconds().values()
    measured = status["store_used_bytes"], max(used) - min(used), used_s(process)
    cluster.stop_process(gateway)
    return measured
