"""The registry past saturation: useful throughput and latency for 8 to 2,048 clients, beside etcd.

Our clients are the Python client on default settings, each with connections of its own. etcd's are bare gRPC
connections, which take far less of the shared CPU. So compare the shapes of the curves, not their heights.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

from chaos.cluster import process_trees
from chaos.cluster.cluster import Cluster
from chaos.flood.clients import Call, Job
from chaos.flood.control import Flood, count_out_of_order, flooding, successes, useful_per_s
from ops.bench import baseline, etcd, load, registry
from ops.bench.load import System, Work
from ops.bench.overload_figures import RELEASED_CLIENT, BusyFailover, Curve, Level
from ops.bench.targets import OVERLOADED_TO_PEAK_MIN, Figures, Target
from ops.measure.connections import WrongResponse
from ops.measure.latencies import quantiles_ms
from ops.soak import peers, releases
from raftreg.model import access
from raftreg.offline import init

LIGHT = "light"
CROWD = "crowd"
# A sudden crowd is measured in the second half of this time.
CROWD_S = 30.0
_LOADS = {"id": load.ID, "batch": load.CREATE_BATCH}
WORKS = (*_LOADS, LIGHT)
_CLIENTS = (8, 32, 128, 512, 2048)
# The default deadline of the Python client. A later response of etcd is not useful either.
_DEADLINE_S = 10.0
# Batches get slower while the first images are stored, which is no effect of overload.
_WARM_UP_PERIODS = 2
# Throughput counts as recovered at this part of its later level. Single seconds vary by as much.
_RECOVERED_PART = 0.9
_RECOVERY_STEP_S = 0.1
_LIGHT_CLIENTS = 500
_LIGHT_PAUSE_S = 2.0
_BUSY_PROCESSES_PER_CORE = 2
_CROWD_CLIENTS = 1280
# The peak with each of these numbers of clients is measured for this part of the crowd's time.
_CROWD_PEAK_CLIENTS = (32, 128)
_CROWD_PEAK_PART = 1 / 6
_CERTIFICATE = "flood"


class _BareFlood(Flood):
    """A flood of bare connections in this process, for a system without a client library here."""

    def __init__(self, system: System[Any], work: Work) -> None:
        super().__init__(())
        self._system = system
        self._work = work
        self.refusal = "none"
        self._tasks: list[asyncio.Task[None]] = []

    async def resize(self, count: int) -> None:
        self.clients = count
        if count > len(self._tasks):
            for connection in await self._system.connect(count - len(self._tasks)):
                self._tasks.append(asyncio.create_task(self._run(connection, len(self._tasks))))
        while len(self._tasks) > count:
            self._tasks.pop().cancel()

    async def _run(self, connection: Any, client: int) -> None:
        with contextlib.closing(connection):
            while True:
                began = time.monotonic()
                try:
                    await self._system.requests[self._work](connection)
                    error = None if time.monotonic() - began <= _DEADLINE_S else "overloaded"
                except WrongResponse as refusal:
                    self.refusal = str(refusal)
                    error = "overloaded"
                self.calls.append(Call(began, time.monotonic(), error, 0, client))


async def measure(
    figures: Figures, works: Collection[str], period_s: float, *, compares: bool, has_rivals: bool
) -> None:
    """Measure the chosen works, or all. Each number of clients is measured for `period_s`."""
    for key, work in _LOADS.items():
        if works and key not in works:
            continue
        await _measure_ours(figures, key, registry.NAME, Path(sys.executable), period_s)
        if compares:
            with figures.unless_missing(RELEASED_CLIENT):
                release = await asyncio.to_thread(baseline.install, releases.PREVIOUS)
                await _measure_ours(figures, key, RELEASED_CLIENT, release.python, period_s)
        if compares and has_rivals:
            with figures.unless_missing(etcd.NAME):
                await _measure_etcd(figures, work, period_s)
    if not works or LIGHT in works:
        await _measure_busy_failover(figures, period_s)


async def _measure_ours(figures: Figures, key: str, name: str, python: Path, period_s: float) -> None:
    async with _flooded(key, python) as (cluster, flood):
        term = await asyncio.to_thread(registry.term, cluster)
        figures.overload.append(await _measure_curve(flood, _LOADS[key], name, period_s))
        if elections := await asyncio.to_thread(registry.term, cluster) - term:
            figures.problems.append(f"{name}, {_LOADS[key].name}: the overload caused {elections} elections")
    _check_order(figures, name, flood.calls)


async def _measure_etcd(figures: Figures, work: Work, period_s: float) -> None:
    async with etcd.running() as system:
        figures.versions[system.name] = system.version
        flood = _BareFlood(system, work)
        try:
            figures.overload.append(await _measure_curve(flood, work, system.name, period_s))
            print(f"  {work.name}, {system.name}: last refusal: {flood.refusal}", flush=True)
        finally:
            await flood.resize(0)


@contextlib.asynccontextmanager
async def _flooded(key: str, python: Path, pause_s: float = 0.0) -> AsyncIterator[tuple[Cluster, Flood]]:
    """Run a new registry, and a flood whose clients share a certificate of the role `client`."""
    async with peers.running() as cluster:
        directory = cluster.wiring.registry
        init.add_certificates(directory, {}, [_CERTIFICATE], access=access.FULL)
        job = Job(key, cluster.registry_urls, str(directory / "clients" / _CERTIFICATE / "tls"), pause_s=pause_s)
        async with flooding(job, python) as flood:
            yield cluster, flood


async def _measure_curve(flood: Flood, work: Work, system: str, period_s: float) -> Curve:
    """Add clients step by step, and then let the load fall to the best step before the last."""
    await flood.grow(_CLIENTS[0])
    await asyncio.sleep(_WARM_UP_PERIODS * period_s)
    levels = []
    for clients in _CLIENTS:
        levels.append(await _measure_level(flood, work, clients, period_s))
        print(f"  {work.name}, {system}: {levels[-1]}", flush=True)
    fell_at = time.monotonic()
    await flood.resize(max(levels[:-1], key=lambda level: level.per_s).clients)
    await asyncio.sleep(period_s)
    after = await _measure_level(flood, work, flood.clients, period_s)
    print(f"  {work.name}, {system}: after the fall, {after}", flush=True)
    recovery_s = _recovery_s(flood.calls, fell_at, after.per_s / work.operations, window_s=1.0)
    return Curve(work.name, system, levels, after, recovery_s)


async def _measure_level(flood: Flood, work: Work, clients: int, period_s: float) -> Level:
    """Grow the flood to `clients`, and measure it once they have connected."""
    arrived_at = time.monotonic()
    await flood.grow(clients)
    began = time.monotonic()
    await asyncio.sleep(period_s)
    await flood.collect()
    ended = began + period_s
    took = [call.ended - call.began for call in successes(flood.calls, began, ended)]
    failed = sum(call.error is not None and began <= call.ended < ended for call in flood.calls)
    return Level(
        clients=clients,
        per_s=work.operations * len(took) / period_s,
        p99_ms=quantiles_ms(took)["p99_ms"],
        failed_per_s=failed / period_s,
        connecting_s=began - arrived_at,
        connecting_per_s=work.operations * useful_per_s(flood.calls, arrived_at, began),
    )


def _recovery_s(calls: Sequence[Call], since: float, usual_per_s: float, window_s: float) -> float | None:
    """Return the seconds from `since` until a period of `window_s` with the usual throughput begins; None if never."""
    later = [call for call in calls if call.ended >= since]
    last = max((call.ended for call in later), default=since)
    for start in itertools.takewhile(lambda start: start < last, itertools.count(since, _RECOVERY_STEP_S)):
        if useful_per_s(later, start, start + window_s) >= _RECOVERED_PART * usual_per_s > 0:
            return start - since
    return None


async def _measure_busy_failover(figures: Figures, period_s: float) -> None:
    """Kill the leader of many light clients, while other processes keep all cores busy."""
    async with _flooded("id", Path(sys.executable), _LIGHT_PAUSE_S) as (cluster, flood):
        with _busy_cores():
            await flood.grow(_LIGHT_CLIENTS)
            await asyncio.sleep(period_s)
            leader = await asyncio.to_thread(cluster.wait_leader)
            killed_at = time.monotonic()
            await asyncio.to_thread(cluster.kill, leader)
            await asyncio.sleep(3 * period_s)
            await flood.collect()
    before_per_s = useful_per_s(flood.calls, killed_at - period_s, killed_at)
    later = [call for call in flood.calls if call.ended >= killed_at]
    figures.busy_failover = BusyFailover(
        clients=_LIGHT_CLIENTS,
        before_per_s=before_per_s,
        recovery_s=_recovery_s(later, killed_at, before_per_s, window_s=_LIGHT_PAUSE_S),
        after_per_s=useful_per_s(later, killed_at + 2 * period_s, killed_at + 3 * period_s),
        calls=len(later),
        failed=sum(call.error is not None for call in later),
    )
    _check_order(figures, "light clients", flood.calls)


async def measure_crowd(figures: Figures, seconds: float) -> None:
    """Let many new clients arrive at once, while they and all peers share one core."""
    async with _flooded("id", Path(sys.executable)) as (cluster, flood):
        term = await asyncio.to_thread(registry.term, cluster)
        with _on_one_core():
            levels = [
                await _measure_level(flood, load.ID, clients, _CROWD_PEAK_PART * seconds)
                for clients in _CROWD_PEAK_CLIENTS
            ]
            await flood.resize(0)
            arrived_at = time.monotonic()
            await flood.resize(_CROWD_CLIENTS)
            await asyncio.sleep(seconds)
            await flood.resize(0)
        elections = await asyncio.to_thread(registry.term, cluster) - term
    peak_per_s = max(level.per_s for level in levels)
    early_per_s = useful_per_s(flood.calls, arrived_at, arrived_at + seconds / 2)
    per_s = useful_per_s(flood.calls, arrived_at + seconds / 2, arrived_at + seconds)
    what = f"{_CROWD_CLIENTS:,} sudden clients on one core: seconds {seconds / 2:g} to {seconds:g} ÷ the peak"
    note = f"{per_s:,.0f} of {peak_per_s:,.0f} IDs/s; {early_per_s:,.0f} before; {elections} elections"
    figures.route_targets.append(Target(what, per_s / (peak_per_s or math.inf), OVERLOADED_TO_PEAK_MIN, True, note))
    _check_order(figures, "sudden clients", flood.calls)


@contextlib.contextmanager
def _on_one_core() -> Iterator[None]:
    """Keep all threads of this process and of its descendants on one core during the block."""

    def confine(cores: set[int]) -> None:
        for pid in process_trees.family([os.getpid()]):
            for thread in Path(f"/proc/{pid}/task").glob("*"):
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), cores)

    allowed = os.sched_getaffinity(0)
    confine({max(allowed)})
    try:
        yield
    finally:
        confine(allowed)


@contextlib.contextmanager
def _busy_cores() -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(_BUSY_PROCESSES_PER_CORE * len(os.sched_getaffinity(0))):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(process.kill)
        yield


def _check_order(figures: Figures, name: str, calls: Sequence[Call]) -> None:
    if wrong := count_out_of_order(calls):
        figures.problems.append(f"{name}: {wrong} calls got a duplicate number, or one below an earlier call's")
