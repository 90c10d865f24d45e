"""`feed`: the effect of N feed consumers (1,000) on the latency of creates.

Images are created at a steady rate, in phases with and without consumers in turn, so that the load of the machine
affects both. The consumers are distributed over three peers and use mutual TLS. The run compares the p99 of the
creates.
Every consumer must receive every change in order. One more consumer requests all changes and reads nothing: the peer
must disconnect it after `feed_stall_max_s`, without an effect on the others.
"""

from __future__ import annotations

import asyncio
import re
import socket
import time
from collections.abc import Sequence
from typing import Any

import aiohttp

from chaos.cluster.cluster import Cluster
from ops.measure.latencies import quantiles_ms
from ops.measure.worker import Worker, ready
from ops.soak import peers
from ops.soak.images import ZONES, client, load
from ops.soak.load.steady_writes import Writes
from ops.soak.outcome import Outcome
from raftreg.client.client import Client
from raftreg.client.status import PeerStatus
from raftreg.config import Limits
from raftreg.credentials import certificates
from raftreg.protocol import wire
from raftreg.protocol.http_once import send_once

CONSUMERS = 1000
RATE = 12.0  # creates per second
ROUNDS = 3
PHASE_S = 25.0
P99_RATIO_MAX = 1.5
IMAGES = 8_000
"""Their changes are more than all buffers between a peer and a consumer that does not read."""
_SETTLE_S = 2.0
_STALLED_GRACE_S = 5.0
_POLL_S = 0.2
_CUT_OFF = re.compile(r"^raftreg_feed_cut_off_total (\S+)", re.MULTILINE)

Span = tuple[float, float]


async def run(consumers: int = CONSUMERS) -> Outcome:
    outcome = Outcome("feed", {"consumers": consumers, "rate": RATE})
    async with peers.running() as cluster, client(cluster) as registry:
        for zone in ZONES:
            await registry.register_zone(zone, all_projects=True)
        await load(registry, IMAGES)
        writes = Writes(RATE)
        async with writes.running(registry):
            await _run_rounds(outcome, cluster, registry, writes)
    return outcome


async def _run_rounds(outcome: Outcome, cluster: Cluster, registry: Client, writes: Writes) -> None:
    without: list[Span] = []
    with_all: list[Span] = []
    followed: list[dict[str, Any]] = []
    stalled = None
    for _ in range(ROUNDS):
        without.append(await _wait_phase())
        workers = _start_consumers(cluster, await registry.status(), outcome.figures["consumers"])
        async with ready(workers):
            stalled = stalled or asyncio.create_task(_cut_off_after_s(cluster))
            with_all.append(await _wait_phase())
            took_s = await stalled
            end = (await registry.status())["revision"]
            followed += await asyncio.gather(*(asyncio.to_thread(worker.request, end) for worker in workers))
    outcome.figures["stalled_cut_off_s"] = None if took_s is None else round(took_s, 1)
    outcome.require(took_s is not None, "a consumer that reads nothing was not cut off")
    _check(outcome, writes, without, with_all, followed)


async def _wait_phase() -> Span:
    await asyncio.sleep(_SETTLE_S)
    began = time.monotonic()
    await asyncio.sleep(PHASE_S)
    return began, time.monotonic()


def _check(
    outcome: Outcome, writes: Writes, without: Sequence[Span], with_all: Sequence[Span], followed: list[dict[str, Any]]
) -> None:
    figures = outcome.figures
    p99 = []
    for name, spans in (("without", without), ("with", with_all)):
        taken = [took for start, end in spans for took in writes.between(start, end)]
        quantiles = quantiles_ms(taken)
        p99.append(quantiles["p99_ms"])
        figures |= {f"p50_{name}_ms": quantiles["p50_ms"], f"p99_{name}_ms": quantiles["p99_ms"]}
    figures["p99_ratio"] = round(p99[1] / p99[0], 2)
    figures["lag_p50_ms"] = max(crowd["lag_p50_ms"] for crowd in followed)
    figures["lag_p99_ms"] = max(crowd["lag_p99_ms"] for crowd in followed)
    figures["complete"] = f"{sum(crowd['complete'] for crowd in followed)} of {sum(c['consumers'] for c in followed)}"
    figures["writes_refused"] = writes.errors
    wrong = [sentence for crowd in followed for sentence in crowd["wrong"]]
    outcome.require(not wrong, f"{len(wrong)} consumers did not get every change in order: {wrong[:3]}")
    outcome.require(writes.errors == 0, f"{writes.errors} creates were refused")
    outcome.within(p99[1] <= P99_RATIO_MAX * p99[0], f"p99 of a create beyond {P99_RATIO_MAX} times that without")


def _start_consumers(cluster: Cluster, status: PeerStatus, consumers: int) -> list[Worker]:
    """Start one process of consumers for each peer. They begin at the registry's present revision."""
    cursor = f"{status['epoch']}.{status['revision']}"
    tls_dir = cluster.wiring.operator_tls().ca.parent
    urls = cluster.registry_urls
    shares = [consumers // len(urls) + (place < consumers % len(urls)) for place in range(len(urls))]
    module = "ops.soak.load.feed_consumers"
    return [Worker(module, url, tls_dir, share, cursor) for url, share in zip(urls, shares, strict=True)]


async def _cut_off_after_s(cluster: Cluster) -> float | None:
    """Return the seconds until a peer disconnects a consumer that reads nothing, or None after the timeout."""
    host, port = cluster.wiring.listen(f"api-{cluster.peers[0]}").rsplit(":", 1)
    context = certificates.api_client_context(cluster.wiring.operator_tls())
    raw = socket.socket()
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    raw.setblocking(False)
    await asyncio.get_running_loop().sock_connect(raw, (host, int(port)))
    _, writer = await asyncio.open_connection(sock=raw, ssl=context, server_hostname=host, limit=4096)
    writer.write(f"GET {wire.PREFIX}/changes?after=1.0 HTTP/1.1\r\nHost: registry\r\n\r\n".encode())
    began = time.monotonic()
    took_s = None
    async with aiohttp.ClientSession(middlewares=(send_once,)) as session:
        while took_s is None and time.monotonic() - began < Limits().feed_stall_max_s + _STALLED_GRACE_S:
            await asyncio.sleep(_POLL_S)
            async with session.get(f"{cluster.registry_urls[0]}/metrics", ssl=context) as response:
                found = _CUT_OFF.search(await response.text())
            if found is not None and float(found[1]) > 0:
                took_s = time.monotonic() - began
    writer.transport.abort()
    return took_s
