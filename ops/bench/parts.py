"""The parts of a run. Each starts its own servers, adds to the figures, and stops them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from chaos.checkout import RUN_DIR
from chaos.cluster.cluster import Cluster
from chaos.cluster.disturbances import Disturbances
from chaos.cluster.wan import namespaces
from ops.bench import (
    archive,
    baseline,
    calls,
    ceph,
    data,
    distance,
    drain,
    empty_server,
    etcd,
    glance,
    images_api,
    live_image,
    load,
    overload,
    overload_figures,
    postgresql,
    registry,
    restricted,
    scrapes,
    shortcuts,
    targets,
    traffic,
    wan,
    wear,
    wrk,
)
from ops.bench.dedup import run as dedup
from ops.bench.faults import run as faults
from ops.bench.images_api import GATEWAY, ZONE
from ops.bench.load import System, Turn, Work
from ops.bench.routes import run as routes
from ops.bench.slow_syncs import delay_syncs
from ops.bench.targets import BASELINE, Comparison, Figures, Target, rounded
from ops.soak import peers, releases
from ops.soak.runs import kills, many_zones

Running = Callable[[], AbstractAsyncContextManager[System[Any]]]

_PROFILES = RUN_DIR / "bench" / "calls"
_OVERLOAD_PLOT = RUN_DIR / "bench" / "overload.svg"
# The part `overload` measures each load for this many turns: in a full run, a client's whole cycle of wait and pause.
_OVERLOAD_TURNS = 8
_WRITERS = 16
# The part `slow-disk` lasts as long as this many turns: in a full run, for twenty commits.
_SLOW_DISK_TURNS = 6
# The part `wear` loads each system for this many turns: in a full run, for six commits of a zone that only follows.
_WEAR_TURNS = 20
# The part `shortcuts` looks for differences of 10 %, so it takes more turns than the others.
_SHORTCUT_TURNS_FACTOR = 3
# The part `traffic` makes this many backups for each turn: in a full run, each of its periods lasts a minute.
_TRAFFIC_BACKUPS_PER_TURN = 5
# What `--steady` repeats. With more creates, an hour would fill a disk.
_STEADY = ((load.CREATE, 1), (load.ID, 64), (load.READ, 256))
_STEADY_TURN_S = 10.0


@dataclass(frozen=True)
class Plan:
    """The size of a run. `works` restricts the turns, and the parts that have works of their own.

    Without `compares`, all other systems are left out; without `has_rivals`, etcd, PostgreSQL and Glance in the
    parts for metadata.
    """

    turns: int
    turn_s: float
    pending_writes: int
    backups_s: float
    zones: int
    kills: int
    data_mib: int
    state_images: int = 20_000
    foreign_images: int = 30_000
    round_trips_ms: tuple[int, ...] = (1, 20, 100)
    steady_s: float = 0.0
    compares: bool = True
    has_rivals: bool = True
    works: tuple[str, ...] = ()
    series: dedup.Size = field(default_factory=dedup.Size)
    wan_size: wan.Size = field(default_factory=wan.Size)
    routes_size: routes.Size = field(default_factory=routes.Size)
    baseline: str = targets.BASELINE_COMMIT

    def to_baseline(self, ratio_min: float | None) -> dict[str, float | None]:
        """Return the least ratio to the earlier release: `ratio_min` for the default release, and 1 for any other."""
        return {BASELINE: ratio_min if self.baseline == targets.BASELINE_COMMIT else 1}


FULL = Plan(turns=3, turn_s=1.5, pending_writes=5000, backups_s=15.0, zones=1000, kills=9, data_mib=512)
QUICK = Plan(
    turns=1,
    turn_s=0.5,
    pending_writes=2000,
    backups_s=5.0,
    zones=100,
    kills=3,
    data_mib=128,
    state_images=10_000,
    foreign_images=3000,
    round_trips_ms=(20,),
    series=dedup.QUICK,
    wan_size=wan.QUICK,
    routes_size=routes.QUICK,
)


async def registry_and_etcd(plan: Plan, figures: Figures) -> None:
    """Compare the registry with the earlier release, etcd, PostgreSQL and the bare server."""
    async with peers.running() as cluster:
        ours = await registry.system(cluster)
        term = await asyncio.to_thread(registry.term, cluster)
        others: dict[str, Running] = {
            BASELINE: partial(baseline.running, plan.baseline, registry.system, has_gateway=False),
            **({etcd.NAME: etcd.running, postgresql.NAME: postgresql.running} if plan.has_rivals else {}),
            empty_server.NAME: partial(empty_server.running, load.READ, has_tls=True),
        }
        await _compare(plan, figures, ours, others, targets.REGISTRY)
        await _run_steady_load(plan, figures, ours)
        figures.elections += await asyncio.to_thread(registry.term, cluster) - term


async def slow_syncs(plan: Plan, figures: Figures) -> None:
    """Compare creates while the disks of all voters are as slow as network storage."""

    @contextlib.asynccontextmanager
    async def slowed(running: Running) -> AsyncIterator[System[Any]]:
        async with running() as system:
            await delay_syncs(system)
            yield system

    others: dict[str, Running] = {
        BASELINE: partial(slowed, partial(baseline.running, plan.baseline, registry.system, has_gateway=False)),
        **({etcd.NAME: partial(slowed, etcd.running)} if plan.has_rivals else {}),
    }
    with figures.unless_missing("strace"):
        async with peers.running() as cluster:
            ours = await registry.system(cluster)
            await delay_syncs(ours)
            await _compare(plan, figures, ours, others, targets.SLOW_SYNCS)


async def disk_wear(plan: Plan, figures: Figures) -> None:
    seconds = _WEAR_TURNS * plan.turn_s
    await wear.measure(figures, seconds, plan.baseline if plan.compares else None, plan.compares and plan.has_rivals)


async def gateway_and_glance(plan: Plan, figures: Figures) -> None:
    """Compare a gateway with the earlier release, Glance and the bare server."""
    async with peers.running(gateways={GATEWAY: ZONE}) as cluster:
        ours = await images_api.gateway(cluster)
        term = await asyncio.to_thread(registry.term, cluster)
        others: dict[str, Running] = {
            BASELINE: partial(baseline.running, plan.baseline, images_api.gateway, has_gateway=True),
            **({glance.NAME: glance.running} if plan.has_rivals else {}),
            empty_server.NAME: partial(empty_server.running, load.GET, has_tls=False),
        }
        with figures.unless_missing(wrk.NAME):
            wrk.find()
        await _compare(plan, figures, ours, others, targets.GATEWAY)
        figures.elections += await asyncio.to_thread(registry.term, cluster) - term
    what = f"CPU time of a GET ÷ {empty_server.NAME}"
    ratios = [
        comparison.ratio(empty_server.NAME, "cpu_us")
        for comparison in figures.comparisons
        if comparison.work == load.GET
    ]
    figures.targets += [Target(what, ratio, targets.GET_CPU_TO_EMPTY_MAX, False) for ratio in ratios]


async def _ours_and_last(plan: Plan, figures: Figures, base: str) -> dict[str, Cluster]:
    """Return a cluster of this checkout and, if possible, one of the last release. Each has a single gateway."""
    clusters = {"ours": Cluster(Path(base, "ours"), gateways={GATEWAY: ZONE})}
    if plan.compares:
        with figures.unless_missing(targets.LAST_RELEASE):
            release = await asyncio.to_thread(baseline.install, releases.PREVIOUS)
            clusters[targets.LAST_RELEASE] = releases.InstalledCluster(Path(base, "last"), release, has_group=False)
    return clusters


async def cost_of_scrapes(plan: Plan, figures: Figures) -> None:
    with tempfile.TemporaryDirectory(prefix="bench-") as base:
        await scrapes.measure(figures, await _ours_and_last(plan, figures, base), plan.zones, plan.turns)


async def python_calls(plan: Plan, figures: Figures) -> None:
    """Count the Python calls for each kind of request, in this checkout and in the last release."""
    with tempfile.TemporaryDirectory(prefix="bench-") as base:
        for name, cluster in (await _ours_and_last(plan, figures, base)).items():
            profiles = await calls.count(cluster)
            calls.save(profiles, _PROFILES / cluster.base.name)
            for key, profile in profiles.items():
                figures.calls.setdefault(key, {})[name] = sum(profile.values())
    create = figures.calls[load.CREATE, calls.LEADER]["ours"]
    figures.targets.append(Target(targets.CREATE_CALLS, create, targets.CREATE_CALLS_MAX, False))
    print(f"  the calls by function are in {_PROFILES}", flush=True)


async def aiohttp_shortcuts(plan: Plan, figures: Figures) -> None:
    """Print what each shortcut through aiohttp's internals gains."""
    with figures.unless_missing(wrk.NAME):
        wrk.find()
        for name, ratio in (await shortcuts.measure(_SHORTCUT_TURNS_FACTOR * plan.turns, plan.turn_s)).items():
            print(f"  CPU time of a GET without the {name} ÷ with it: {ratio:.2f}", flush=True)


