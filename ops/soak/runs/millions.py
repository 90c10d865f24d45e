"""`millions`: one peer and one gateway on default settings with N images (7 million), beside a pair with a hundredth.

The peer is loaded. A new gateway copies it, while it is backed up and the backup is restored elsewhere. Then the costs
of requests are compared. That takes over an hour and 50 GB. A run that ended early resumes with its unfinished phases.
One that passes leaves only figures and logs; remove their directory to measure again. One that misses a bound keeps its
stores, and the next run compares the costs again.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import sys
import time
from collections.abc import Awaitable, Callable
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
from raftreg.listeners import gc_tuning
from raftreg.state.encoding import tables
from raftreg.storage.durable import replace_file
from raftreg.storage.identity import store_path

IMAGES = 7_000_000
SMALL_MIN = 1000
RATIO_MAX = 1.5
_COMMAND_MAX_S = 7200.0
_REQUEST_MAX_S = 60.0
_SAY_EVERY_S = 30.0
_SAMPLED_IMAGES = 1000

Figures = dict[str, Any]


async def run(images: int = IMAGES, directory: Path = RUN_DIR / "soak") -> Outcome:
    if sys.platform != "linux":
        return Outcome("millions", skipped="it reads processor times from /proc")
    base = directory / f"millions-{images}"
    small, large, restored = (
        Pair(Cloud(max(SMALL_MIN, count)), Cluster(base / name, peers=(PEER,), gateways={GATEWAY: ZONE}))
        for name, count in (("small", images // 100), ("large", images), ("restored", images))
    )
    file = base / "figures.json"
    done: dict[str, Figures] = json.loads(file.read_bytes()) if file.exists() else {}

    async def phase(name: str, work: Callable[..., Awaitable[Figures]], *pairs: Pair) -> None:
        if name not in done:
            _say(f"{name} begins")
            began = time.monotonic()
            used_s = sum(os.times()[:4])  # with the children that have ended
            found = await work(*pairs)
            done[name] = {"s": round(time.monotonic() - began), "cpu_s": round(sum(os.times()[:4]) - used_s), **found}
            replace_file(file, json.dumps(done, indent=1))
        _say(f"{name} is done, as {file} records: {done[name]}")

    async def back_up_and_restore() -> None:
        await phase("backup", _back_up, large)
        await phase("restore", _restore, large, restored)

    await phase("small load", _load, small)
    await phase("load", _load, large)
    if "costs" not in done or _missed_targets(done["costs"]):
        done.pop("costs", None)
        async with started(small.cluster, gateways_run=False), started(large.cluster, gateways_run=False):
            copies = phase("small copy", _copy, small), phase("copy", _copy, large)
            for failure in await asyncio.gather(*copies, back_up_and_restore(), return_exceptions=True):
                if failure is not None:  # the others have not lost their work
                    raise failure
            await phase("costs", _compare, small, large)
    _backup_file(large).unlink(missing_ok=True)
    outcome = Outcome("millions", {"images": large.cloud.images, "beside": small.cloud.images, "phases": done})
    outcome.slow += _missed_targets(done["costs"])
    if outcome.slow:
        _say(f"the stores are kept for another run; remove {base} to free the disk")
    else:
        _erase(small)
        _erase(large)
    return outcome


def _missed_targets(costs: Figures) -> list[str]:
    ratios = {name: cost["ratio"] for name, cost in costs["requests"].items()}
    return [f"{name} costs {ratio} times as much" for name, ratio in ratios.items() if ratio > RATIO_MAX]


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
        for zone in (*ZONES, ZONE):
            await registry.register_zone(zone, all_projects=True)
    gc_tuning.freeze_loaded_objects()  # as a peer does
    reported_at = time.monotonic()
    with contextlib.closing(kept_backups.load(pair.cloud, config.load(cluster.wiring.peer_dir(PEER)))) as commits:
        for images, used_bytes in commits:
            await asyncio.sleep(0)  # lets a signal end the run
            if time.monotonic() - reported_at > _SAY_EVERY_S:
                reported_at = time.monotonic()
                _say(f"{images:,} images, {used_bytes >> 20:,} MiB, {time.process_time():.0f} s of processor time")
    async with started(cluster, gateways_run=False), cluster.client(_REQUEST_MAX_S) as registry:
        database = (await registry.status())["db"]
    return {name: database[name] for name in ("used_bytes", "file_bytes", "soft_limit_bytes")}


async def _back_up(pair: Pair) -> Figures:
    file = _backup_file(pair)
    file.unlink(missing_ok=True)
    command = ("backup", "create", file, "--config", pair.cluster.wiring.peer_dir(PEER))
    await asyncio.to_thread(pair.cluster.raftreg, *command, timeout_s=_COMMAND_MAX_S)
    return {"bytes": file.stat().st_size}


async def _wait_online(cluster: Cluster) -> Figures:
    """Start the gateway unless it was started before, and return its status once it is online."""
    if cluster.processes[GATEWAY].identity is None:
        cluster.start_process(GATEWAY)
    reported_at = time.monotonic()
    while (status := await asyncio.to_thread(cluster.gateway_status, GATEWAY) or {}).get("state") != "online":
        if ended := [process for process in cluster.processes.values() if not process.running]:
            raise ProcessError(ended[0].ending())
        if time.monotonic() - reported_at > _SAY_EVERY_S:
            reported_at = time.monotonic()
            _say(", ".join(f"{name} {status.get(name)}" for name in ("bulk_copy", "store_used_bytes", "errors")))
        await asyncio.sleep(1)
    return status


async def _copy(pair: Pair) -> Figures:
    status = await _wait_online(pair.cluster)
    processes = pair.cluster.processes
    if status["catalogue_images"] != pair.cloud.images or status["quarantined"]:
        raise RuntimeError(f"the gateway lacks some of {pair.cloud.images} images: {status}")
    times = {"cpu_s": processes[GATEWAY].cpu_s, "peer_cpu_s": processes[PEER].cpu_s}
    return {"used_bytes": status["store_used_bytes"], **times}


async def _compare(small: Pair, large: Pair) -> Figures:
    for pair in (small, large):
        await _wait_online(pair.cluster)
    costs = await request_costs.compare(small, large, _say)
    memory = {name: anonymous_bytes(process) >> 20 for name, process in large.cluster.processes.items()}
    return {"requests": costs, "memory_mib": memory}


async def _restore(original: Pair, pair: Pair) -> Figures:
    """Restore the original's backup into a peer with the same certificates at other addresses, and verify it."""
    cloud = pair.cloud
    cluster = pair.cluster
    shutil.rmtree(cluster.base, ignore_errors=True)
    left_out = shutil.ignore_patterns("store", "data", "logs", "cluster.json", "*.backup")
    shutil.copytree(original.cluster.base, cluster.base, ignore=left_out)
    cluster.prepare()
    command = ("restore", _backup_file(original), cluster.wiring.peer_dir(PEER), "--yes")
    await asyncio.to_thread(cluster.raftreg, *command, timeout_s=_COMMAND_MAX_S)
    with stored_peer.opened(config.load(cluster.wiring.peer_dir(PEER))) as store:
        images = tables.read_head(store.view()).images
    async with started(cluster, gateways_run=False), cluster.client(_REQUEST_MAX_S) as registry:
        for place in range(cloud.images - 1, -1, -cloud.images // _SAMPLED_IMAGES):
            sent = cloud.create(place, 0)
            image = dict(await registry.get_image(cloud.uuid(place)))
            locations = [{**location, "status": "active"} for location in sent["locations"]]
            if image != image | sent["attributes"] | {"properties": sent["properties"], "locations": locations}:
                raise RuntimeError(f"the restored {image} is not what {sent} has created")
        await registry.create_image(attributes={"name": "after the restore"})
        status = await registry.status()
    if images != cloud.images or status["errors"]:
        raise RuntimeError(f"the restored registry has {images} images of {cloud.images}: {status}")
    _erase(pair)
    return {"used_bytes": status["db"]["used_bytes"], "epoch": status["epoch"]}
