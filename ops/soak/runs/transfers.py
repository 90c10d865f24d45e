"""`transfer`: N leadership transfers (20) by command and half as many by stopping leaders, under load.

No request of clients without retries may fail. The run measures the time between two acknowledged writes.
"""

from __future__ import annotations

import asyncio
import time

from chaos.cluster.cluster import Cluster
from ops.measure.latencies import spread_ms
from ops.soak import peers
from ops.soak.load.plain_clients import PlainClients
from ops.soak.outcome import Outcome
from raftreg.client.client import Client

TRANSFERS = 20
STOPS = 10
# The load shares two CPUs with three peers, so a single transfer may take longer.
PAUSE_MEDIAN_MAX_S = 0.1
_WRITES_BETWEEN = 60
# Time after a transfer in which an interruption would show.
_MARGIN_S = 0.3


async def run(transfers: int = TRANSFERS) -> Outcome:
    stops = -(-transfers * STOPS // TRANSFERS)
    outcome = Outcome("transfer")
    by_command = []
    took = []
    async with peers.running() as cluster, cluster.client() as operator, PlainClients(cluster) as clients:
        term = (await operator.status())["term"]
        for _ in range(transfers):
            pause, seconds = await _transfer(clients, operator)
            by_command.append(pause)
            took.append(seconds)
        by_stop = [await _stop(cluster, clients) for _ in range(stops)]
        # A machine that stalls a process for an election timeout causes elections, and these do fail requests.
        unwanted = (await operator.status())["term"] - term - transfers - stops
    outcome.figures = {
        **spread_ms("transfer_pause", by_command),
        **spread_ms("transfer_took", took),
        **spread_ms("stop_pause", by_stop),
        "unwanted_elections": unwanted,
        "requests": clients.requests,
        "failed": clients.errors,
        "failures": clients.failures,
    }
    outcome.require(not clients.failures, f"{clients.errors} requests failed")
    median_ms = max(outcome.figures["transfer_pause_median_ms"], outcome.figures["stop_pause_median_ms"])
    outcome.within(median_ms <= PAUSE_MEDIAN_MAX_S * 1000, f"median pause above {PAUSE_MEDIAN_MAX_S} s")
    return outcome


async def _transfer(clients: PlainClients, operator: Client) -> tuple[float, float]:
    """Transfer leadership, and return the pause of writes and the transfer's duration, in seconds."""
    await clients.progress(_WRITES_BETWEEN)
    began = time.monotonic()
    done = await operator.transfer_leadership()
    await asyncio.sleep(_MARGIN_S)
    return clients.longest_pause_s(began, time.monotonic()), done["took_s"]


async def _stop(cluster: Cluster, clients: PlainClients) -> float:
    """Stop and restart the leader, and return the pause of writes during its stop, in seconds."""
    await clients.progress(_WRITES_BETWEEN)
    leader = await asyncio.to_thread(cluster.wait_leader)
    began = time.monotonic()
    await asyncio.to_thread(cluster.stop_process, leader)
    ended = time.monotonic()
    await asyncio.to_thread(cluster.start_and_wait, leader)
    return clients.longest_pause_s(began, ended)
