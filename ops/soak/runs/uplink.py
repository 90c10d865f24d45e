"""`uplink`: the effect of a slow and of a dead uplink on a zone's clients, in N rounds (10).

Creates, reads and lists arrive at the gateway as those of independent clients. Each round has a phase with a normal
uplink, one with a delay on every link to the registry, and one in which these links drop everything. The run compares
the p99 of creates and reads. At the end the gateway is restarted behind the slow uplink and must come online.
"""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from collections import defaultdict
from itertools import chain
from typing import Any

from chaos.cluster import processes
from chaos.cluster.cluster import Cluster
from chaos.workloads.images_api import ImagesApi
from ops.measure.driver import Pace, Responses, pace
from ops.measure.latencies import quantiles_ms
from ops.soak import peers
from ops.soak.outcome import Outcome

ROUNDS = 10
PHASE_S = 12.0
SEED = 1
ONE_WAY_MS = 250
RATIO_MAX = 1.2
WRITES_PER_S = 20.0
READS_PER_S = 60.0
ZONE = "fra"
GATEWAY = "fra-1"
QUIET = "quiet"
SLOW = "slow"
DEAD = "dead"
_STATE_MAX_S = 60.0
_SETTLE_S = 2.0


class Clients:
    """Creates images at a steady rate, and reads and lists them."""

    def __init__(self, api: ImagesApi) -> None:
        self._api = api
        self._chance = random.Random(SEED)
        self._paths = ["/v2/images?limit=20"]
        self.responses: dict[tuple[str, str], Responses] = defaultdict(Responses)  # by phase and method

    async def phase(self, name: str, seconds: float) -> None:
        ends = time.monotonic() + seconds
        await asyncio.gather(
            pace(Pace(WRITES_PER_S, ends, self._chance), lambda number: self._write(name)),
            pace(Pace(READS_PER_S, ends, self._chance), lambda number: self._read(name, number)),
        )

    def spread(self, phase: str, method: str) -> dict[str, float]:
        return quantiles_ms(self.responses[phase, method].took)

    def problems(self) -> list[str]:
        failed = ((key, results) for key, results in self.responses.items() if results.errors)
        return [
            f"{phase}: {results.errors} {method}s failed: {results.failures[:3]}" for (phase, method), results in failed
        ]

    async def _write(self, phase: str) -> None:
        image_id = str(uuid.uuid4())
        if await self._request(phase, "POST", "/v2/images", 201, json={"id": image_id, "name": "made meanwhile"}):
            self._paths[1:] = [*self._paths[1:], f"/v2/images/{image_id}"][-20:]

    async def _read(self, phase: str, number: int) -> None:
        await self._request(phase, "GET", self._paths[number % len(self._paths)], 200)

    async def _request(self, phase: str, method: str, path: str, expected_status: int, **options: Any) -> bool:
        return await self.responses[phase, method].record(self._api.expect(expected_status, method, path, **options))


async def run(rounds: int = ROUNDS) -> Outcome:
    outcome = Outcome("uplink", {"rounds": rounds, "round_trip_ms": 2 * ONE_WAY_MS})
    async with peers.running(proxied=True, gateways={GATEWAY: ZONE}) as cluster:
        async with ImagesApi(cluster.zones[ZONE]) as api:
            clients = Clients(api)
            await clients.phase("warm-up", PHASE_S / 2)
            for number in range(rounds):
                await _run_round(cluster, clients, outcome, number)
        _compare(clients, outcome, rounds)
        await _start_behind_slow_links(cluster, outcome)
    return outcome


async def _run_round(cluster: Cluster, clients: Clients, outcome: Outcome, number: int) -> None:
    await clients.phase(f"{QUIET} {number}", PHASE_S)
    await asyncio.to_thread(cluster.links.latency, _registry_links(cluster), ONE_WAY_MS)
    await clients.phase("changing", _SETTLE_S)
    await clients.phase(f"{SLOW} {number}", PHASE_S)
    state = (cluster.gateway_status(GATEWAY) or {}).get("state")
    outcome.require(state != "degraded", f"a round trip of {2 * ONE_WAY_MS} ms counts as a dead uplink")
    await asyncio.to_thread(cluster.links.cut, _registry_links(cluster), mode="blackhole")
    await clients.phase("changing", _SETTLE_S)
    await clients.phase(f"{DEAD} {number}", PHASE_S)
    await asyncio.to_thread(cluster.links.heal, _registry_links(cluster))
    # The queue drains before the next phase.
    outcome.require(await asyncio.to_thread(_wait_online, cluster), "the zone did not come online after it was healed")
    await clients.phase("changing", _SETTLE_S)


def _registry_links(cluster: Cluster) -> list[str]:
    return [name for name in cluster.wiring.links_of_zone(ZONE) if name.startswith("registry-")]


def _wait_online(cluster: Cluster) -> bool:
    return processes.wait_until(lambda: cluster.is_ready(GATEWAY), _STATE_MAX_S)


async def _start_behind_slow_links(cluster: Cluster, outcome: Outcome) -> None:
    """Restart the gateway on a slow uplink. The round trips of its new connections must fit the uplink's timeouts."""
    await asyncio.to_thread(cluster.stop_process, GATEWAY)
    await asyncio.to_thread(cluster.links.latency, _registry_links(cluster), ONE_WAY_MS)
    began = time.monotonic()
    await asyncio.to_thread(cluster.start_process, GATEWAY)
    online = await asyncio.to_thread(_wait_online, cluster)
    outcome.figures["online_behind_slow_uplink_s"] = round(time.monotonic() - began, 1) if online else None
    outcome.require(online, f"a gateway started {2 * ONE_WAY_MS} ms away from the registry did not come online")


def _compare(clients: Clients, outcome: Outcome, rounds: int) -> None:
    """Compare all rounds together, and report each one: a pause of the disk affects single rounds."""
    for method in ("POST", "GET"):
        p99 = {}
        for phase in (QUIET, SLOW, DEAD):
            took = [clients.responses[f"{phase} {number}", method].took for number in range(rounds)]
            named = quantiles_ms(list(chain.from_iterable(took)))
            p99[phase] = named["p99_ms"]
            outcome.figures |= {f"{method}_{phase}_{name}": value for name, value in named.items()}
            outcome.figures[f"{method}_{phase}_p99_ms_by_round"] = [quantiles_ms(results)["p99_ms"] for results in took]
        for phase in (SLOW, DEAD):
            ratio = p99[phase] / p99[QUIET]
            outcome.figures[f"{method}_{phase}_ratio"] = round(ratio, 2)
            outcome.within(ratio <= RATIO_MAX, f"p99 of {method} is {ratio:.2f} times as long with a {phase} uplink")
    outcome.figures["requests"] = sum(results.requests for results in clients.responses.values())
    outcome.problems += clients.problems()
