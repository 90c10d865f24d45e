"""`millions`: one peer and one gateway on default settings with N images (7 million), beside a pair with a hundredth.

The phases are: load the peer, back it up, let a new gateway copy it, compare the cost of requests, and restore the
backup. They take an hour and 50 GB. A run that ended early resumes with its unfinished phase. At the end only the
figures and logs are left; remove their directory to measure again.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

from chaos.checkout import RUN_DIR
from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import ProcessError
from ops.soak.images import ZONES
from ops.soak.load import kept_backups, request_costs
from ops.soak.load.kept_backups import Cloud
from ops.soak.load.request_costs import GATEWAY, PEER, ZONE, Pair
from ops.soak.outcome import Outcome
from ops.soak.watch import anonymous_bytes
from raftreg import config, stored_peer
from raftreg.listeners import garbage
from raftreg.state import tables
from raftreg.storage.durable import replace_file
from raftreg.storage.identity import store_path

IMAGES, SMALL_MIN, RATIO_MAX = 7_000_000, 1000, 1.5
_COMMAND_MAX_S, _REQUEST_MAX_S, _SAY_EVERY_S = 7200.0, 60.0, 30.0
_SAMPLED_IMAGES = 1000

Figures = dict[str, Any]


async def run(images: int = IMAGES, directory: Path = RUN_DIR / "soak") -> Outcome:
    if sys.platform != "linux":
        return Outcome("millions", skipped="it reads processor times from /proc")
    base = directory / f"millions-{images}"
    small, large = (
        Pair(Cloud(max(SMALL_MIN, count)), Cluster(base / name, peers=(PEER,), gateways={GATEWAY: ZONE}))
        for name, count in (("small", images // 100), ("large", images))
    )
    phases: dict[str, Callable[[], Awaitable[Figures]]] = {
        "small load": lambda: _load(small), "load": lambda: _load(large), "backup": lambda: _back_up(large),
        "small copy": lambda: _copy(small), "copy": lambda: _copy(large), "costs": lambda: _compare(small, large),
        "restore": lambda: _restore(large),
    }  # fmt: skip
    file = base / "figures.json"
    done: dict[str, Figures] = json.loads(file.read_bytes()) if file.exists() else {}
    for name, phase in phases.items():
        if name not in done:
            _say(f"{name} begins")
            began, used_s = time.monotonic(), sum(os.times()[:4])
            done[name] = await phase()
            done[name] |= {"s": round(time.monotonic() - began), "cpu_s": round(sum(os.times()[:4]) - used_s)}
            replace_file(file, json.dumps(done, indent=1))
        _say(f"{name} is done, as {file} records: {done[name]}")
    for pair in (small, large):
        _erase(pair)
        _backup_file(pair).unlink(missing_ok=True)
    outcome = Outcome("millions", {"images": large.cloud.images, "beside": small.cloud.images, **done})
    for name, cost in done["costs"]["requests"].items():
        outcome.within(cost["ratio"] <= RATIO_MAX, f"{name} costs {cost['ratio']} times as much")
    return outcome


def _say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def _backup_file(pair: Pair) -> Path:
    return pair.cluster.base / "registry.backup"


def _erase(pair: Pair) -> None:
    wiring = pair.cluster.wiring
    for path in (store_path(wiring.peer_dir(PEER)), wiring.gateway_dir(GATEWAY) / "data"):
        shutil.rmtree(path, ignore_errors=True)


async def _load(pair: Pair) -> Figures:
    async with started(pair.cluster, gateways_run=False) as cluster, cluster.client(_REQUEST_MAX_S) as registry:
        for zone in ZONES:
            await registry.register_zone(zone)
    garbage.spare_long_lived()  # as a peer does
    said = time.monotonic()
    with contextlib.closing(kept_backups.load(pair.cloud, config.load(cluster.wiring.peer_dir(PEER)))) as commits:
        for images, used_bytes in commits:
            await asyncio.sleep(0)  # lets a signal end the run
            if time.monotonic() - said > _SAY_EVERY_S:
                said = time.monotonic()
                _say(f"{images:,} images, {used_bytes >> 20:,} MiB, {time.process_time():.0f} s of processor time")
    async with started(cluster, gateways_run=False), cluster.client(_REQUEST_MAX_S) as registry:
        database = (await registry.status())["db"]
    return {name: database[name] for name in ("used_bytes", "file_bytes", "soft_limit_bytes")}


async def _back_up(pair: Pair) -> Figures:
    file = _backup_file(pair)
    file.unlink(missing_ok=True)
    async with started(pair.cluster, gateways_run=False) as cluster:
        command = ("backup", "create", file, "--config", cluster.wiring.peer_dir(PEER))
        await asyncio.to_thread(cluster.raftreg, *command, timeout_s=_COMMAND_MAX_S)
    return {"bytes": file.stat().st_size}


@contextlib.asynccontextmanager
async def _online(pair: Pair) -> AsyncIterator[Figures]:
    """Run peer and gateway. The block begins when the gateway is online, and gets its status."""
    async with started(pair.cluster, gateways_run=False) as cluster:
        cluster.start_process(GATEWAY)
        said = time.monotonic()
        while (status := await asyncio.to_thread(cluster.gateway_status, GATEWAY) or {}).get("state") != "online":
            if ended := [process for process in cluster.processes.values() if not process.running]:
                raise ProcessError(ended[0].ending())
            if time.monotonic() - said > _SAY_EVERY_S:
                said = time.monotonic()
                _say(", ".join(f"{name} {status.get(name)}" for name in ("bulk_copy", "store_used_bytes", "errors")))
            await asyncio.sleep(1)
        yield status


async def _copy(pair: Pair) -> Figures:
    async with _online(pair) as status:
        if status["catalogue_images"] != pair.cloud.images or status["quarantined"]:
            raise RuntimeError(f"the gateway lacks some of {pair.cloud.images} images: {status}")
        return {"used_bytes": status["store_used_bytes"], "peer_cpu_s": pair.cluster.processes[PEER].cpu_s}


async def _compare(small: Pair, large: Pair) -> Figures:
    async with _online(small), _online(large):
        costs = await request_costs.compare(small, large, _say)
        memory = {name: anonymous_bytes(process) >> 20 for name, process in large.cluster.processes.items()}
    return {"requests": costs, "memory_mib": memory}


async def _restore(pair: Pair) -> Figures:
    cloud, cluster = pair.cloud, pair.cluster
    _erase(pair)
    command = ("restore", _backup_file(pair), cluster.wiring.peer_dir(PEER), "--yes")
    await asyncio.to_thread(cluster.raftreg, *command, timeout_s=_COMMAND_MAX_S)
    with stored_peer.opened(config.load(cluster.wiring.peer_dir(PEER))) as store:
        images = tables.read_head(store.view()).images
    async with started(cluster, gateways_run=False), cluster.client(_REQUEST_MAX_S) as registry:
        for place in range(cloud.images - 1, -1, -cloud.images // _SAMPLED_IMAGES):
            sent, image = cloud.create(place, 0), dict(await registry.get_image(cloud.uuid(place)))
            locations = [{**location, "status": "active"} for location in sent["locations"]]
            if image != image | sent["attributes"] | {"properties": sent["properties"], "locations": locations}:
                raise RuntimeError(f"the restored {image} is not what {sent} has created")
        await registry.create_image(attributes={"name": "after the restore"})
        status = await registry.status()
    if images != cloud.images or status["errors"]:
        raise RuntimeError(f"the restored registry has {images} images of {cloud.images}: {status}")
    return {"used_bytes": status["db"]["used_bytes"], "epoch": status["epoch"]}
