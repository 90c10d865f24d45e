"""A restricted zone's first start and a change of its list, in two clouds that differ tenfold in foreign images."""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

from chaos.cluster.cluster import Cluster
from ops.bench.targets import RESTRICTED_GROWTH_MAX, Figures, Target
from ops.measure.driver import drive
from ops.soak import images, peers

_GROWTH = 10
_OWN_IMAGES = 50
_ADDED_IMAGES = 5
# Half of a satellite link's round trip.
_DELAY_MS = 300
_POLL_S = 0.05
_WORK_MAX_S = 600.0
_START = "first start"
_CHANGE = "change of the list"
# The zone that is stopped while the foreign images are created.
_ABSENT = "absent"


@dataclass
class _Cloud:
    """A registry of one voter with `foreign` images of unlisted projects, and the seconds that each work has taken."""

    cluster: Cluster
    foreign: int
    seconds: dict[str, list[float]] = field(default_factory=lambda: {_START: [], _CHANGE: []})


async def measure(figures: Figures, foreign: int, turns: int) -> None:
    """Compare a cloud with `foreign` images of other projects and a ten times larger one. Each turn has a new zone."""
    zones = [f"edge{turn}" for turn in range(turns)]
    async with _cloud(foreign, zones) as small, _cloud(_GROWTH * foreign, zones) as large:
        for turn, zone in enumerate(zones):
            for cloud in (large, small) if turn % 2 else (small, large):
                await _measure_turn(cloud, zone)
    for work in (_START, _CHANGE):
        small_s = statistics.median(small.seconds[work])
        large_s = statistics.median(large.seconds[work])
        what = f"a restricted zone's {work}: {large.foreign:,} ÷ {small.foreign:,} foreign images"
        note = f"{large_s:.1f} s and {small_s:.1f} s"
        figures.targets.append(Target(what, large_s / small_s, RESTRICTED_GROWTH_MAX, False, note))


@contextlib.asynccontextmanager
async def _cloud(foreign: int, zones: list[str]) -> AsyncIterator[_Cloud]:
    """Run and fill a registry, and print how long a zone takes to catch up that has missed all foreign images."""
    gateways = {zone: zone for zone in (*zones, _ABSENT)}
    async with peers.running(peers=("a",), gateways=gateways, gateways_run=False, proxied=True) as cluster:
        async with images.client(cluster) as registry:
            for zone in gateways:
                await registry.register_zone(zone, projects=["own"])
                await asyncio.to_thread(cluster.delay, zone, _DELAY_MS)
            await images.send(registry, [_image("own")] * _OWN_IMAGES + [_image("added")] * _ADDED_IMAGES)
            await _start(cluster, _ABSENT)
            await asyncio.to_thread(cluster.stop_process, _ABSENT)
            sizes = (min(images.BATCH, foreign - first) for first in range(0, foreign, images.BATCH))
            batches = ([_image(images.owner(number)) for number in range(size)] for size in sizes)
            await drive([lambda batch: images.send(registry, batch)] * images.BATCHES_AT_ONCE, batches)
        took_s = await _catch_up(cluster, _ABSENT)
        print(
            f"  after missing {foreign:,} foreign creates, a zone starts and catches up in {took_s:.1f} s", flush=True
        )
        await asyncio.to_thread(cluster.stop_process, _ABSENT)
        yield _Cloud(cluster, foreign)


def _image(owner: str) -> dict[str, Any]:
    return {"attributes": {"name": f"snapshot of {owner}", "owner": owner}}


async def _measure_turn(cloud: _Cloud, zone: str) -> None:
    cluster = cloud.cluster
    cloud.seconds[_START].append(await _start(cluster, zone))
    async with images.client(cluster) as registry:
        began = time.monotonic()
        await registry.restrict_zone(zone, ["added", "own"], force=True)
    await _wait_until_online(cluster, zone, ["added", "own"], _OWN_IMAGES + _ADDED_IMAGES)
    cloud.seconds[_CHANGE].append(time.monotonic() - began)
    await asyncio.to_thread(cluster.stop_process, zone)


async def _start(cluster: Cluster, zone: str) -> float:
    """Start the zone's gateway. Return the seconds from its first response until it is online."""
    cluster.start_process(zone)
    await _wait_for(cluster, zone, lambda _status: True)
    began = time.monotonic()
    await _wait_until_online(cluster, zone, ["own"], _OWN_IMAGES)
    return time.monotonic() - began


async def _wait_until_online(cluster: Cluster, zone: str, projects: list[str], count: int) -> None:
    """Wait until the zone is online with this list. Raises RuntimeError unless it then has `count` images."""
    status = await _wait_for(cluster, zone, lambda now: (now["state"], now["restricted_to"]) == ("online", projects))
    if status["catalogue_images"] != count:
        raise RuntimeError(f"zone {zone} is online with {status['catalogue_images']} images instead of {count}")


async def _catch_up(cluster: Cluster, zone: str) -> float:
    """Start the zone's gateway again. Return the seconds until it has all changes from before that start."""

    def is_current(status: dict[str, Any]) -> bool:
        return status["staleness_s"] is not None and bool(status["staleness_s"] < time.monotonic() - began)

    began = time.monotonic()
    cluster.start_process(zone)
    await _wait_for(cluster, zone, is_current)
    return time.monotonic() - began


async def _wait_for(cluster: Cluster, zone: str, is_done: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Poll the status of the zone's gateway, and return the first for which `is_done` holds."""
    async with asyncio.timeout(_WORK_MAX_S):
        while True:
            status = await asyncio.to_thread(cluster.gateway_status, zone)
            if status is not None and is_done(status):
                return status
            await asyncio.sleep(_POLL_S)
