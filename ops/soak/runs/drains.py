"""Many zones drain their buffered backups at the same moment, and the registry keeps its leader.

Each zone is a gateway process on a fast packet-level link. All share this machine's cores with the three voters.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence

from chaos import backlog
from chaos.checkout import RUN_DIR
from chaos.cluster.cluster import Cluster
from chaos.cluster.readout import registry_images
from chaos.cluster.wan import namespaces
from chaos.cluster.wan.profiles import FAST
from chaos.cluster.wan.zone import RemoteZone
from chaos.workloads import nova_backups
from chaos.workloads.images_api import ImagesApi
from ops.soak import peers
from ops.soak.outcome import Outcome

_LOGS = RUN_DIR / "soak" / "drains"
# A backup is three writes: create, update and upload.
_BACKUPS = 334
_BACKUPS_AT_ONCE = 10
_WAIT_MAX_S = 600.0
_POLL_S = 1.0


async def run(count: int = 20) -> Outcome:
    """Buffer 1,000 writes in each of `count` partitioned zones, and heal all links together."""
    if reason := namespaces.missing_prerequisite():
        return Outcome("drains", skipped=reason)
    names = [f"zone{number + 1}" for number in range(count)]
    with namespaces.private_network():
        async with peers.running(
            gateways={f"{name}-1": name for name in names},
            wan=dict.fromkeys(names, FAST),
            gateways_run=False,
            keep_logs_in=_LOGS,
        ) as cluster:
            await asyncio.to_thread(cluster.start_gateways, _WAIT_MAX_S)
            return await _measure(cluster, [RemoteZone(cluster, name) for name in names])


async def _measure(cluster: Cluster, zones: Sequence[RemoteZone]) -> Outcome:
    backups = {zone.name: nova_backups.generate(_BACKUPS, random.Random(zone.name)) for zone in zones}
    await asyncio.gather(*(backlog.buffer(zone, backups[zone.name], at_once=_BACKUPS_AT_ONCE) for zone in zones))
    writes = sum([await _queue_depth(zone) for zone in zones])
    term_before = await asyncio.to_thread(_term, cluster)

    healed_at = time.monotonic()
    for zone in zones:
        zone.link.heal()
    async with asyncio.timeout(_WAIT_MAX_S):
        for zone in zones:
            while await _queue_depth(zone):  # noqa: ASYNC110 - the queue is in another process
                await asyncio.sleep(_POLL_S)
    drained_s = time.monotonic() - healed_at

    outcome = Outcome("drains")
    for zone in zones:
        took_s = await asyncio.to_thread(zone.wait_caught_up, _WAIT_MAX_S)
        outcome.require(took_s is not None, f"{zone.name} has not received the writes of the other zones")
    caught_up_s = time.monotonic() - healed_at
    elections = await asyncio.to_thread(_term, cluster) - term_before
    outcome.require(not elections, f"{elections} elections; the logs are in {_LOGS}")

    async with cluster.client(_WAIT_MAX_S) as registry:
        images = await registry_images(registry)
    for name, made in backups.items():
        missing = nova_backups.incomplete(made, images)
        outcome.require(not missing, f"{len(missing)} backups of {name} are incomplete at the registry")
    outcome.figures = {
        "zones": len(zones),
        "writes": writes,
        "elections": elections,
        "drained_s": round(drained_s),
        "caught_up_s": round(caught_up_s),
    }
    return outcome


async def _queue_depth(zone: RemoteZone) -> int:
    async with ImagesApi(zone.cluster.zones[zone.name]) as api:
        return int((await peers.status_of(api))["queue_depth"])


def _term(cluster: Cluster) -> int:
    """Return the highest term of the voters. Elections and leadership transfers raise it."""
    cluster.wait_leader()
    return max(int(status["term"]) for peer in cluster.peers if (status := cluster.query_peer(peer)))
