"""Measures the pauses. Each trial starts a new cluster of each system, and injects one fault into both at once."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from chaos import config
from chaos.checker.validators.availability import longest_pause_s
from chaos.cluster.small_disks import SmallDisks
from chaos.cluster.wan import namespaces
from ops.bench import etcd, programs
from ops.bench.faults import network
from ops.bench.faults.clusters import Cluster, Etcd, Registry
from ops.bench.faults.injection import FAULTS, Fault, Victims
from ops.bench.faults.network import Network
from ops.bench.faults.writer import INTERVAL_S, Writer
from ops.bench.load import Missing
from ops.bench.targets import FaultPauses, Figures, Pause

WORKS = tuple(fault.key for fault in FAULTS)
# The writer opens its connections, and the voters measure their links.
_WARM_UP_S = 1.0

Systems = Sequence[type[Cluster[Any]]]


async def measure(figures: Figures, works: Sequence[str], *, trials: int, with_etcd: bool) -> None:
    """Measure the named faults, or all for no names."""
    with figures.unless_missing("faults"), tempfile.TemporaryDirectory(prefix="bench-") as directory:
        base = Path(directory)
        disks = SmallDisks(base / "disks")
        if reason := namespaces.missing_prerequisite() or disks.missing:
            raise Missing(reason)
        systems: Systems = [Registry]
        if with_etcd:
            with figures.unless_missing(etcd.NAME):
                figures.versions[etcd.NAME] = etcd.version(etcd.install())
                systems = [Registry, Etcd]
        names = [f"{system.name}-{member}" for system in systems for member in etcd.MEMBERS]
        with network.entered(base, names) as routed:
            for fault in FAULTS:
                if works and fault.key not in works:
                    continue
                results = [await _run_trial(fault, systems, routed, disks) for _ in range(trials)]
                pauses = FaultPauses(fault.title, *zip(*results, strict=True))
                figures.pauses.append(pauses)
                print(f"  {pauses}", flush=True)


async def _run_trial(fault: Fault, systems: Systems, routed: Network, disks: SmallDisks) -> list[Pause]:
    """Return the pause of each system."""
    async with _running(systems, routed, disks) as clusters, asyncio.TaskGroup() as tasks:
        pauses = [tasks.create_task(_measure_pause(fault, cluster, routed, disks)) for cluster in clusters]
    return [pause.result() for pause in pauses]


@contextlib.asynccontextmanager
async def _running(systems: Systems, routed: Network, disks: SmallDisks) -> AsyncIterator[list[Cluster[Any]]]:
    """Run a new cluster of each system, in which every voter has its own file system."""
    with contextlib.ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        stack.callback(disks.remove_all)
        clusters = []
        for system in systems:
            machines = {member: routed.machines[f"{system.name}-{member}"] for member in etcd.MEMBERS}
            clusters.append(system(base / system.name, machines))
            for voter in clusters[-1].voters:
                disks.move_to_small_disk(voter.directory, config.SMALL_DISK_BYTES)
                stack.callback(voter.process.kill)
                clusters[-1].start(voter)
        for cluster in clusters:
            await cluster.wait_ready()
        yield clusters


async def _measure_pause(fault: Fault, cluster: Cluster[Any], routed: Network, disks: SmallDisks) -> Pause:
    writer = Writer(cluster)
    async with asyncio.TaskGroup() as tasks:
        writing = tasks.create_task(writer.run())
        await asyncio.sleep(_WARM_UP_S)
        async with asyncio.timeout(programs.START_MAX_S):
            while (leader := await cluster.leader()) is None:  # noqa: ASYNC110 - an election sends no event
                await asyncio.sleep(INTERVAL_S)
        followers = [voter for voter in cluster.voters if voter is not leader]
        began = time.monotonic()
        injection = asyncio.create_task(asyncio.to_thread(_inject, fault, Victims(routed, disks, leader, followers)))
        try:
            ended = await asyncio.shield(injection)
        finally:
            await asyncio.wait([injection])  # also after Ctrl-C: a process on a frozen disk can't be killed
        writing.cancel()
    return pause_between(began, writer.acknowledged, ended)


def _inject(fault: Fault, victims: Victims) -> float:
    """Keep the fault in force for its duration, and return the time at which its healing began."""
    with fault.injected(victims):
        time.sleep(fault.duration_s)
        return time.monotonic()


def pause_between(began: float, acknowledged: Sequence[float], ended: float) -> Pause:
    """Return the longest time without an acknowledged write.

    It is a lower bound if it lasts until the fault `ended`.
    """
    seconds = longest_pause_s(began, acknowledged, ended)
    last = max((moment for moment in acknowledged if began < moment < ended), default=began)
    return Pause(seconds, is_lower_bound=ended - last >= seconds)
