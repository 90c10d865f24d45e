"""`offline`: a zone creates N images (100,000) while it is isolated, and sends them afterwards.

Clients create images, and upload, update, share and delete some of them. Meanwhile the zone's gateway is killed twice.
Nine tenths of the images get a number from the gateway's block, the others later from the registry. Then the link
heals, and the queue drains. The checker compares the history with the registry and the other zone. The registry's
changes must contain each write once, and those of an image in order.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing
from itertools import pairwise
from typing import Any

from chaos.checker import history
from chaos.checker.acknowledged import check_acknowledged
from chaos.checker.history import History
from chaos.checker.results import Result
from chaos.cluster.cluster import Cluster
from chaos.cluster.readout import registry_images
from chaos.workloads.images_api import ImagesApi
from ops.soak import peers
from ops.soak.load.image_load import MEMBER, STEP, ImageLoad
from ops.soak.outcome import Outcome
from raftreg.client.client import Client
from raftreg.protocol import wire

IMAGES = 100_000
KILLS = 2
NUMBERED = 0.9
DOWNLOADS = 50
EDGE = "fra"
EDGE_GATEWAY = "fra-1"
HOME = "ams"
_POLL_S = 0.25
_STEP_MAX_S = 120.0
_DEADLINE_S = 60.0
# The compared fields. More would not fit into memory for all images.
_COMPARED = (
    "uuid", "number", "version", "name", "visibility", "properties", "status", "os_hash_value", "members", "owner",
)  # fmt: skip


async def run(images: int = IMAGES) -> Outcome:
    outcome = Outcome("offline", {"images": images, "kills": KILLS})
    limits = {"id_block_min": max(1, int(images * NUMBERED)), "queue_depth_max": 4 * images}
    zones = {"ams-1": HOME, EDGE_GATEWAY: EDGE}
    async with peers.running(proxied=True, gateways=zones, gateway_limits=limits) as cluster:
        home, edge = (ImagesApi(cluster.zones[zone]) for zone in (HOME, EDGE))
        async with home, edge, cluster.client(_DEADLINE_S) as registry:
            await _measure(outcome, cluster, home, edge, registry)
    return outcome


async def _measure(outcome: Outcome, cluster: Cluster, home: ImagesApi, edge: ImagesApi, registry: Client) -> None:
    recorded = History(cluster.base / "history.jsonl")
    load = ImageLoad(edge, EDGE_GATEWAY, recorded, outcome.figures["images"], seed=random.randrange(1 << 32))
    outcome.figures["seed"] = load.seed
    before = await registry.status()
    await _until_status(edge, lambda status: status["ids_on_hand"] > 0)
    await asyncio.to_thread(cluster.isolate, EDGE, "blackhole")
    await _until_status(edge, lambda status: status["state"] == "degraded")
    await _work_partitioned(outcome, cluster, load)
    await _drain(outcome, cluster, edge)
    status = await registry.status()
    await _until_status(
        home, lambda gateway: wire.parse_cursor(gateway["feed_position"]).revision >= status["revision"]
    )
    await _download(load, home, recorded)
    recorded.close()
    feed = _changes(registry, f"{before['epoch']}.{before['revision']}", status["revision"])
    changes = [change async for change in feed]
    result = check_acknowledged(history.read(recorded.path), await _rows(registry), {HOME: await _listed(home)})
    _check(outcome, load, result, changes, await peers.status_of(edge))


async def _work_partitioned(outcome: Outcome, cluster: Cluster, load: ImageLoad) -> None:
    began = time.monotonic()
    working = asyncio.create_task(load.run())
    for number in range(1, KILLS + 1):
        await _wait_while_running(working, load.reached(load.count * number // (KILLS + 1)))
        await asyncio.to_thread(cluster.kill, EDGE_GATEWAY)
        await asyncio.to_thread(cluster.start_process, EDGE_GATEWAY)
    await working
    took = time.monotonic() - began
    outcome.figures |= {"requests": load.requests, "requests_per_s": round(load.requests / took, 1)}


async def _wait_while_running(working: asyncio.Task[None], moment: Any) -> None:
    """Wait for `moment`, or until the clients end. Raises their error."""
    waiting = asyncio.ensure_future(moment)
    await asyncio.wait((working, waiting), return_when=asyncio.FIRST_COMPLETED)
    if working.done():
        waiting.cancel()
        working.result()


async def _drain(outcome: Outcome, cluster: Cluster, edge: ImagesApi) -> None:
    depths = [(time.monotonic(), (await peers.status_of(edge))["queue_depth"])]
    outcome.figures |= {"pending": depths[0][1]}
    await asyncio.to_thread(cluster.reconnect, EDGE)
    healed = time.monotonic()
    while depths[-1][1]:
        await asyncio.sleep(_POLL_S)
        depths.append((time.monotonic(), (await peers.status_of(edge))["queue_depth"]))
    await _until_status(edge, lambda status: status["state"] == "online")
    took = depths[-1][0] - healed
    rates = [(earlier[1] - later[1]) / (later[0] - earlier[0]) for earlier, later in pairwise(depths)]
    outcome.figures |= {
        "drain_s": round(took, 1), "drained_per_s": round(depths[0][1] / took, 1), "most_per_s": round(max(rates), 1),
    }  # fmt: skip


async def _download(load: ImageLoad, home: ImagesApi, recorded: History) -> None:
    """Download some of the data in the other zone; the checker compares the checksums."""
    with_data = [operation for operation in history.read(recorded.path) if operation.kind == "upload"]
    deleted = {image.uuid for image in load.images if image.deleted}
    for upload in with_data[:: max(1, len(with_data) // DOWNLOADS)]:
        uuid = upload.asked["uuid"]
        if uuid not in deleted:
            operation = recorded.invoke("reader", "download", uuid=uuid)
            sha512, size = await home.download(uuid)
            recorded.ok(operation, sha512=sha512, size=size)


# -- what is there in the end -------------------------------------------------------------------------------------


async def _until_status(api: ImagesApi, holds: Any) -> None:
    async with asyncio.timeout(_STEP_MAX_S):
        while not holds(await peers.status_of(api)):  # noqa: ASYNC110 - what is asked has no event
            await asyncio.sleep(_POLL_S)


async def _rows(registry: Client) -> list[dict[str, Any]]:
    return [{name: image.get(name) for name in _COMPARED} for image in await registry_images(registry)]


async def _listed(api: ImagesApi) -> list[dict[str, Any]]:
    return [{name: image.get(name) for name in ("id", "os_glance_v1_id")} for image in await api.images()]


async def _changes(registry: Client, after: str, until: int) -> AsyncIterator[dict[str, Any]]:
    """Yield the image changes of the feed, without the images."""
    async with aclosing(registry.changes(after)) as messages:
        async for message in messages:
            if message.get("kind") == "image":
                yield _summarize(message)
            if wire.parse_cursor(message["cursor"]).revision >= until:
                return


def _summarize(message: Mapping[str, Any]) -> dict[str, Any]:
    stepped = f"properties.{STEP}" in message.get("changed", ())
    image = message.get("image") or {}
    return {
        "op": message["op"], "uuid": message["uuid"], "step": int(image["properties"][STEP]) if stepped else None,
        "shared": MEMBER in image.get("members", {}),
    }  # fmt: skip


def _check(
    outcome: Outcome, load: ImageLoad, result: Result, changes: Sequence[dict[str, Any]], status: dict[str, Any]
) -> None:
    wrong = list(out_of_order(load, changes))
    outcome.figures |= {
        "acknowledged": result.acknowledged, "in_registry": result.in_registry, "lost": result.lost,
        "duplicates": result.duplicate_numbers + result.duplicate_uuids, "parked": status["parked"],
        "checksums_verified": result.checksums_verified, "deleted": sum(image.deleted for image in load.images),
        "updates": sum(image.steps for image in load.images), "changes": len(changes),
    }  # fmt: skip
    outcome.require(result.ok, f"{result.violations} promises were broken: {result.problems[:3]}")
    outcome.require(result.acknowledged == load.count, f"{result.acknowledged} creates were acknowledged")
    outcome.require(not wrong, f"{len(wrong)} images' writes are not there once and in order: {wrong[:3]}")
    outcome.require(not status["parked"], f"{status['parked']} writes were parked")


def out_of_order(load: ImageLoad, changes: Iterable[dict[str, Any]]) -> Iterable[str]:
    """Yield a sentence for each image whose changes are not its acknowledged writes, once and in order."""
    creates: Counter[str] = Counter()
    deletes: Counter[str] = Counter()
    steps: dict[str, list[int]] = {}
    shared = set()
    for change in changes:
        creates[change["uuid"]] += change["op"] == "create_image"
        deletes[change["uuid"]] += change["op"] == "delete_image"
        if change["step"] is not None:
            steps.setdefault(change["uuid"], []).append(change["step"])
        if change["shared"]:
            shared.add(change["uuid"])
    for image in load.images:
        found = (creates[image.uuid], steps.get(image.uuid, []), image.uuid in shared, deletes[image.uuid])
        expected = (1, list(range(1, image.steps + 1)), image.shared, int(image.deleted))
        if found != expected:
            yield f"{image.uuid}: creates, steps, shared, deletes are {found} and should be {expected}"
