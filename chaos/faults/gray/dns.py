"""Gray faults that slow down or fail name lookups while processes have to reconnect."""

from __future__ import annotations

import random
import time

from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim
from chaos.faults.gray import probes
from chaos.faults.gray.fault import GrayFault
from chaos.faults.gray.probes import Probe
from chaos.faults.gray.voters import Voters
from chaos.workloads.workload import RunContext

# With glibc's defaults, the first of two name servers costs 5 s if it is dead. If both are, a lookup fails after 20 s.
SLOW_LOOKUP_S = 5
FAILED_LOOKUP_S = 20
# Longer than the silence after which voters close a link.
BREAK_S = 2.0


class DnsFault(GrayFault):
    needs_names = True

    def _missing(self, cluster: ClusterUnderTest) -> str | None:
        if cluster.wiring.by_name:
            return None
        return cluster.disturbances.missing or "this cluster uses no host names"


class DnsAndBreak(DnsFault):
    """A fault that slows or fails name lookups at all voters, and briefly cuts their links. Writes must then resume."""

    name = "gray-dns-break"
    _voters: Voters
    _fails = False

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._voters = self._choose_voters(cluster, chance)
        self._fails = chance.random() < 0.5
        names = self._voters.names
        down = {affected for name in names for affected in cluster.affected_by(name)}
        return Aim(f"lookups {'fail' if self._fails else 'are slow'} at {', '.join(names)}", down=tuple(sorted(down)))

    def inject(self, cluster: ClusterUnderTest) -> None:
        delay_s = FAILED_LOOKUP_S if self._fails else SLOW_LOOKUP_S
        for name in self._voters.names:
            cluster.disturbances.set(name, lookup_delay_s=delay_s, lookups_fail=self._fails)
        links = sorted({link for name in self._voters.names for link in cluster.wiring.links_of(name)})
        try:
            cluster.links.cut(links, mode="blackhole")
            time.sleep(BREAK_S)
        finally:
            cluster.links.heal(links)

    def _probes(self, site: RunContext) -> list[Probe]:
        return [self._voters.writes(site)]

    def heal(self, cluster: ClusterUnderTest) -> None:
        for name in self._voters.names:
            cluster.disturbances.set(name)


class GroupDnsAndBreak(DnsAndBreak):
    name = "gray-group-dns-break"
    within_zone = True


class DnsInPartition(DnsFault):
    """A fault that partitions a zone from the registry and its name servers. The zone must still reach its Keystone.

    The zone is a group if the cluster has any.
    """

    name = "gray-dns-partition"
    # HTTP clients commonly cache an address for 10 s: first that of the registry expires, then Keystone's.
    observed_min_s = 30.0
    _gateway = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        groups = [group.gateway for group in cluster.groups.values()]
        self._gateway = chance.choice(groups or cluster.gateways)
        zone = cluster.zone_of(self._gateway)
        return Aim(f"zone {zone}", cut=(zone,))

    def inject(self, cluster: ClusterUnderTest) -> None:
        for name in cluster.wiring.processes_of(self._gateway):
            cluster.disturbances.set(name, lookup_delay_s=FAILED_LOOKUP_S, lookups_fail=True)
        cluster.isolate(cluster.zone_of(self._gateway))

    def _probes(self, site: RunContext) -> list[Probe]:
        return [probes.creates(site, self._gateway), probes.lists(site, self._gateway, new_tokens=True)]

    def heal(self, cluster: ClusterUnderTest) -> None:
        for name in cluster.wiring.processes_of(self._gateway):
            cluster.disturbances.set(name)
        cluster.reconnect(cluster.zone_of(self._gateway))
