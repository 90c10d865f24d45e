"""SIGKILL under load: `kills` kills the leader N times (40), `restart` kills and starts all peers N times (10).

No acknowledged write may be lost or duplicated, and all peers must hold the same state at the end. Targets at default
timing: a median interruption of half a second after a leader's death, and writes within two seconds of a restart.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time

from chaos.faults.kill import Outage, kill_and_restart
from chaos.workloads.registry_load import RegistryLoad
from ops.measure.latencies import spread_ms
from ops.soak import peers
from ops.soak.outcome import Outcome

KILLS = 40
RESTARTS = 10
CLIENTS = 4
PAUSE_MEDIAN_MAX_S = 0.5
UNTIL_WRITE_MAX_S = 2.0
# Leaves time for the checks before the run's own limit.
TIME_MAX_S = 190.0


async def run(count: int = KILLS) -> Outcome:
    outcome = Outcome("kills")
    pauses = [outage.since_kill_s for outage in await _cause_outages(outcome, count, leader_only=True)]
    outcome.figures |= {**spread_ms("pause", pauses), "pauses": pauses}
    outcome.within(statistics.median(pauses) <= PAUSE_MEDIAN_MAX_S, f"median pause above {PAUSE_MEDIAN_MAX_S} s")
    return outcome


async def run_restarts(count: int = RESTARTS) -> Outcome:
    outcome = Outcome("restart")
    took = [outage.since_start_s for outage in await _cause_outages(outcome, count, leader_only=False)]
    outcome.figures |= {**spread_ms("until_write", took), "each_s": [round(seconds, 3) for seconds in took]}
    outcome.within(max(took) <= UNTIL_WRITE_MAX_S, f"a write took more than {UNTIL_WRITE_MAX_S} s after the start")
    return outcome


async def _cause_outages(outcome: Outcome, count: int, *, leader_only: bool) -> list[Outage]:
    outages = list[Outage]()
    end = time.monotonic() + TIME_MAX_S
    async with peers.running() as cluster:
        async with RegistryLoad(cluster, seed=int.from_bytes(os.urandom(4)), clients=CLIENTS) as load:
            while len(outages) < count and time.monotonic() < end:
                victims = [await asyncio.to_thread(cluster.wait_leader)] if leader_only else cluster.peers
                outages.append(await kill_and_restart(cluster, load, victims))
        result, operations = await load.check()
        outcome.problems += result.problems + await peers.differences(cluster)
    outcome.figures = {"acknowledged": sum(operation.acknowledged for operation in operations), "seed": load.seed}
    outcome.within(len(outages) == count, f"only {len(outages)} of {count} rounds in {TIME_MAX_S:.0f} s")
    return outages
