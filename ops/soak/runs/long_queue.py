"""`queue`: a gateway with N pending writes (a million) is started without a registry, and then reaches it.

The queue is filled once, with the gateway's own code; each run works on a copy. The run measures the time to the first
responses, the latencies while the gateway is isolated and while its queue drains, its memory, and the drain rate.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from pathlib import Path

import aiohttp

from chaos.cluster.cluster import Cluster
from chaos.cluster.wiring import PROJECT, USER
from chaos.workloads.images_api import ImagesApi
from ops.soak import peers
from ops.soak.images import copy_stores, made_once
from ops.soak.outcome import Outcome
from ops.soak.runs.uplink import Clients
from ops.soak.watch import memory_of
from zonegw.access.identity import Identity
from zonegw.config.gateway import Auth, Config
from zonegw.config.limits import Limits
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.identity.static_tokens import with_implied
from zonegw.images.images import Images
from zonegw.images.writes import Request
from zonegw.records import Attributes
from zonegw.sync.uplink import Uplink

WRITES = 1_000_000
FIRST_RESPONSE_MAX_S = 5.0
MEMORY_MAX_BYTES = 400_000_000
ZONE = "fra"
GATEWAY = "fra-1"
PARTITIONED_S = 10.0
DRAINING_S = 60.0
_BATCH = 1000
_READY_MAX_S = 120.0
_DRAIN_MAX_S = 180.0
_POLL_S = 0.1
_MIB = 1 << 20


async def run(writes: int = WRITES) -> Outcome:
    """Measure a gateway with `writes` pending writes. The first run fills the queue."""
    outcome = Outcome("queue", {"writes": writes})
    limits: dict[str, int | float] = {"queue_depth_max": 2 * writes}
    filled = await asyncio.to_thread(
        made_once,
        f"queue-{writes}",
        lambda base: _fill(base, writes, Limits(**limits)),  # type: ignore[arg-type]
    )
    async with peers.running(gateways={GATEWAY: ZONE}, gateways_run=False, gateway_limits=limits) as cluster:
        for peer in cluster.peers:
            await asyncio.to_thread(cluster.stop_process, peer)
        await asyncio.to_thread(copy_stores, filled, cluster.wiring.gateway_dir(GATEWAY) / "data")
        await _measure(outcome, cluster)
        await asyncio.to_thread(cluster.stop_process, GATEWAY)
    return outcome


async def _measure(outcome: Outcome, cluster: Cluster) -> None:
    async with ImagesApi(cluster.zones[ZONE]) as api, memory_of(cluster.processes[GATEWAY]) as memory:
        began = time.monotonic()
        await asyncio.to_thread(cluster.start_process, GATEWAY)
        for name, request in (("read", ("GET", "/v2/images?limit=20")), ("create", ("POST", "/v2/images"))):
            await _wait_first_response(api, *request)
            took = time.monotonic() - began
            outcome.figures[f"first_{name}_s"] = round(took, 2)
            outcome.within(took <= FIRST_RESPONSE_MAX_S, f"the first {name} was answered after {took:.1f} s")
        clients = Clients(api)
        await clients.phase("cut off", PARTITIONED_S)
        await asyncio.to_thread(cluster.start_processes, cluster.peers)
        draining = asyncio.create_task(_measure_drain(outcome, api))
        await clients.phase("draining", DRAINING_S)
        await draining
    _report(outcome, clients, max(memory))


async def _wait_first_response(api: ImagesApi, method: str, path: str) -> None:
    async with asyncio.timeout(_READY_MAX_S):
        while True:
            with contextlib.suppress(aiohttp.ClientConnectionError, TimeoutError):
                body = {"json": {"name": "first"}} if method == "POST" else {}
                if (await api.request(method, path, **body)).status < 300:
                    return
            await asyncio.sleep(_POLL_S / 10)


async def _measure_drain(outcome: Outcome, api: ImagesApi) -> None:
    """Measure the drain rate from the first acknowledged write until the clients end."""
    began = time.monotonic()
    before = await peers.status_of(api)
    async with asyncio.timeout(_DRAIN_MAX_S):
        while (started := await peers.status_of(api))["acked_sequence"] == before["acked_sequence"]:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
    outcome.figures["drain_starts_s"] = round(time.monotonic() - began, 1)
    watched = time.monotonic()
    await asyncio.sleep(max(1.0, began + DRAINING_S - watched))
    after = await peers.status_of(api)
    drained = after["acked_sequence"] - started["acked_sequence"]
    outcome.figures["drained_per_s"] = round(drained / (time.monotonic() - watched), 1)
    outcome.figures["pending_after"] = after["queue_depth"]
    outcome.require(not after["parked"], f"{after['parked']} writes were parked: {after['errors']}")
    outcome.require(drained > 0 or not after["queue_depth"], f"the queue does not drain: {after['errors']}")


def _report(outcome: Outcome, clients: Clients, memory: int) -> None:
    for phase in ("cut off", "draining"):
        for method in ("POST", "GET"):
            for name, value in clients.spread(phase, method).items():
                outcome.figures[f"{method}_{phase.replace(' ', '_')}_{name}"] = value
    outcome.figures["memory_mib"] = memory // _MIB
    outcome.problems += clients.problems()
    outcome.require(memory <= MEMORY_MAX_BYTES, f"the gateway took more than {MEMORY_MAX_BYTES // 10**6} MB of memory")


# -- a gateway's store with a long queue --------------------------------------------------------------------------


def _fill(base: Path, writes: int, limits: Limits) -> None:
    config = Config(
        zone=ZONE, gateway=GATEWAY, data_dir=base, listen=("127.0.0.1", 0), endpoints=("http://127.0.0.1:1",),
        auth=Auth(("none",)), limits=limits,
    )  # fmt: skip
    role = Role(config, Uplink(config), Machine(config, open_store(config)))
    store = role.machine.store
    images = role.images
    request = Request(Identity(USER, PROJECT, with_implied(["member"])))
    began = time.monotonic()
    try:
        for first in range(0, writes, _BATCH):
            with store.transaction(grows=True) as txn:
                for number in range(first, min(first + _BATCH, writes)):
                    images.append_create(txn, request, str(uuid.uuid4()), *_backup(images, request, number))
    finally:
        store.close()
    print(f"{writes} pending writes after {time.monotonic() - began:.0f} s", flush=True)


def _backup(images: Images, request: Request, number: int) -> tuple[Attributes, dict[str, str], list[str]]:
    """Return attributes, properties and tags of an instance snapshot."""
    properties = {"image_type": "backup", "instance_uuid": str(uuid.UUID(int=number)), "os_type": "linux"}
    given = {"name": f"backup {number}", "disk_format": "qcow2", "container_format": "bare", "visibility": "private"}
    return images.check_create(request.who, given, properties, []), properties, []
