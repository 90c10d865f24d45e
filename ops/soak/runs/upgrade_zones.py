"""`upgrade-zones`: image data move between a zone of the previous release and a zone of this one, in both directions.

Two zones of one gateway each have a plain and a deduplicating store. In both, clients keep uploading backups, and have
each one brought to the other zone in one of WAYS. Meanwhile the peers and the gateways are upgraded, and one gateway
goes back. With each pair of releases, every way must succeed N times (3) in each direction. Requests may fail while a
gateway restarts. At the end each zone must return, without the other one, all its images and copies.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from collections import Counter
from contextlib import suppress
from itertools import cycle, product
from pathlib import Path
from typing import Any

import aiohttp

from chaos.checkout import RUN_DIR
from chaos.cluster.cluster import READY_TIMEOUT_S, started
from chaos.cluster.processes import until
from chaos.workloads.images_api import ImagesApi, ImagesApiError, sized_octets
from ops.measure.driver import meanwhile
from ops.package.release import Skipped
from ops.soak import releases
from ops.soak.outcome import Outcome

WAYS = ("download", "copy", "push", "push to chunks", "rule", "repair")
OTHER = {"fra": "ams", "ams": "fra"}
# It stays until the next run, for its logs.
DIRECTORY = RUN_DIR / "soak" / "upgrade-zones"
_SETTINGS = """\
policy = { copy_image = "@" }
limits = { lost_data_check_s = 1, lost_data_retry_s = 1 }
stores = [
    { name = "default", type = "filesystem", directory = "data/data", default = true },
    { name = "chunks", type = "filesystem", directory = "data/chunks", deduplicate = true },
]
"""
_DISK = os.urandom(1 << 20)
_WAY_MAX_S = 30.0


class _Backups:
    """Uploads backups, and transfers each to the other zone.

    `changes` has the bytes that distinguish each acknowledged backup, and `done` counts the successes by home zone and
    way.
    """

    def __init__(self, apis: dict[str, ImagesApi]) -> None:
        self._apis = apis
        self.changes: dict[str, bytes] = {}
        self.held: set[tuple[str, str]] = set()
        self.done: Counter[tuple[str, str]] = Counter()
        self.wrong: list[str] = []

    async def run(self, home: str, ways: tuple[str, ...]) -> None:
        for way in cycle(ways):
            done = self.done  # of the releases with which this attempt begins
            with suppress(ImagesApiError, aiohttp.ClientError, OSError):
                async with asyncio.timeout(_WAY_MAX_S):
                    await self._transfer(await self._upload(home, way), home, way)
                done[home, way] += 1
            await asyncio.sleep(0.1)

    async def _upload(self, home: str, way: str) -> str:
        new = {"disk_format": "raw", "container_format": "bare", "instance_uuid": home, "way": way}
        api = self._apis[home]
        change = os.urandom(4096)
        uuid: str = (await api.expect(201, "POST", "/v2/images", json=new)).document()["id"]
        data = _DISK + change
        await api.expect(204, "PUT", f"/v2/images/{uuid}/file", data=data, headers=sized_octets(data))
        self.changes[uuid] = change
        self.held.add((home, uuid))
        return uuid

    async def _transfer(self, uuid: str, home: str, way: str) -> None:
        far = OTHER[home]
        store = f"{far}.chunks" if way in ("push to chunks", "rule") else far
        await self._wait_in_store(far, uuid, home)
        if way not in ("download", "rule"):
            wanted = {"method": {"name": "copy-image"}, "stores": [store]}
            await self._apis[home if "push" in way else far].expect(
                202, "POST", f"/v2/images/{uuid}/import", json=wanted
            )
        if way != "download":
            await self._wait_in_store(far, uuid, store)
            self.held.add((far, uuid))
        if way == "repair":
            await self._lose(far, uuid)
        await self.read(far, uuid)

    async def _wait_in_store(self, zone: str, uuid: str, store: str) -> None:
        async def is_there() -> bool:
            response = await self._apis[zone].request("GET", f"/v2/images/{uuid}")
            image: dict[str, Any] = response.document() if response.status == 200 else {}
            return store in image.get("stores", "").split(",")

        await until(is_there, _WAY_MAX_S)

    async def _lose(self, zone: str, uuid: str) -> None:
        """Delete the zone's file of an image, and wait until the gateway has repaired it."""
        files = (
            file for file in DIRECTORY.glob(f"**/{zone}-1/data/data/**/{'?' * 32}") if "incoming" not in file.parts
        )
        lost = next(file for file in files if file.read_bytes().endswith(self.changes[uuid]))
        lost.unlink()
        await until(lambda: asyncio.to_thread(lost.exists), _WAY_MAX_S)

    async def read(self, zone: str, uuid: str) -> None:
        response = await self._apis[zone].expect(200, "GET", f"/v2/images/{uuid}/file")
        if response.body != _DISK + self.changes[uuid]:
            self.wrong.append(f"zone {zone} returned other data for {uuid}")


