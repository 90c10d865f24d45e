"""The parts of a run. Each starts its own servers, adds to the figures, and stops them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chaos.cluster.cluster import Cluster
from chaos.cluster.disturbances import Disturbances
from chaos.cluster.readout import registry_images
from chaos.workloads.images_api import ImagesApi
from ops.bench import ceph, data, dedup, empty_server, etcd, glance, images_api, load, registry, targets
from ops.bench.images_api import DRAINED_MAX_S, GATEWAY, LOOK_S, ZONE
from ops.bench.load import System, Work
from ops.bench.targets import Comparison, Figures, Target, rounded
from ops.soak import peers
from ops.soak.runs import kills, many_gateways

_WRITERS = 16
# The part `slow-disk` lasts as long as so many turns: in a full run, for twenty commits.
_SLOW_DISK_TURNS = 6
# What `--steady` repeats. With more creates, an hour would fill a disk.
_STEADY = ((load.CREATE, 1), (load.ID, 64), (load.READ, 256))
_STEADY_TURN_S = 10.0


@dataclass(frozen=True)
class Plan:
    """The size of a run. Without `compares`, etcd and Glance are left out; `works` restricts the turns by name."""

    turns: int
    turn_s: float
    pending_writes: int
    backups_s: float
    kills: int
    data_mib: int
    steady_s: float = 0.0
    compares: bool = True
    works: tuple[str, ...] = ()
    series: dedup.Size = field(default_factory=dedup.Size)


FULL = Plan(turns=3, turn_s=1.5, pending_writes=20_000, backups_s=15.0, kills=9, data_mib=512)
QUICK = Plan(
    turns=1,
    turn_s=0.5,
    pending_writes=5000,
    backups_s=5.0,
    kills=3,
    data_mib=128,
    series=dedup.Size(days=9, disk_mib=64, at_once=30),
)


async def registry_and_etcd(plan: Plan, figures: Figures) -> None:
    async with peers.running() as cluster:
        ours = await registry.system(cluster)
        term = await asyncio.to_thread(registry.term, cluster)
        await _compare(plan, figures, ours, etcd.NAME, etcd.running, targets.REGISTRY, load.READ)
        await _steady(plan, figures, ours)
        figures.elections += await asyncio.to_thread(registry.term, cluster) - term


async def gateway_and_glance(plan: Plan, figures: Figures) -> None:
    async with peers.running(gateways={GATEWAY: ZONE}) as cluster:
        ours = await images_api.gateway(cluster)
        term = await asyncio.to_thread(registry.term, cluster)
        await _compare(plan, figures, ours, glance.NAME, glance.running, targets.GATEWAY, load.GET)
        figures.elections += await asyncio.to_thread(registry.term, cluster) - term


async def image_data(plan: Plan, figures: Figures) -> None:
    await data.measure(figures, mib=plan.data_mib, turns=plan.turns, compares=plan.compares)


async def deduplication(plan: Plan, figures: Figures) -> None:
    await dedup.measure(figures, plan.series)


async def data_in_ceph(plan: Plan, figures: Figures) -> None:
    await ceph.measure(figures, mib=plan.data_mib, turns=plan.turns, compares=plan.compares)


async def _compare(
    plan: Plan,
    figures: Figures,
    ours: System[Any],
    other: str,
    running: Callable[[], AbstractAsyncContextManager[System[Any]]],
    ratios: Mapping[tuple[Work, int], float | None],
    cheapest: Work,
) -> None:
    """Measure both systems in turns, so that a slow moment of the machine hits both. An empty server takes part in the
    turns of the `cheapest` work."""
    async with contextlib.AsyncExitStack() as stack:
        systems = [ours]
        if plan.compares:
            with figures.unless_missing(other):
                systems.append(await stack.enter_async_context(running()))
            with figures.unless_missing(empty_server.NAME):
                empty = empty_server.running(cheapest, has_tls=ours.name == registry.NAME)
                systems.append(await stack.enter_async_context(empty))
        figures.versions |= {system.name: system.version for system in systems}
        for (work, clients), ratio_min in ratios.items():
            if plan.works and work.key not in plan.works:
                continue
            able = [system for system in systems if work in system.requests]
            comparison = Comparison(work, clients, {system.name: [] for system in able}, {other: ratio_min})
            for number in range(plan.turns):
                for system in reversed(able) if number % 2 else able:
                    comparison.turns[system.name].append(await load.turn(system, work, clients, plan.turn_s))
                figures.load_s += plan.turn_s
            figures.add(comparison)
            rates = ", ".join(f"{name} {rounded(turn.per_s)}/s" for name, turn in comparison.medians.items())
            print(f"  {comparison.title}: {rates}", flush=True)


async def _steady(plan: Plan, figures: Figures, ours: System[Any]) -> None:
    works, left_s = itertools.cycle(_STEADY), plan.steady_s
    while left_s > 0:
        seconds = min(left_s, _STEADY_TURN_S)
        turn = await load.turn(ours, *next(works), seconds)
        if turn.errors:
            figures.problems.append(f"steady load: {turn.errors} errors, first {turn.first_error}")
        figures.load_s += seconds
        left_s -= seconds


async def drain(plan: Plan, figures: Figures) -> None:
    """Create images in a zone while the registry is stopped, then start the registry."""
    async with peers.running(gateways={GATEWAY: ZONE}) as cluster:
        gateway = await images_api.gateway(cluster)
        await asyncio.to_thread(cluster.kill, *cluster.peers)
        async with gateway.clients(load.POST, _WRITERS) as clients:
            answers = await load.answers_of(clients, range(plan.pending_writes), DRAINED_MAX_S)
        if answers.errors:
            figures.problems.append(f"creates during the outage: {answers.errors} errors, first {answers.failures[0]}")
        per_s = await _drained_per_s(cluster)
        async with cluster.client() as client:
            stored, acknowledged = len(await registry_images(client)), load.STORED + len(answers.took)
    if stored != acknowledged:
        figures.problems.append(f"after the drain the registry has {stored} images of {acknowledged}")
    note = f"{len(answers.took):,} pending creates"
    figures.targets.append(Target("drain after an outage, writes/s", per_s, targets.DRAINED_PER_S_MIN, True, note))


async def _drained_per_s(cluster: Cluster) -> float:
    """From the last look that finds the queue untouched to the first one that finds it empty."""
    async with ImagesApi(cluster.zones[ZONE]) as api, asyncio.timeout(DRAINED_MAX_S):
        began, pending = time.monotonic(), int((await peers.status_of(api))["queue_depth"])
        await asyncio.to_thread(cluster.start_processes, cluster.peers)
        while depth := (await peers.status_of(api))["queue_depth"]:
            if depth == pending:
                began = time.monotonic()
            await asyncio.sleep(LOOK_S)
        return pending / (time.monotonic() - began)


async def slow_disk(plan: Plan, figures: Figures) -> None:
    """Read images at a gateway while others are created there, and each of its syncs is delayed."""
    what = f"longest GET while each sync takes {targets.SLOW_SYNC_MS} ms, ms"
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        disk = Disturbances(Path(directory))
        longest_ms, note = (None, disk.missing) if disk.missing else await _longest_get_ms(disk, plan, figures)
    figures.targets.append(Target(what, longest_ms, targets.GET_BESIDE_SLOW_SYNC_MS_MAX, False, note))


async def _longest_get_ms(disk: Disturbances, plan: Plan, figures: Figures) -> tuple[float, str]:
    async with peers.running(gateways={GATEWAY: ZONE}, gateways_run=False) as cluster:
        cluster.start_process(GATEWAY, disk.environment(GATEWAY))
        await asyncio.to_thread(cluster.wait_ready, [GATEWAY])
        gateway = await images_api.gateway(cluster)
        disk.set(GATEWAY, sync_delay_ms=targets.SLOW_SYNC_MS)
        async with gateway.clients(load.GET, 1) as readers, gateway.clients(load.POST, _WRITERS) as writers:
            reads, writes = await asyncio.gather(
                *(load.answers_for(clients, _SLOW_DISK_TURNS * plan.turn_s) for clients in (readers, writers))
            )
        disk.set(GATEWAY)
    figures.problems += [f"beside slow syncs: {answers.failures[0]}" for answers in (reads, writes) if answers.errors]
    if 1000 * min(writes.took) < targets.SLOW_SYNC_MS:
        figures.problems.append("a create was acknowledged in less time than a sync takes")
    note = f"{len(reads.took):,} GETs; a create took {1000 * statistics.median(writes.took):.0f} ms"
    return 1000 * max(reads.took), note


async def backups(plan: Plan, figures: Figures) -> None:
    phase = many_gateways.DAILY_BACKUPS
    outcome = await many_gateways.run(phases=[phase], phase_s=plan.backups_s)
    # A leader that got less than the whole load would look too good.
    figures.problems += outcome.problems + outcome.slow
    cores, follower = (outcome.figures[f"{phase.name}_{peer}_cpu"] for peer in ("leader", "follower"))
    what = f"{phase.rate} backups/s through {many_gateways.GATEWAYS} gateways: cores of the leader"
    note = f"a follower: {follower}" if cores else "needs Linux"
    figures.targets.append(Target(what, cores or None, targets.LEADER_CORES_MAX, False, note))


async def failover(plan: Plan, figures: Figures) -> None:
    outcome = await kills.run(plan.kills)
    figures.problems += outcome.problems
    pauses = outcome.figures["pauses"]
    what = "SIGKILL of the leader to the next write, s"
    note = f"median of {len(pauses)}, {min(pauses):.2f} to {max(pauses):.2f}"
    figures.targets.append(Target(what, statistics.median(pauses), targets.FAILOVER_S_MAX, False, note))


PARTS: dict[str, Callable[[Plan, Figures], Awaitable[None]]] = {
    "registry": registry_and_etcd,
    "gateway": gateway_and_glance,
    "data": image_data,
    "dedup": deduplication,
    "drain": drain,
    "ceph": data_in_ceph,
    "slow-disk": slow_disk,
    "backups": backups,
    "failover": failover,
}
