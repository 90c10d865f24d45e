"""`no-quorum`: all links between the peers are cut, N times (8).

The leader and a follower must refuse writes and linearizable reads with 503 within a second. Writes accepted before
have an unknown outcome.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import aiohttp

from chaos.cluster.cluster import Cluster
from ops.measure.latencies import spread_ms
from ops.soak import peers
from ops.soak.outcome import Outcome
from raftreg.credentials import certificates
from raftreg.protocol import wire

ROUNDS = 8
REFUSED_MAX_S = 1.0
# Long enough for several refusals.
_PROBE_S = 4.0
_REQUESTS = (("POST", "ids", {"count": 1}), ("GET", "images?limit=1", None))


async def run(count: int = ROUNDS) -> Outcome:
    outcome = Outcome("no-quorum")
    statuses = Counter[str]()
    took: dict[str, list[float]] = {"at_leader": [], "at_follower": []}
    first: list[float] = []
    async with peers.running(proxied=True) as cluster, _plain_session(cluster) as session:
        for _ in range(count):
            leader = await asyncio.to_thread(cluster.wait_leader)
            follower = next(peer for peer in cluster.peers if peer != leader)
            for peer in cluster.peers:
                await asyncio.to_thread(cluster.isolate, peer)
            cut = time.monotonic()
            probes = [
                _probe(session, cluster, peer, request, took[where], statuses)
                for where, peer in (("at_leader", leader), ("at_follower", follower))
                for request in _REQUESTS
            ]
            first += [moment - cut for moment in await asyncio.gather(*probes)]
            for peer in cluster.peers:
                await asyncio.to_thread(cluster.reconnect, peer)
            await asyncio.to_thread(cluster.wait_ready, cluster.peers)
    outcome.figures = {
        **spread_ms("refused_at_leader", took["at_leader"]),
        **spread_ms("refused_at_follower", took["at_follower"]),
        **spread_ms("first_refusal_after_the_cut", first),
        **{f"answers_{status}": number for status, number in sorted(statuses.items())},
    }
    longest = max(*took["at_leader"], *took["at_follower"])
    outcome.within(longest <= REFUSED_MAX_S, f"a refusal took {longest:.2f} s, more than {REFUSED_MAX_S} s")
    return outcome


async def _probe(
    session: aiohttp.ClientSession,
    cluster: Cluster,
    peer: str,
    request: tuple[str, str, object],
    took: list[float],
    statuses: Counter[str],
) -> float:
    """Send requests to one peer, and record the duration of each 503. Return the time of the first one."""
    url = cluster.registry_urls[cluster.peers.index(peer)]
    method, path, body = request
    end = time.monotonic() + _PROBE_S
    first = 0.0
    while time.monotonic() < end:
        began = time.monotonic()
        async with session.request(method, f"{url}{wire.PREFIX}/{path}", json=body) as response:
            await response.read()
        statuses[f"{method}_{response.status}"] += 1
        if response.status == 503:
            took.append(time.monotonic() - began)
            first = first or time.monotonic()
    return first or time.monotonic()


def _plain_session(cluster: Cluster) -> aiohttp.ClientSession:
    tls = certificates.api_client_context(cluster.wiring.operator_tls())
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls), timeout=aiohttp.ClientTimeout(total=30))
