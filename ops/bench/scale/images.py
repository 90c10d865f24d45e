"""One registry is filled in steps. At each size it answers requests, is backed up and scrubbed, and is copied to an
empty peer and to a new gateway."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from itertools import cycle, islice
from typing import Any

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import until, wait_until
from ops.bench.scale.model import Requests, Size, Totals
from ops.bench.scale.processor import PATIENT, Meter, used_s
from ops.soak import peers
from ops.soak.images import ZONES, client, image, load
from raftreg import config
from raftreg.backup import create as backup
from raftreg.client.client import Client
from raftreg.storage.identity import store_path

# The measured creates push the batches out of so short a log. It then adds nothing to the size of the database, and an
# empty peer needs a snapshot.
_LOG_KEEP_ENTRIES = 32
REQUESTS_MIN = 3 * _LOG_KEEP_ENTRIES
_PAGE = 20
_STEP_MAX_S, _LOOK_S = 1800.0, 0.25


async def measure(counts: Sequence[int], requests: int) -> list[Size]:
    """The costs at these ascending numbers of images, from so many requests of each kind: at least REQUESTS_MIN."""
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
            await load(registry, count - requests - held)
            # The changes that are kept have a bound of their own, which the number of images does not move.
            await registry.compact(age_s=0)
            leader = await asyncio.to_thread(cluster.wait_leader)
            async with cluster.client(at=leader) as at_leader:
                costs = await _requests(cluster, leader, at_leader, requests)
                sizes.append(Size(count, await _totals(cluster, leader, at_leader, gateway), costs))
            held = count
    return sizes


async def _requests(cluster: Cluster, leader: str, at_leader: Client, requests: int) -> Requests:
    # UUIDs are random, so these images are from all parts of the database.
    some = [one["number"] for one in (await at_leader.list_images(sort="uuid:asc", limit=requests))["images"]]

    async def cost_s(ask: Callable[[int], Awaitable[object]]) -> float:
        meter = Meter(cluster)
        for number in islice(cycle(some), requests):
            await ask(number)
        return meter.seconds()[leader] / requests

    return Requests(
        create_s=await cost_s(lambda number: at_leader.create_image(**image(number))),
        get_s=await cost_s(at_leader.get_image),
        list_s=await cost_s(lambda number: at_leader.list_images(limit=_PAGE, marker=number)),
        digest_s=await cost_s(lambda _: at_leader.request("GET", "digest")),
    )


async def _totals(cluster: Cluster, leader: str, at_leader: Client, gateway: str) -> Totals:
    follower = next(peer for peer in cluster.peers if peer != leader)
    status = await at_leader.status()
    rows, scrub_s = await _scrub(cluster, leader, at_leader)
    backup_bytes, backup_s = await asyncio.to_thread(_backup, cluster, leader)
    snapshot_s = await _snapshot(cluster, follower, status["revision"])
    catalogue_bytes, peers_s, gateway_s = await asyncio.to_thread(_bootstrap, cluster, gateway)
    return Totals(
        rows=rows, database_bytes=status["db"]["used_bytes"], catalogue_bytes=catalogue_bytes,
        backup_bytes=backup_bytes, backup_s=backup_s, scrub_s=scrub_s, snapshot_s=snapshot_s,
        bootstrap_peers_s=peers_s, bootstrap_gateway_s=gateway_s,
    )  # fmt: skip


async def _scrub(cluster: Cluster, peer: str, at_peer: Client) -> tuple[int, float]:
    """The rows of a peer, and its processor time to check all of them against its digest."""
    meter = Meter(cluster)
    number = (await at_peer.request("POST", "scrub", safe=True))["pass"]

    async def is_done() -> bool:
        return bool((await at_peer.request("GET", "digest"))["scrub"]["finished"] >= number)

    await until(is_done, _STEP_MAX_S, _LOOK_S)
    seconds = meter.seconds()[peer]
    return (await at_peer.request("GET", "digest"))["scrub"]["rows_total"], seconds


def _backup(cluster: Cluster, peer: str) -> tuple[int, float]:
    """The size of a backup, and the processor time to make it."""
    settings, file = config.load(cluster.wiring.peer_dir(peer)), cluster.base / "registry.backup"
    began = time.process_time()
    backup.create(settings, file)
    made = file.stat().st_size, time.process_time() - began
    file.unlink()
    return made


async def _snapshot(cluster: Cluster, peer: str, revision: int) -> float:
    """The processor time of a peer from its start with an empty disk until it has this revision and votes again."""
    directory = cluster.wiring.peer_dir(peer)
    await asyncio.to_thread(cluster.kill, peer)
    shutil.rmtree(store_path(directory))
    await asyncio.to_thread(cluster.raftreg, "rejoin", "--config", directory)
    cluster.start_process(peer)

    async def is_back() -> bool:
        used_s(cluster.processes[peer])  # raises if it has ended
        status = await asyncio.to_thread(cluster.ask_peer, peer)
        return status is not None and status["revision"] >= revision and not status["recovering"]

    await until(is_back, _STEP_MAX_S, _LOOK_S)
    return used_s(cluster.processes[peer])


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
