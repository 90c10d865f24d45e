"""`upgrade`: a rolling upgrade from the wheel of the previous release to that of this checkout, under load.

The previous release creates and runs three peers, and three gateways behind their balancer. They are upgraded one
after the other; the registry's leader is killed instead of stopped. A peer and a gateway then go back to the previous
release, lead, and are upgraded again. At last the feature level is raised.

A second zone is partitioned all the while, and queues uploads. It is upgraded last, and only then reconnected.

Meanwhile clients that never retry send N requests per second (100) to the zone, and the registry's own client creates
images. No request may fail, and everything acknowledged must be there at the end.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import aiohttp

from chaos.checkout import RUN_DIR
from chaos.cluster.cluster import READY_TIMEOUT_S, started
from chaos.cluster.processes import ProcessError, until, wait_until
from chaos.cluster.readout import get, registry_images
from chaos.workloads.images_api import ImagesApi, ImagesApiError, sized_octets
from ops.measure.driver import Pace, meanwhile, pace
from ops.measure.latencies import quantiles_ms
from ops.package.release import Skipped
from ops.soak import peers, releases
from ops.soak.load.image_lives import ImageLives
from ops.soak.outcome import Outcome
from ops.soak.releases import ZONE, InstalledCluster, Release
from raftreg import errors
from raftreg.client.client import Client

REQUESTS_PER_S = 100
DISTANT = "ams"
# It stays until the next run, for its logs.
DIRECTORY = RUN_DIR / "soak" / "upgrade"
# Once per this many requests, an image that is never deleted is uploaded in the zone, and one created at the registry.
_KEPT_EVERY = 20
_KEPT_BYTES = 4096
# One in this many of these uploads takes _SLOW_S, so that some are under way at a restart.
_SLOW_EVERY = 5
_SLOW_S = 5.0
# Each poll asks all gateways for their status, which must not become a load of its own.
_POLL_S = 0.5


async def _slowly(data: bytes) -> AsyncIterator[bytes]:
    yield data[: len(data) // 2]
    await asyncio.sleep(_SLOW_S)
    yield data[len(data) // 2 :]


class Kept:
    """A load of images that are never deleted. It records the acknowledged images and the failed requests."""

    def __init__(self, api: ImagesApi, registry: Client) -> None:
        self._api = api
        self._registry = registry
        self.uploaded: dict[str, bytes] = {}
        self.created: list[str] = []
        self.failures: list[str] = []

    async def upload(self, number: int) -> None:
        data = os.urandom(_KEPT_BYTES)
        new = {"name": "kept", "disk_format": "raw", "container_format": "bare"}
        try:
            uuid = (await self._api.expect(201, "POST", "/v2/images", json=new)).document()["id"]
            body = _slowly(data) if number % _SLOW_EVERY == 0 else data
            await self._api.expect(204, "PUT", f"/v2/images/{uuid}/file", data=body, headers=sized_octets(data))
        except (ImagesApiError, aiohttp.ClientError, OSError) as error:
            self.failures.append(f"upload: {error!r}")
        else:
            self.uploaded[uuid] = data

    async def create(self, number: int) -> None:
        try:
            self.created.append((await self._registry.create_image(attributes={"name": f"kept {number}"}))["uuid"])
        except errors.RegistryError as error:
            self.failures.append(f"create at the registry: {error!r}")

    async def find_lost(self) -> list[str]:
        """Return the images that the registry lacks once the zone's queue is empty, or whose data the zone does not
        return.
        """

        async def drained() -> bool:
            return bool((await peers.status_of(self._api))["queue_depth"] == 0)

        await until(drained, READY_TIMEOUT_S)
        found = {row["uuid"]: row["status"] for row in await registry_images(self._registry)}
        lost = [uuid for uuid in self.created if uuid not in found]
        for uuid, data in self.uploaded.items():
            response = await self._api.request("GET", f"/v2/images/{uuid}/file")
            if response.body != data or found.get(uuid) != "active":
                lost.append(uuid)
        return lost


class _Operator:
    """The steps of docs/guide/upgrade.md. After each one the load goes on for a while."""

    def __init__(self, cluster: InstalledCluster, new: Release, load: ImageLives) -> None:
        self._cluster = cluster
        self._group = cluster.groups[ZONE]
        self._new = new
        self._load = load
        self.restarts = 0

    async def upgrade(self) -> dict[str, int]:
        """Upgrade all processes, roll two back and forward again, and return the feature levels before and after."""
        cluster = self._cluster
        group = self._group
        old = self._cluster.first
        before = json.loads(await self._raftreg(old, "level", "show"))["in_force"]
        await self._load.progress()
        killed = await asyncio.to_thread(cluster.wait_leader)
        await asyncio.to_thread(cluster.kill, killed)
        await self._start(killed, self._new)
        await self._roll([peer for peer in cluster.peers if peer != killed], cluster.wait_leader)
        await self._roll(group.peers, group.wait_leader)

        peer = await asyncio.to_thread(cluster.wait_leader)
        gateway = await asyncio.to_thread(group.wait_leader)
        for name in (peer, gateway):
            await self._restart(name, old)
        await self._raftreg(old, "leader", "transfer", "--to", peer)
        await asyncio.to_thread(group.zonegw, gateway, "leader", "transfer", gateway)
        await self._load.progress()
        for name in (peer, gateway):
            await self._restart(name, self._new)

        async def all_support_it() -> bool:
            return not json.loads(await self._raftreg(self._new, "level", "show"))["held_back_by"]

        await until(all_support_it, READY_TIMEOUT_S)
        after = json.loads(await self._raftreg(self._new, "level", "raise"))["level"]
        await self._load.progress()
        return {"level_before": before, "level_after": after}

    async def _roll(self, names: Sequence[str], wait_leader: Callable[[], str]) -> None:
        """Upgrade the leader first, and then each successor that still runs the previous release: the worst order."""
        left = list(names)
        while left:
            leader = await asyncio.to_thread(wait_leader)
            await self._restart(left.pop(left.index(leader) if leader in left else 0), self._new)

    async def _restart(self, name: str, release: Release) -> None:
        cluster = self._cluster
        process = self._cluster.processes[name]
        await asyncio.to_thread(cluster.stop_process, name)
        if process.exit_status != 0:
            raise ProcessError(process.ending())
        await self._start(name, release)

    async def _start(self, name: str, release: Release) -> None:
        cluster = self._cluster
        cluster.install(name, release)
        await asyncio.to_thread(cluster.start_process, name)

        def is_ready() -> bool:
            if name in cluster.peers:
                return cluster.is_ready(name) and self._group.is_healthy()
            # As the guide has it: a gateway is ready while its zone still drains a long queue.
            return (
                get(cluster.wiring.listen(f"images-{name}"), "/readyz", None) is not None and self._group.is_healthy()
            )

        if not await asyncio.to_thread(wait_until, is_ready, READY_TIMEOUT_S, _POLL_S):
            raise ProcessError(f"not ready after {READY_TIMEOUT_S:.0f} s: {cluster.processes[name].ending()}")
        self.restarts += 1
        await self._load.progress()

    async def _raftreg(self, release: Release, *arguments: str) -> str:
        options = ("--json", "--config", self._cluster.wiring.registry)
        return await asyncio.to_thread(release.run, "raftreg", *arguments, *options)


async def run(count: int = REQUESTS_PER_S, previous: str | None = None) -> Outcome:
    with tempfile.TemporaryDirectory(prefix="soak-") as base:
        try:
            old = await asyncio.to_thread(releases.install_earlier, Path(base, "previous"), previous)
        except Skipped as reason:
            return Outcome("upgrade", skipped=str(reason))
        new = await asyncio.to_thread(releases.install_current, Path(base, "current"))
        shutil.rmtree(DIRECTORY, ignore_errors=True)
        cluster = InstalledCluster(DIRECTORY, old, zones=(ZONE, DISTANT), distant=DISTANT)
        async with (
            started(cluster),
            ImagesApi(cluster.zones[ZONE]) as api,
            ImagesApi(cluster.zones[DISTANT]) as distant_api,
            cluster.client() as registry,
        ):
            outcome = Outcome("upgrade", {"from": old.name, "to": new.name})
            outcome.figures["balancer"] = cluster.groups[ZONE].balancer.kind
            load = ImageLives(api, count)
            kept = Kept(api, registry)
            queued = Kept(distant_api, registry)
            await asyncio.to_thread(cluster.links.cut, cluster.distant_links, mode="blackhole")
            await _under_load(_Operator(cluster, new, load), load, kept, queued, count, outcome)
            await _upgrade_distant_zone(cluster, new, distant_api, outcome)
            lost = await kept.find_lost() + await queued.find_lost()
            kept_images = len(kept.uploaded) + len(kept.created) + len(queued.uploaded)
            outcome.figures |= {"kept_images": kept_images, "lost": len(lost)}
            outcome.require(not lost, f"acknowledged images are lost: {lost[:3]}")
            for status in (await peers.status_of(api), await peers.status_of(distant_api)):
                for trouble in ("parked", "quarantined", "sessions_lost"):
                    outcome.require(not status[trouble], f"a zone reports {trouble}: {status[trouble]}")
            outcome.problems += await peers.differences(cluster)
    return outcome


async def _upgrade_distant_zone(cluster: InstalledCluster, new: Release, api: ImagesApi, outcome: Outcome) -> None:
    """Upgrade the partitioned zone's only gateway with its queue, and reconnect it."""
    status = await peers.status_of(api)
    outcome.figures["queued_in_partition"] = status["queue_depth"]
    outcome.require(status["state"] == "degraded" and status["queue_depth"] > 0, "the zone was not partitioned")
    gateway = f"{DISTANT}-1"
    await asyncio.to_thread(cluster.stop_process, gateway)
    cluster.install(gateway, new)
    await asyncio.to_thread(cluster.start_process, gateway)
    await asyncio.to_thread(cluster.links.heal, cluster.distant_links)
    await asyncio.to_thread(cluster.wait_ready, [gateway])


async def _under_load(
    operator: _Operator, load: ImageLives, kept: Kept, queued: Kept, per_s: int, outcome: Outcome
) -> None:
    began = time.monotonic()
    streams = [(per_s, load.send), *((per_s / _KEPT_EVERY, send) for send in (kept.upload, kept.create, queued.upload))]
    async with meanwhile(*(pace(Pace(rate, chance=random.Random(1)), send) for rate, send in streams)):
        outcome.figures |= await operator.upgrade()
    failures = load.failures + kept.failures + queued.failures
    failed = load.errors + len(kept.failures) + len(queued.failures)
    requests = len(load.took) + 2 * (len(kept.uploaded) + len(queued.uploaded)) + len(kept.created) + failed
    outcome.figures |= {
        "restarts": operator.restarts, "requests": requests,
        "requests_per_s": round(requests / (time.monotonic() - began)), "failed": failed,
        **quantiles_ms(load.took), "slowest_ms": round(max(load.took) * 1000),
    }  # fmt: skip
    outcome.require(not failures, f"requests failed: {failures[:3]}")
