"""`hostile`: what N connections of attackers (1,000) cost the clients of a zone and of the registry.

The attackers of the zone have no token, beside one hostile tenant; those of the registry have no certificate. The p99
of other clients may be three times that of the quiet phases before and after the attack. Real attackers have their own
machines, so these run at the lowest priority and leave the CPUs to the servers and the measured clients.
"""

from __future__ import annotations

import contextlib
import random
import re
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable

from chaos.cluster.cluster import Cluster
from chaos.workloads.images_api import ImagesApi
from ops.measure.driver import Pace, Responses, pace
from ops.measure.latencies import quantiles_ms
from ops.measure.worker import Worker, ready
from ops.soak import peers
from ops.soak.outcome import Outcome
from ops.soak.runs.uplink import SEED, Clients
from zonegw.identity.static_tokens import create_token

CONNECTIONS = 1000
# Long enough that single pauses of a disk are less than the slowest hundredth.
PHASE_S = 30.0
RATIO_MAX = 3.0
COMMANDS_PER_S = 50.0
ZONE = "fra"
GATEWAY = "fra-1"
BEFORE = "before"
ATTACKED = "attacked"
AFTER = "after"

Phase = Callable[[str, float], Awaitable[None]]


async def run(connections: int = CONNECTIONS) -> Outcome:
    outcome = Outcome("hostile", {"connections": connections})
    async with peers.running(gateways={GATEWAY: ZONE}) as cluster:
        zone = cluster.zones[ZONE]
        tokens = cluster.wiring.gateway_dir(GATEWAY) / "tokens.json"
        token = create_token(tokens, user="mallory", project="hostile", roles=["member"])
        async with ImagesApi(zone) as api:
            clients = Clients(api)
            arguments = (connections, zone.url.removeprefix("http://"), "--tenant", zone.url, token)
            await _run_phases(clients.phase, arguments)
            metrics = str((await api.request("GET", "/metrics")).body, "utf-8")
            outcome.figures["wrong_tokens_answered"] = _total(metrics, 'zonegw_requests_total{.*status="401"}')
            outcome.figures["connections_closed"] = _total(metrics, "zonegw_connections_closed_total{.*}")
            outcome.problems += clients.problems()
            for method, what in (("GET", "zone reads"), ("POST", "zone creates")):
                _compare(
                    outcome, what, {phase: clients.responses[phase, method].took for phase in (BEFORE, ATTACKED, AFTER)}
                )
        await _measure_registry(cluster, connections, outcome)
    return outcome


async def _measure_registry(cluster: Cluster, connections: int, outcome: Outcome) -> None:
    took: dict[str, list[float]] = defaultdict(list)
    chance = random.Random(SEED)
    async with cluster.client() as client:

        async def phase(name: str, seconds: float) -> None:
            responses = Responses(counted=())
            wanted = Pace(COMMANDS_PER_S, time.monotonic() + seconds, chance)
            await pace(wanted, lambda _: responses.record(client.allocate_ids(1)))
            took[name] = responses.took

        wiring = cluster.wiring
        addresses = [wiring.listen(f"{port}-{peer}") for peer in cluster.peers for port in ("api", "raft")]
        await _run_phases(phase, (connections, *addresses))
    _compare(outcome, "registry writes", took)


async def _run_phases(phase: Phase, arguments: tuple[object, ...]) -> None:
    await phase("warm-up", PHASE_S / 3)
    await phase(BEFORE, PHASE_S)
    async with _attacked(arguments):
        await phase(ATTACKED, PHASE_S)
    await phase("settling", PHASE_S / 3)
    await phase(AFTER, PHASE_S)


@contextlib.asynccontextmanager
async def _attacked(arguments: tuple[object, ...]) -> AsyncIterator[None]:
    async with ready([Worker("ops.soak.load.hostile_clients", *arguments)]):
        yield


def _total(metrics: str, pattern: str) -> int:
    """Return the sum of the counters that match `pattern`."""
    return int(sum(float(value) for value in re.findall(f"^{pattern} (.*)$", metrics, re.MULTILINE)))


def _compare(outcome: Outcome, what: str, took: dict[str, list[float]]) -> None:
    quiet = quantiles_ms(took[BEFORE] + took[AFTER])["p99_ms"]
    attacked = quantiles_ms(took[ATTACKED])["p99_ms"]
    name = what.replace(" ", "_")
    outcome.figures |= {f"{name}_quiet_p99_ms": quiet, f"{name}_attacked_p99_ms": attacked}
    outcome.require(len(took[ATTACKED]) > 0, f"{what}: no answer during the attack")
    outcome.within(
        attacked <= RATIO_MAX * quiet, f"{what}: p99 {attacked} ms under attack, {quiet} ms without, more than "
        f"{RATIO_MAX:g} times"
    )  # fmt: skip
