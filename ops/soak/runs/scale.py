"""`scale`: a registry with N images (a million), compared with 10,000 images.

Two clusters answer creates, reads and lists in turn. Then the run measures of the large one: the time from a restart of
all peers to the next acknowledged write; a backup, its verification and a comparison of all peers during writes; the
growth of the databases; and the memory of the peers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from chaos.checker import history
from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import ProcessError
from chaos.faults.kill import kill_and_restart
from chaos.workloads.registry_load import RegistryLoad, disordered_ids
from ops.measure.latencies import spread_ms
from ops.soak.comparison import Side, compare
from ops.soak.images import ZONES, client, filled, image, owner
from ops.soak.load.steady_writes import Writes
from ops.soak.outcome import Outcome
from ops.soak.watch import Watch
from raftreg.client.client import Client
from raftreg.state.images.listing import SORT_KEYS

IMAGES = 1_000_000
SMALL = 10_000
GROWTH_MAX = 1.5
RESTART_MAX_S = 2.0
RESTARTS = 5
MEMORY_MAX_BYTES = 300_000_000
PAGE = 20
RATE = 50.0  # creates per second beside a backup
_BEFORE_S = 8.0
_COMMAND_MAX_S = 600.0
_MIB = 1 << 20

Request = Callable[["Served"], Awaitable[Any]]


@dataclass
class Served(Side):
    """One of the two registries, with a client of its leader."""

    registry: Client = field(kw_only=True)

    def random_number(self) -> int:
        """Return the number of a random image."""
        return self.chance.randint(1, self.images)

    def random_owner(self) -> str:
        return owner(self.chance.randint(1, self.images))


def _page(**fixed: Any) -> Request:
    """Return a request for a page with these filters. It is stale, because a linearizable read adds a round trip."""

    async def request(side: Served) -> None:
        wanted = {name: value(side) if callable(value) else value for name, value in fixed.items()}
        await side.registry.list_images(limit=PAGE, consistency="stale", **wanted)

    return request


async def _create(side: Served) -> None:
    await side.registry.create_image(**image(side.chance.randrange(1 << 40)))


async def _by_number(side: Served) -> None:
    await side.registry.get_image(side.random_number())


async def _by_uuid(side: Served) -> None:
    await side.registry.get_image(side.chance.choice(side.uuids))


REQUESTS: dict[str, Request] = {
    "create": _create,
    "read by number": _by_number,
    "read by UUID": _by_uuid,
    **{f"page by {key}": _page(sort=f"{key}:desc", marker=Served.random_number) for key in SORT_KEYS},
    "page by name, ascending": _page(sort="name:asc", marker=Served.random_number),
    "first page": _page(),
    "page of an owner": _page(owner=Served.random_owner),
    "page of an owner by name": _page(owner=Served.random_owner, sort="name:asc"),
    "page of an owner by size": _page(owner=Served.random_owner, sort="size:desc"),
    "page of an owner by updated_at": _page(owner=Served.random_owner, sort="updated_at:desc"),
    "page of an owner, status, format": _page(owner=Served.random_owner, status="queued", disk_format="qcow2"),
    "page of an owner with a property": _page(owner=Served.random_owner, **{"properties.os_distro": "debian"}),
    "page of public": _page(visibility="public", marker=Served.random_number),
    "page of public by name": _page(visibility="public", sort="name:asc"),
    "page of public, one format, by size": _page(visibility="public", disk_format="raw", sort="size:desc"),
    "page of a format": _page(disk_format="iso", marker=Served.random_number),
    "page of a status by size": _page(status="queued", sort="size:desc", marker=Served.random_number),
    "page of a home zone": _page(home_zone=ZONES[3]),
    "page of a home zone by name": _page(home_zone=ZONES[3], sort="name:desc"),
    "page of a tag": _page(tag="tag4"),
    "page of sizes": _page(size_min=5_000_000_000, size_max=6_000_000_000, sort="size:asc"),
    "page of a name": _page(name="backup of server 17 of project 17", sort="size:desc"),
}


async def run(images: int = IMAGES) -> Outcome:
    """Compare a registry of `images` images with one of SMALL. The first run creates the images."""
    outcome = Outcome("scale", {"images": images, "beside": SMALL})
    async with filled(images, "scale") as base:
        large = Cluster(base, gateways={})
        watch = Watch(large)
        async with filled(SMALL, "scale-small") as small_base:
            small = Cluster(small_base, gateways={})
            async with started(large), started(small), watch.running():
                await _compare(small, large, images, outcome)
        async with started(large), watch.running():
            await _measure_restarts(large, outcome)
            await _measure_backup(large, base / "registry.backup", watch, outcome)
    most = max(max(samples) for samples in watch.memory.values())
    outcome.figures["memory_mib"] = most // _MIB
    outcome.require(most <= MEMORY_MAX_BYTES, f"a peer took more than {MEMORY_MAX_BYTES // 10**6} MB of memory")
    return outcome


# -- requests -----------------------------------------------------------------------------------------------------


async def _compare(small: Cluster, large: Cluster, images: int, outcome: Outcome) -> None:
    async with small.client(at=small.wait_leader()) as at_small, large.client(at=large.wait_leader()) as at_large:
        sides = [Served(SMALL, registry=at_small), Served(images, registry=at_large)]
        for side in sides:
            side.uuids = [(await side.registry.get_image(side.random_number()))["uuid"] for _ in range(200)]
            await _read_through(side)
        await compare(sides[0], sides[1], REQUESTS, outcome)


async def _read_through(side: Served) -> None:
    """Read all images once. The first access to each page of the database after a start is slower."""
    marker: int | None = 0
    while marker is not None:
        page = await side.registry.list_images(
            sort="number:asc", limit=1000, consistency="stale", marker=marker or None
        )
        marker = page["next"]


# -- restart ------------------------------------------------------------------------------------------------------


async def _measure_restarts(cluster: Cluster, outcome: Outcome) -> None:
    async with RegistryLoad(cluster, seed=1, clients=1, kinds=("allocate",)) as load:
        took = [(await kill_and_restart(cluster, load, cluster.peers)).since_start_s for _ in range(RESTARTS)]
    outcome.problems += disordered_ids(history.read(load.history.path))
    outcome.figures |= spread_ms("restart", took)
    outcome.within(max(took) <= RESTART_MAX_S, f"a write took more than {RESTART_MAX_S} s after the start of all peers")


# -- backup and verification while writes go on -------------------------------------------------------------------


async def _measure_backup(cluster: Cluster, file: Path, watch: Watch, outcome: Outcome) -> None:
    leader = await asyncio.to_thread(cluster.wait_leader)
    config = cluster.wiring.peer_dir(next(peer for peer in cluster.peers if peer != leader)) / "raftreg.toml"
    writes = Writes(RATE)
    moments = [time.monotonic()]
    async with client(cluster) as registry, writes.running(registry):
        await asyncio.sleep(_BEFORE_S)
        before = {peer: watch.file[peer][-1] for peer in cluster.peers}
        for command in (
            ("backup", "create", str(file), "--config", str(config)),
            ("backup", "verify", str(file)),
            ("verify", "--config", str(cluster.wiring.registry)),
        ):
            moments.append(time.monotonic())
            try:
                await asyncio.to_thread(cluster.raftreg, *command, timeout_s=_COMMAND_MAX_S)
            except ProcessError as error:
                outcome.problems.append(str(error))
        moments.append(time.monotonic())
        await asyncio.sleep(1)
    growth = max(max(watch.file[peer]) / before[peer] for peer in cluster.peers)
    taken = [round(end - start, 1) for start, end in pairwise(moments[1:])]
    size = (await asyncio.to_thread(file.stat)).st_size
    outcome.figures |= {
        "file_mib": max(before.values()) // _MIB,
        "backup_mib": size // _MIB,
        **dict(zip(("backup_s", "backup_verify_s", "verify_s"), taken, strict=True)),
        "growth": round(growth, 2),
        "writes_before": writes.describe(moments[0], moments[1]),
        "writes_meanwhile": writes.describe(moments[1], moments[-1]),
        "writes_refused": writes.errors,
    }
    outcome.require(growth <= GROWTH_MAX, f"a database grew beyond {GROWTH_MAX} times its size")
    outcome.require(writes.errors == 0, f"{writes.errors} writes were refused")
