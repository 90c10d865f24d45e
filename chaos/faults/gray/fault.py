"""The base classes of gray faults, which impair a part of the cluster without stopping it."""

from __future__ import annotations

import asyncio
import random
from abc import abstractmethod
from typing import ClassVar

from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault
from chaos.faults.gray.probes import Probe
from chaos.faults.gray.voters import GroupVoters, RegistryVoters, Voters
from chaos.faults.group import NO_GROUP
from chaos.workloads.workload import RunContext

# A fault outlasts the longest allowed pause by so much, so that a service that has stopped exceeds its limit.
_MARGIN_S = 4.0


class GrayFault(Fault):
    """A fault that impairs part of the cluster, while probes check that the healthy parts keep serving.

    It is injected alone, because a second fault could impair a majority.
    """

    alone = True
    observed_min_s: ClassVar[float] = 0.0
    """The minimum time for which the probes run. Set it for a fault whose harm shows late."""

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        if cluster.wan:
            return "the limits of gray faults assume fast links"
        if self.within_zone and not cluster.wiring.groups:
            return NO_GROUP
        return self._missing(cluster)

    def _missing(self, cluster: ClusterUnderTest) -> str | None:
        """Return why the tool that injects this fault is unavailable, or None. The default tool is the preloaded
        library.
        """
        return cluster.disturbances.missing

    @abstractmethod
    def _probes(self, site: RunContext) -> list[Probe]:
        """Return the probes of the services that must stay available during the fault."""

    async def observe(self, site: RunContext) -> None:
        probes = self._probes(site)
        duration_s = max(self.observed_min_s, *(probe.pause_max_s + _MARGIN_S for probe in probes))
        await asyncio.gather(*(probe.run(site, self.name, duration_s) for probe in probes))

    def _choose_voters(self, cluster: ClusterUnderTest, chance: random.Random) -> Voters:
        """Choose the voters to impair: a random group's if the fault is `within_zone`, and otherwise the registry's."""
        if self.within_zone:
            return GroupVoters(chance.choice([*cluster.groups.values()]))
        return RegistryVoters(cluster)


class OfOneVoter(GrayFault):
    """The base class of faults that impair a leader or follower. The other voters must keep acknowledging writes."""

    hits_leader: ClassVar[bool] = True
    _voters: Voters
    _victim = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._voters = self._choose_voters(cluster, chance)
        leader = self._voters.wait_leader()
        follower = chance.choice([name for name in self._voters.names if name != leader])
        self._victim = leader if self.hits_leader else follower
        return Aim(self._victim, down=cluster.affected_by(self._victim))

    def _probes(self, site: RunContext) -> list[Probe]:
        return [self._voters.writes(site)]


class OfOneGateway(GrayFault):
    """The base class of faults that impair a single gateway, or a group's leader if `within_zone` is set."""

    _victim = ""
    _gateway = ""

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        if not (self.within_zone or cluster.single_gateways):
            return "no zone has a single gateway"
        return super().why_unavailable(cluster)

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        if self.within_zone:
            self._victim = self._choose_voters(cluster, chance).wait_leader()
        else:
            self._victim = chance.choice(cluster.single_gateways)
        self._gateway = cluster.wiring.gateway_of(self._victim)
        return Aim(self._victim, down=cluster.affected_by(self._victim))