async def run(count: int = 3, previous: str | None = None) -> Outcome:
    with tempfile.TemporaryDirectory(prefix="soak-") as base:
        try:
            old = await asyncio.to_thread(releases.install_earlier, Path(base, "previous"), previous)
        except Skipped as reason:
            return Outcome("upgrade-zones", skipped=str(reason))
        new = await asyncio.to_thread(releases.install_current, Path(base, "current"))
        shutil.rmtree(DIRECTORY, ignore_errors=True)
        cluster = releases.InstalledCluster(DIRECTORY, old, has_group=False, zones=tuple(OTHER), settings=_SETTINGS)
        outcome = Outcome("upgrade-zones", {"from": old.name, "to": new.name})
        async with started(cluster), ImagesApi(cluster.zones["fra"]) as fra, ImagesApi(cluster.zones["ams"]) as ams:
            async with cluster.client() as registry:
                await registry.set_rule("backups", {"properties": {"way": "rule"}, "copies": 2, "store": "chunks"})
            backups = _Backups({"fra": fra, "ams": ams})

            async def all_ways_work() -> bool:
                return all(backups.done[pair] >= count for pair in product(OTHER, WAYS))

            steps = [dict.fromkeys((*cluster.peers, "fra-1"), new), {"fra-1": old, "ams-1": new}, {"fra-1": new}]
            async with meanwhile(*(backups.run(home, ways) for home in OTHER for ways in (WAYS[:3], WAYS[3:]))):
                for step in ({}, *steps):
                    for name, release in step.items():
                        await asyncio.to_thread(_restart, cluster, name, release)
                    backups.done = Counter()
                    with suppress(TimeoutError):
                        await until(all_ways_work, 4 * READY_TIMEOUT_S)
                    outcome.require(await all_ways_work(), f"after a restart of {[*step]}, only {backups.done} worked")
            await _check_each_alone(cluster, backups, outcome)
    return outcome


def _restart(cluster: releases.InstalledCluster, name: str, release: releases.Release) -> None:
    cluster.stop_process(name)
    cluster.install(name, release)
    cluster.start_and_wait(name)


async def _check_each_alone(cluster: releases.InstalledCluster, backups: _Backups, outcome: Outcome) -> None:
    async def is_settled() -> bool:
        found = await asyncio.to_thread(lambda: [cluster.gateway_status(name) or {} for name in cluster.gateways])
        return all(
            status.get("images_lacking_data") == status.get("queue_depth") == status.get("parked") == 0
            for status in found
        )

    await asyncio.sleep(3)  # the next check for lost data
    await until(is_settled, READY_TIMEOUT_S)
    for zone, other in OTHER.items():
        await asyncio.to_thread(cluster.stop_process, f"{other}-1")
        for uuid in [uuid for holder, uuid in backups.held if holder == zone]:
            try:
                await backups.read(zone, uuid)
            except ImagesApiError as error:
                backups.wrong.append(str(error))
        await asyncio.to_thread(cluster.start_and_wait, f"{other}-1")
    images = len(backups.changes)
    outcome.figures |= {"images": images, "copies": len(backups.held) - images, "lost": len(backups.wrong)}
    outcome.require(not backups.wrong, f"data are lost: {backups.wrong[:3]}")
