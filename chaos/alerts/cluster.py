"""The cluster of the alerts workload, which Prometheus scrapes through links that can be cut."""

from __future__ import annotations

from pathlib import Path

from chaos.cluster.mock_keystone import MockKeystone
from chaos.cluster.ports import HOST
from chaos.cluster.under_test import ClusterUnderTest, Shape
from raftreg.config import Limits

# The zone in which the incidents happen, and its gateway or group. The other zone stays healthy.
ZONE = "fra"
GATEWAY = "fra-1"
OTHER_ZONE = "ams"
OTHER_GATEWAY = "ams-1"
# A burst of creates uses up the image numbers and fills the queue in seconds. The light load does neither.
QUEUE_DEPTH_MAX = 1200
_GATEWAY_LIMITS = {"queue_depth_max": QUEUE_DEPTH_MAX, "id_block_min": 600, "runway_h": 0.02, "runway_warning_h": 0.002}
# With the default lease, the registry would miss a dead zone only after the shortened warnings about its gateways. The
# difference is added to the shipped time of each notification.
_ZONE_LEASE_S = 4.0
LEASE_SHORTENED_BY_S = Limits().zone_lease_s - _ZONE_LEASE_S
# A group replaces the copies of a dead gateway after this time, which must be below the shortened `for` of their alert.
_GROUP_RULES = {"repair_after_s": 10}
# Large enough that an empty disk raises no alert with the default reserves.
_DISK_BYTES = 4 << 30


class MonitoredCluster(ClusterUnderTest):
    """A cluster whose processes have monitoring listeners, and whose zone ZONE uses a mock Keystone.

    With `has_small_disks`, each peer and each gateway of ZONE gets its own disk, if one can be mounted.
    """

    def __init__(self, base: Path, shape: Shape, *, has_small_disks: bool) -> None:
        peer_limits = {"zone_lease_s": _ZONE_LEASE_S}
        super().__init__(base, shape, gateway_limits=_GATEWAY_LIMITS, peer_limits=peer_limits, group_rules=_GROUP_RULES)
        self._has_small_disks = has_small_disks and not self.small_disks.missing
        base.mkdir(parents=True, exist_ok=True)
        self.keystone = MockKeystone(base, host=HOST, roles=("member", "reader"))
        self.wiring.is_monitored = True
        self.wiring.keystones = {ZONE: self.keystone.settings}

    @property
    def zone_gateways(self) -> list[str]:
        """The names of the gateway processes of ZONE."""
        return self.wiring.processes_of(GATEWAY)

    def zone_leader(self) -> str:
        """Return the gateway that leads the group of ZONE, or the zone's only gateway."""
        return self.groups[ZONE].wait_leader() if self.groups else GATEWAY

    def disk_of(self, name: str) -> Path:
        """Return the directory with all data of a peer or gateway, where its small disk is mounted."""
        return self.wiring.peer_dir(name) if name in self.peers else self.wiring.gateway_dir(name)

    def scrape_link(self, name: str) -> str:
        """Return the name of the link from Prometheus to a peer or gateway."""
        return f"monitoring-{name}"

    def prepare(self) -> None:
        super().prepare()
        if self._has_small_disks:
            for name in (*self.peers, *self.zone_gateways):
                self.small_disks.move_to_small_disk(self.disk_of(name), _DISK_BYTES)

    def stop(self) -> None:
        super().stop()
        self.keystone.close()
