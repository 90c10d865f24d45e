"""Faults that kill processes with SIGKILL, and functions that measure how long a kill interrupts writes."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass

from chaos.cluster.cluster import Cluster
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault, OfOneProcess
from chaos.workloads.registry_load import RegistryLoad

# Responses that a peer sent before it was killed arrive within this time.
LAST_ANSWERS_S = 0.05


class Kill(OfOneProcess):
    name = "kill"
    crashes = True

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.restart(self._victim)


class RestartAll(Fault):
    """A fault that kills all peers and gateways at once, like a site-wide power failure, and restarts them together."""

    name = "restart-all"
    crashes = True
    alone = True

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        return Aim("all processes", down=tuple(dict.fromkeys((*cluster.servers, *cluster.gateways))))

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(*cluster.servers)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.restart(*cluster.servers)


@dataclass(frozen=True)
class Outage:
    """The length of an outage: the seconds from SIGKILL, and from the restart, to the next acknowledged write."""

    since_kill_s: float
    since_start_s: float


async def kill_under_load(cluster: Cluster, load: RegistryLoad, victims: Sequence[str]) -> float:
    """Kill a minority of the voters, and return the seconds until the next acknowledged write."""
    killed = time.monotonic()
    await asyncio.to_thread(cluster.kill, *victims)
    return await load.next_after(killed + LAST_ANSWERS_S) - killed


async def kill_and_restart(
    cluster: Cluster, load: RegistryLoad, victims: Sequence[str], *, writes: int = 30, delay_s: float = 0.0
) -> Outage:
    """Kill and restart peers under load, wait until all voters are ready, and return the length of the outage.

    The kill comes `delay_s` after `writes` more writes were acknowledged. That many writes are awaited again after the
    restart, and also before it if a majority survives.
    """
    await load.progress(writes)
    await asyncio.sleep(delay_s)
    killed = time.monotonic()
    has_majority = 2 * len(victims) < len(cluster.peers)
    if has_majority:
        pause_s = await kill_under_load(cluster, load, victims)
        await load.progress(writes)
    else:
        await asyncio.to_thread(cluster.kill, *victims)
    started = time.monotonic()
    await asyncio.to_thread(cluster.start_processes, victims)
    resumed = await load.next_after(started)
    await load.progress(writes)
    await asyncio.to_thread(cluster.wait_ready, cluster.peers)
    return Outage(pause_s if has_majority else resumed - killed, resumed - started)
