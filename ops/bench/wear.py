"""The part `wear`: the bytes that disks get at the design load. Each server has its own ext4 on a loop device."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import Process
from chaos.cluster.small_disks import SmallDisks
from chaos.workloads.images_api import OCTETS, ImagesApi
from ops.bench import baseline, etcd, load, targets
from ops.bench.targets import BASELINE, Figures, Target, rounded
from ops.soak import releases

BACKUPS_PER_S = 12
_WRITES_PER_BACKUP = 3
# Nova's writes for one backup are seconds apart.
_STEP_S = 1.0
_DATA_BYTES = 600
_DISK_BYTES = 8 << 30
_DAY_S = 86_400
_PATCH = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
# One zone makes all backups, and the other only follows the changefeed.
_BUSY, _FOLLOWING = _ZONES = ("fra", "ams")
_GATEWAYS = {f"{zone}-1": zone for zone in _ZONES}
_PEER = "peer"
# Enough that no put waits for a connection.
_ETCD_CONNECTIONS = 8


async def measure(figures: Figures, seconds: float, release: str | None, with_etcd: bool) -> None:
    """Load this checkout, an earlier `release` and etcd for `seconds` each, and add the targets to `figures`."""
    with tempfile.TemporaryDirectory(prefix="bench-") as base:
        disks = SmallDisks(Path(base, "disks"))
        if disks.missing:
            figures.missing["a loop device"] = disks.missing
            return
        ours = await _measure_cluster(disks, Cluster(Path(base, "ours"), gateways=_GATEWAYS), seconds)
        earlier: dict[str, float] = {}
        if release is not None:
            with figures.unless_missing(BASELINE):
                installed = await asyncio.to_thread(baseline.install, release)
                cluster = releases.InstalledCluster(Path(base, "earlier"), installed, has_group=False, zones=_ZONES)
                earlier = await _measure_cluster(disks, cluster, seconds)
        member = None
        if with_etcd:
            with figures.unless_missing(etcd.NAME):
                member = await _measure_etcd(disks, seconds)

    def note(disk: str) -> str:
        return f"{BASELINE}: {rounded(earlier[disk])} GB a day" if earlier else ""

    what = f"{BACKUPS_PER_S} backups/s:"
    ratio = ours[_PEER] / member if member else None
    compared = f"{rounded(ours[_PEER])} GB a day; etcd: {rounded(member) if member else '-'}; {note(_PEER)}"
    following_max = targets.FOLLOWING_ZONE_GB_PER_DAY_MAX
    figures.targets += [
        Target(f"{what} bytes to a peer's disk ÷ etcd", ratio, targets.PEER_WEAR_TO_ETCD_MAX, False, compared),
        Target(f"{what} GB a day to a following zone's disk", ours[_FOLLOWING], following_max, False, note(_FOLLOWING)),
    ]
    print(f"  the zone that makes all backups: {rounded(ours[_BUSY])} GB a day; {note(_BUSY)}", flush=True)


async def _measure_cluster(disks: SmallDisks, cluster: Cluster, seconds: float) -> dict[str, float]:
    """Return the GB a day at the busiest peer and at each zone."""
    async with started(cluster):
        directories = {name: cluster.wiring.peer_dir(name) / "store" for name in cluster.peers}
        directories |= {name: cluster.wiring.gateway_dir(name) / "data" for name in _GATEWAYS}
        async with _on_own_disks(disks, {cluster.processes[name]: path for name, path in directories.items()}):
            await asyncio.to_thread(cluster.wait_ready, directories)
            async with ImagesApi(cluster.zones[_BUSY]) as api:
                await _back_up(api)
                found = await _wear_gb_per_day(disks, list(directories.values()), partial(_back_up, api), seconds)
    by_name = dict(zip(directories, found, strict=True))
    return {_PEER: max(by_name[name] for name in cluster.peers)} | {
        zone: by_name[name] for name, zone in _GATEWAYS.items()
    }


async def _measure_etcd(disks: SmallDisks, seconds: float) -> float:
    """Return the GB a day at etcd's busiest member. Raises Missing."""
    async with etcd.running() as system:
        directories = {process: process.data_dir for process in system.processes}
        async with _on_own_disks(disks, directories), system.clients(load.LARGE_PUT, _ETCD_CONNECTIONS) as clients:
            idle: asyncio.Queue[load.Client] = asyncio.Queue()
            for client in clients:
                idle.put_nowait(client)

            async def put() -> None:
                client = await idle.get()
                await client()
                idle.put_nowait(client)

            return max(await _wear_gb_per_day(disks, list(directories.values()), partial(_put_as_backup, put), seconds))


@contextlib.asynccontextmanager
async def _on_own_disks(disks: SmallDisks, directories: dict[Process, Path]) -> AsyncIterator[None]:
    """Restart processes with their `directories` on file systems of their own. The block's end kills them."""
    try:
        for process, directory in directories.items():
            process.kill()
            await asyncio.to_thread(disks.move_to_small_disk, directory, _DISK_BYTES)
        for process in directories:
            process.start()
        yield
    finally:
        for process, directory in directories.items():
            process.kill()
            await asyncio.to_thread(disks.move_to_host, directory)


async def _wear_gb_per_day(
    disks: SmallDisks, directories: Sequence[Path], back_up: Callable[[], Coroutine[Any, Any, None]], seconds: float
) -> list[float]:
    """Make `BACKUPS_PER_S` backups for `seconds`, and return what the disk of each directory gets, in GB a day."""
    before = [disks.written_bytes(directory) for directory in directories]
    began = time.monotonic()
    async with asyncio.TaskGroup() as backups:
        for number in range(round(BACKUPS_PER_S * seconds)):
            await asyncio.sleep(began + number / BACKUPS_PER_S - time.monotonic())
            backups.create_task(back_up())
    after = [disks.written_bytes(directory) for directory in directories]
    return [(last - first) / seconds * _DAY_S / 1e9 for first, last in zip(before, after, strict=True)]


async def _back_up(api: ImagesApi) -> None:
    """Make Nova's three writes for a backup: create the image, set a property, and upload."""
    image = {
        "name": "nightly",
        "disk_format": "raw",
        "container_format": "bare",
        "image_type": "backup",
        "backup_type": "daily",
        "instance_uuid": str(uuid.uuid4()),
        "user_id": uuid.uuid4().hex,
        "base_image_ref": str(uuid.uuid4()),
        "hw_disk_bus": "virtio",
    }
    path = "/v2/images/" + (await api.expect(201, "POST", "/v2/images", json=image)).document()["id"]
    await asyncio.sleep(_STEP_S)
    patch = '[{"op": "add", "path": "/image_state", "value": "available"}]'
    await api.expect(200, "PATCH", path, data=patch, headers=_PATCH)
    await asyncio.sleep(_STEP_S)
    await api.expect(204, "PUT", f"{path}/file", data=os.urandom(_DATA_BYTES), headers=OCTETS)


async def _put_as_backup(put: Callable[[], Awaitable[None]]) -> None:
    """Make as many writes as a backup has, equally far apart."""
    await put()
    for _ in range(_WRITES_PER_BACKUP - 1):
        await asyncio.sleep(_STEP_S)
        await put()
