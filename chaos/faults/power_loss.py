"""A fault that cuts the power of all peers and gateways at once. Unlike SIGKILL, that loses unsynced writes."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

from chaos import config
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault, record_step
from chaos.workloads.workload import RunContext


class PowerLoss(Fault):
    """A fault that moves each process to a small disk, lets clients work, and then kills all processes.

    Each disk keeps only what had reached its device at that moment.
    """

    name = "power-loss"
    crashes = True
    alone = True
    # That workload reads the gateways' disks all the time, also while they are being moved.
    spoils = ("servers",)

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        return cluster.small_disks.missing

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._load_s = chance.uniform(config.FAULT_MIN_S, config.FAULT_MAX_S)
        return Aim("all processes", down=tuple(dict.fromkeys((*cluster.servers, *cluster.gateways))))

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(*cluster.servers)
        for directory in _directories(cluster):
            cluster.small_disks.move_to_small_disk(directory, config.POWER_LOSS_DISK_BYTES)
        cluster.restart(*cluster.servers)
        cluster.wait_ready(cluster.servers)

    async def observe(self, site: RunContext) -> None:
        cluster = site.cluster
        record_step(site, "restarted all processes on disks that can lose power")
        await asyncio.sleep(self._load_s)
        await asyncio.to_thread(cluster.kill, *cluster.servers)
        record_step(
            site, "cut the power of all processes: writes that were not synced are gone", killed=cluster.servers
        )
        await asyncio.to_thread(cluster.small_disks.lose_power, *_directories(cluster))

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(*cluster.servers)
        for directory in _directories(cluster):
            cluster.small_disks.move_to_host(directory)
        cluster.restart(*cluster.servers)


def _directories(cluster: ClusterUnderTest) -> list[Path]:
    """Return the directories with the state and the image data. Clients need the other files while these are moved."""
    of_gateways = [cluster.wiring.gateway_dir(name) / "data" for name in cluster.gateway_processes]
    return [*map(cluster.store_of, cluster.voters_and_observers), *of_gateways]
