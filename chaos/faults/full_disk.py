"""The full-disk fault, which fills a small file system, or else makes a preloaded library report no free space."""

from __future__ import annotations

import random

from chaos import config
from chaos.cluster.processes import wait_until
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault


class FullDisk(Fault):
    """A fault that fills the disk under the LMDB environment of one peer or single gateway.

    The remaining free space is either half of `limits.disk_reserve_bytes`, so that the process must refuse growth
    (507), or zero, so that it may exit. No data may be lost. A gateway refuses writes meanwhile, so the checker treats
    it as down.
    """

    name = "full-disk"
    crashes = True
    _victim = ""
    _left = 0

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        return cluster.small_disks.missing and cluster.disturbances.missing

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victim = chance.choice([*cluster.peers, *cluster.observers, *cluster.single_gateways])
        self._left = chance.choice(config.FULL_DISK_BYTES_LEFT)
        description = "its disk reports that it is full" if cluster.small_disks.missing else f"{self._left} bytes left"
        return Aim(f"{self._victim}: {description}", down=(self._victim,))

    def inject(self, cluster: ClusterUnderTest) -> None:
        if cluster.small_disks.missing:
            cluster.disturbances.set(self._victim, disk_full=True)
            return
        store = cluster.store_of(self._victim)
        cluster.kill(self._victim)
        cluster.small_disks.move_to_small_disk(store, config.SMALL_DISK_BYTES)
        cluster.restart(self._victim)
        wait_until(lambda: cluster.responds(self._victim), config.START_MAX_S)
        cluster.small_disks.fill(store, self._left)

    def heal(self, cluster: ClusterUnderTest) -> None:
        if cluster.small_disks.missing:
            cluster.disturbances.set(self._victim)
            return
        cluster.kill(self._victim)
        cluster.small_disks.move_to_host(cluster.store_of(self._victim))
        cluster.restart(self._victim)