async def image_data(plan: Plan, figures: Figures) -> None:
    await data.measure(figures, mib=plan.data_mib, turns=plan.turns, compares=plan.compares, commit=plan.baseline)


async def deduplication(plan: Plan, figures: Figures) -> None:
    await dedup.measure(figures, plan.series, plan.works)


async def data_in_ceph(plan: Plan, figures: Figures) -> None:
    await ceph.measure(figures, mib=plan.data_mib, turns=plan.turns, compares=plan.compares)


async def _compare(
    plan: Plan,
    figures: Figures,
    ours: System[Any],
    others: Mapping[str, Running],
    ratios: Mapping[tuple[Work, int], float | None],
) -> None:
    """Start the other systems, and measure each work of `ratios` on all systems that support it."""
    async with contextlib.AsyncExitStack() as stack:
        systems = [ours]
        for name, running in others.items() if plan.compares else ():
            with figures.unless_missing(name):
                systems.append(await stack.enter_async_context(running()))
        figures.versions |= {system.name: system.version for system in systems}
        for (work, clients), ratio_min in ratios.items():
            if plan.works and work.key not in plan.works:
                continue
            turn = wrk.turn if work in ours.reads and wrk.NAME not in figures.missing else load.turn
            turns = {
                system.name: partial(turn, system, work, clients, plan.turn_s)
                for system in systems
                if work in {*system.requests, *system.shared}
            }
            ratios_min = dict.fromkeys(name for name in others if name in turns) | plan.to_baseline(ratio_min)
            if etcd.NAME in turns:
                ratios_min[etcd.NAME] = targets.TO_ETCD[work, clients]
            await _measure_in_turns(plan, figures, Comparison(work, clients, {}, ratios_min), turns)
            figures.load_s += plan.turns * plan.turn_s


