"""The CPU time of a scrape at a leader with many zones and at a gateway, beside the last release."""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass

import aiohttp

from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import Process
from ops.bench import calls
from ops.bench.images_api import GATEWAY
from ops.bench.targets import LAST_RELEASE, SCRAPE_CPU_TO_LAST_MAX, Figures, Target
from ops.measure.driver import drive
from ops.measure.processor import cpu_s
from ops.soak import images
from raftreg.client.client import Client
from raftreg.model.findings import Finding
from raftreg.state.encoding.tables import FEATURE_LEVEL

OURS = "ours"
_SCRAPES = 100
_CLIENTS = 16
_COUNT_MAX_S = 120.0
_POLL_S = 0.2
# One heartbeat keeps a zone live until the end, so that no others add to the CPU time.
_LIMITS = "zone_lease_s = 3600\n"

Change = Callable[[Client, str], Awaitable[object]]


@dataclass(frozen=True)
class _Server:
    """A process, and the address of its metrics."""

    process: Process
    url: str
    http: aiohttp.ClientSession

    async def scrape(self) -> str:
        async with self.http.get(self.url, raise_for_status=True) as response:
            return await response.text()

    async def wait_for_sum(self, prefix: str, least: int) -> None:
        """Wait until the series that begin with `prefix` add up to `least`. A peer counts in the background."""
        async with asyncio.timeout(_COUNT_MAX_S):
            while True:
                lines = (await self.scrape()).splitlines()
                if sum(float(line.split()[-1]) for line in lines if line.startswith(prefix)) >= least:
                    return
                await asyncio.sleep(_POLL_S)

    async def cpu_ms_per_scrape(self) -> float:
        """Scrape without pauses, so that few of the peer's background counts and timers fall into the time."""
        before_s = cpu_s(self.process)
        for _ in range(_SCRAPES):
            await self.scrape()
        return 1000 * (cpu_s(self.process) - before_s) / _SCRAPES


async def measure(figures: Figures, clusters: Mapping[str, Cluster], zones: int, turns: int) -> None:
    """Run the clusters, which are named `OURS` and optionally `LAST_RELEASE`, and scrape them in turns."""
    names = [f"edge-{number}" for number in range(zones)]
    stages: list[tuple[str, Change, str]] = [
        ("lost zones", _register, 'raftreg_zones{state="away"}'),
        ("live zones", _begin_lease, 'raftreg_zones{state="live"}'),
        ("zones with a server at risk", _report_failed_backup, "raftreg_servers_without_copy{"),
    ]
    async with contextlib.AsyncExitStack() as stack:
        leaders = {}
        gateways = {}
        for name, cluster in clusters.items():
            leaders[name], gateways[name] = await stack.enter_async_context(_running(cluster))
        figures.targets.append(await _compare("at a gateway", gateways, turns))
        for title, change, counted in stages:
            for name, cluster in clusters.items():
                await _change_zones(cluster, change, names)
                await leaders[name].wait_for_sum(counted, zones)
            figures.targets.append(await _compare(f"at a leader with {zones:,} {title}", leaders, turns))


@contextlib.asynccontextmanager
async def _running(cluster: Cluster) -> AsyncIterator[tuple[_Server, _Server]]:
    """Run a cluster, and yield its leader and its gateway."""
    async with started(cluster, gateways_run=False):
        await asyncio.to_thread(cluster.kill, *cluster.peers)
        for peer in cluster.peers:
            calls.configure(cluster.wiring.peer_dir(peer) / "raftreg.toml", "\n[limits]\n", _LIMITS)
        await asyncio.to_thread(cluster.start_and_wait, *cluster.peers)
        await asyncio.to_thread(cluster.start_gateways)
        leader = await asyncio.to_thread(cluster.wait_leader)
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=cluster.client_context())) as http:
            gateway_url = f"http://{cluster.wiring.listen(f'images-{GATEWAY}')}/metrics"
            yield (
                _Server(cluster.processes[leader], f"{cluster.url(leader)}/metrics", http),
                _Server(cluster.processes[GATEWAY], gateway_url, http),
            )


async def _change_zones(cluster: Cluster, change: Change, zones: list[str]) -> None:
    async with images.client(cluster) as registry:
        await drive([lambda zone: change(registry, zone)] * _CLIENTS, zones)


async def _register(registry: Client, zone: str) -> None:
    await registry.register_zone(zone, all_projects=True)


async def _begin_lease(registry: Client, zone: str) -> None:
    await registry.heartbeat(zone, f"{zone}-1", level=FEATURE_LEVEL)


async def _report_failed_backup(registry: Client, zone: str) -> None:
    now_us = int(time.time() * 1e6)
    finding: Finding = {
        "server": f"server-of-{zone}",
        "project": "demo",
        "name": "web",
        "lacks": [],
        "result": "failed",
        "reason": "",
        "time": now_us,
    }
    await registry.report_servers(zone, [finding], now_us)


async def _compare(where: str, servers: Mapping[str, _Server], turns: int) -> Target:
    """Return the ratio of the median CPU times of a scrape, with both times and the numbers of series as its note."""
    times_ms: dict[str, list[float]] = {name: [] for name in servers}
    for _ in range(turns):
        for name, server in servers.items():
            times_ms[name].append(await server.cpu_ms_per_scrape())
    medians_ms = {name: statistics.median(times) for name, times in times_ms.items()}
    notes = []
    for name, server in servers.items():
        series = sum(not line.startswith("#") for line in (await server.scrape()).splitlines())
        notes.append(f"{name}: {medians_ms[name]:.1f} ms, {series:,} series")
    ratio = medians_ms[OURS] / medians_ms[LAST_RELEASE] if LAST_RELEASE in servers else None
    what = f"CPU time of a scrape {where} ÷ {LAST_RELEASE}"
    return Target(what, ratio, SCRAPE_CPU_TO_LAST_MAX, False, "; ".join(notes))
