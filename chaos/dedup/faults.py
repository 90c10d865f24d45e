"""The faults of the dedup workload, which interrupt the transfer and storage of image data."""

from __future__ import annotations

import random
from typing import ClassVar

from chaos.cluster.links import Mode
from chaos.cluster.under_test import ClusterUnderTest
from chaos.dedup.cluster import ON_FILES, ON_S3, S3
from chaos.faults import group
from chaos.faults.fault import Aim, Fault
from chaos.faults.partition import ZoneAlone


class KillZone(Fault):
    """A fault that kills all gateways of a zone with SIGKILL."""

    name = "kill-s3-gateway"
    crashes = True
    zone: ClassVar[str] = ON_S3

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victims = [name for name in cluster.gateway_processes if cluster.zone_of(name) == self.zone]
        down = {affected for name in self._victims for affected in cluster.affected_by(name)}
        return Aim(f"zone {self.zone}", down=tuple(sorted(down)))

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(*self._victims)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.restart(*self._victims)


class PowerLoss(KillZone):
    """A fault that kills all gateways of a zone, and discards the writes that have not reached their disks."""

    name = "power-loss-s3-gateway"

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        return cluster.small_disks.missing

    def inject(self, cluster: ClusterUnderTest) -> None:
        super().inject(cluster)
        cluster.small_disks.lose_power(*map(cluster.wiring.gateway_dir, self._victims))


class PowerLossOfGroup(PowerLoss):
    name = "power-loss-group"
    zone = ON_FILES


class S3Unreachable(Fault):
    """A fault that cuts the link to the S3 server: requests are refused, or take effect and lose their responses."""

    name = "partition-s3"
    _mode: Mode = "reset"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._mode = chance.choice(("blackhole", "reset"))
        return Aim(f"S3 of {ON_S3} ({self._mode})", down=tuple(cluster.single_gateways))

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.links.cut(S3, "downstream" if self._mode == "blackhole" else None, mode=self._mode)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.links.heal(S3)


_ALL: tuple[type[Fault], ...] = (
    KillZone,
    PowerLoss,
    PowerLossOfGroup,
    S3Unreachable,
    ZoneAlone,
    group.KillLeader,
    group.KillFollower,
    group.PauseLeader,
    group.IsolateLeader,
    group.IsolateFollower,
)
FAULTS = {fault.name: fault for fault in _ALL}