async def _measure_in_turns(
    plan: Plan, figures: Figures, comparison: Comparison, turns: Mapping[str, Callable[[], Awaitable[Turn]]]
) -> None:
    """Measure the systems alternately, so that a slow moment of the machine hits all."""
    for number in range(plan.turns):
        for name in reversed(list(turns)) if number % 2 else turns:
            comparison.turns.setdefault(name, []).append(await turns[name]())
    figures.add(comparison)
    rates = ", ".join(f"{name} {rounded(turn.per_s)}/s" for name, turn in comparison.medians.items())
    print(f"  {comparison.title}: {rates}", flush=True)


async def _run_steady_load(plan: Plan, figures: Figures, ours: System[Any]) -> None:
    """Keep the registry under load for `plan.steady_s`, so that elections can be counted."""
    works = itertools.cycle(_STEADY)
    left_s = plan.steady_s
    while left_s > 0:
        seconds = min(left_s, _STEADY_TURN_S)
        turn = await load.turn(ours, *next(works), seconds)
        if turn.errors:
            figures.problems.append(f"steady load: {turn.errors} errors, first {turn.first_error}")
        figures.load_s += seconds
        left_s -= seconds


async def drain_after_outage(plan: Plan, figures: Figures) -> None:
    async with contextlib.AsyncExitStack() as stack:
        clusters = {images_api.NAME: await stack.enter_async_context(peers.running(gateways={GATEWAY: ZONE}))}
        if plan.compares:
            with figures.unless_missing(BASELINE):
                clusters[BASELINE] = await stack.enter_async_context(baseline.cluster(plan.baseline, has_gateway=True))
        turns = {
            name: partial(drain.measure_turn, cluster, await images_api.gateway(cluster), plan.pending_writes)
            for name, cluster in clusters.items()
        }
        await _measure_in_turns(
            plan, figures, Comparison(load.DRAIN, 1, {}, plan.to_baseline(targets.DRAIN_RATIO_MIN)), turns
        )
        created = plan.turns * plan.pending_writes
        for name, cluster in clusters.items():
            if (arrived := await drain.count_arrived(cluster)) != created:
                figures.problems.append(f"{name}: after the drain the registry has {arrived} images of {created}")


async def state(plan: Plan, figures: Figures) -> None:
    """Measure the bytes of the replicated state for a live and for a deleted image."""
    live = await asyncio.to_thread(live_image.measure, plan.state_images)
    deleted = await asyncio.to_thread(lambda: list(archive.measure(plan.state_images))[-1])
    note = f"of {plan.state_images:,} backups"
    figures.targets += [
        Target("state for a live image, bytes", live.image_bytes, live_image.TARGET_BYTES, False, note),
        Target("state for a deleted image, bytes", deleted["state_bytes"], targets.DELETED_BYTES_MAX, False, note),
    ]


async def distant_peers(plan: Plan, _figures: Figures) -> None:
    """Print latency and throughput with delay between the peers. These figures have no target."""
    distances, create_bytes = await distance.measure(plan.round_trips_ms, plan.turn_s)
    for result in distances:
        print(f"  {result.describe()}")
    print(f"  a create adds {rounded(create_bytes)} bytes to the log", flush=True)


async def slow_links(plan: Plan, figures: Figures) -> None:
    await wan.measure(figures, plan.wan_size, plan.works)


async def link_traffic(plan: Plan, figures: Figures) -> None:
    """Print the bytes on a connected zone's link. These figures have no target."""
    if reason := namespaces.missing_prerequisite():
        figures.missing["traffic"] = reason
        return
    with namespaces.private_network():
        measured = await traffic.measure(_TRAFFIC_BACKUPS_PER_TURN * plan.turns)
    for line in measured.describe():
        print(f"  {line}", flush=True)


async def restricted_zone(plan: Plan, figures: Figures) -> None:
    await restricted.measure(figures, plan.foreign_images, plan.turns)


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
                *(load.send_for(clients, _SLOW_DISK_TURNS * plan.turn_s) for clients in (readers, writers))
            )
        disk.set(GATEWAY)
    figures.problems += [
        f"beside slow syncs: {responses.failures[0]}" for responses in (reads, writes) if responses.errors
    ]
    if 1000 * min(writes.took) < targets.SLOW_SYNC_MS:
        figures.problems.append("a create was acknowledged in less time than a sync takes")
    note = f"{len(reads.took):,} GETs; a create took {1000 * statistics.median(writes.took):.0f} ms"
    return 1000 * max(reads.took), note


async def backups(plan: Plan, figures: Figures) -> None:
    """Measure the leader's CPU use while many simulated zones take backups."""
    outcome = await many_zones.run(plan.zones, plan.backups_s, plan.backups_s)
    # A leader that got less than the whole load would look too good.
    figures.problems += outcome.problems + [
        missed for missed in outcome.slow if not missed.startswith("the leader took")
    ]
    found = outcome.figures
    what = f"12 backups/s through {plan.zones:,} simulated gateways: cores of the leader"
    note = outcome.skipped or (
        f"a follower: {found['follower_cores']}; started together, {found['start_degraded']} degraded; "
        f"{found['computed_zones']:,} zones: {found['computed_leader_cores']} (computed)"
    )
    figures.targets.append(Target(what, found.get("leader_cores"), targets.LEADER_CORES_MAX, False, note))


async def failover(plan: Plan, figures: Figures) -> None:
    """Measure the pause of writes after the leader is killed."""
    outcome = await kills.run(plan.kills)
    figures.problems += outcome.problems
    pauses = outcome.figures["pauses"]
    note = f"median of {len(pauses)}, {min(pauses):.2f} to {max(pauses):.2f}"
    figures.targets.append(Target(targets.FAILOVER, statistics.median(pauses), targets.FAILOVER_S_MAX, False, note))


async def past_saturation(plan: Plan, figures: Figures) -> None:
    period_s = _OVERLOAD_TURNS * plan.turn_s
    await overload.measure(figures, plan.works, period_s, compares=plan.compares, has_rivals=plan.has_rivals)
    if figures.overload:
        _OVERLOAD_PLOT.parent.mkdir(parents=True, exist_ok=True)
        _OVERLOAD_PLOT.write_text(overload_figures.plot(figures.overload), encoding="utf-8")
        print(f"  the plot is in {_OVERLOAD_PLOT}", flush=True)


async def all_routes(plan: Plan, figures: Figures) -> None:
    commit = targets.PAGE_BASELINE_COMMIT if plan.baseline == targets.BASELINE_COMMIT else plan.baseline
    await routes.measure(figures, plan.routes_size, plan.works, commit if plan.compares else None)


async def pauses_under_faults(plan: Plan, figures: Figures) -> None:
    await faults.measure(figures, plan.works, trials=plan.turns, with_etcd=plan.compares and plan.has_rivals)


PARTS: dict[str, Callable[[Plan, Figures], Awaitable[None]]] = {
    "registry": registry_and_etcd,
    "slow-syncs": slow_syncs,
    "wear": disk_wear,
    "gateway": gateway_and_glance,
    "calls": python_calls,
    "scrapes": cost_of_scrapes,
    "shortcuts": aiohttp_shortcuts,
    "data": image_data,
    "dedup": deduplication,
    "drain": drain_after_outage,
    "state": state,
    "distance": distant_peers,
    "wan": slow_links,
    "traffic": link_traffic,
    "restricted": restricted_zone,
    "ceph": data_in_ceph,
    "slow-disk": slow_disk,
    "backups": backups,
    "failover": failover,
    "faults": pauses_under_faults,
    "overload": past_saturation,
    "routes": all_routes,
}
