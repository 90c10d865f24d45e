"""Faults in which a partitioned zone loses power, and boots with a wrong date, since its time server is remote."""

from __future__ import annotations

import asyncio
import random
import time
from typing import ClassVar

from chaos import config
from chaos.checker.validators.availability import COLD_START
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, record_step
from chaos.faults.gray import probes
from chaos.faults.gray.fault import GrayFault
from chaos.faults.gray.probes import Probe
from chaos.workloads.workload import RunContext

_DAY_S = 86_400
# Beyond the expiry of a gateway's certificate and of all staged data.
_AHEAD_S = 5 * 365 * _DAY_S
# A firmware's build date or an old timestamp file; it precedes the certificates, as 1970 does.
_MONTHS_BEHIND_S = 200 * _DAY_S


class ColdStart(GrayFault):
    """The base class of faults that partition a zone, kill its gateways, and start them with a wrong date.

    The zone must then serve lists and uploads, and keep the data that were staged before. It is a group if
    `within_zone` is set.
    """

    crashes = True
    is_in_future: ClassVar[bool]
    _gateway = ""
    _ahead_s = 0
    _staged: str | None = None

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        if not (self.within_zone or cluster.single_gateways):
            return "no zone has a single gateway"
        return super().why_unavailable(cluster)

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        groups = [group.gateway for group in cluster.groups.values()]
        self._gateway = chance.choice(groups if self.within_zone else cluster.single_gateways)
        behind_s = chance.choice([int(time.time()) - 600, _MONTHS_BEHIND_S])
        self._ahead_s = _AHEAD_S if self.is_in_future else -behind_s
        zone = cluster.zone_of(self._gateway)
        date = time.strftime("%Y-%m-%d", time.gmtime(time.time() + self._ahead_s))
        down = tuple(dict.fromkeys([*cluster.wiring.processes_of(self._gateway), self._gateway]))
        return Aim(f"zone {zone} boots on {date}", down=down, cut=(zone,), clock=(self._gateway, self._ahead_s))

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.isolate(cluster.zone_of(self._gateway))

    async def observe(self, site: RunContext) -> None:
        self._staged = await probes.stage(site, self._gateway)
        await asyncio.to_thread(self._boot, site.cluster)
        record_step(site, "the zone has booted with the wrong date")
        await super().observe(site)

    def _boot(self, cluster: ClusterUnderTest) -> None:
        """Kill the zone's gateways, start them with the wrong date, and wait until each responds."""
        names = cluster.wiring.processes_of(self._gateway)
        cluster.kill(*names)
        for name in names:
            cluster.pretend_reboot(name)
            cluster.disturbances.set(name, clock_ahead_s=self._ahead_s)
        cluster.restart(*names)
        if not wait_until(lambda: all(map(cluster.responds, names)), config.RECOVERY_MAX_S):
            raise ProcessError(f"{self._gateway} does not respond {config.RECOVERY_MAX_S:.0f} s after its start")

    def _probes(self, site: RunContext) -> list[Probe]:
        gateway = self._gateway
        services = [probes.lists(site, gateway), probes.uploads(site, gateway)]
        if self._staged is not None:
            services.append(probes.staged_data(site, gateway, self._staged))
        # A group must first elect a leader, and its balancer must find the gateways again.
        return [Probe(probe.service, probe.attempt, 2 * probes.PAUSE_MAX_S) for probe in services]

    def heal(self, cluster: ClusterUnderTest) -> None:
        names = cluster.wiring.processes_of(self._gateway)
        for name in names:
            cluster.disturbances.set(name)
        cluster.restart(*names)
        if (zone := cluster.zone_of(self._gateway)) != cluster.stays_cut_off:
            cluster.reconnect(zone)

    async def observe_healed(self, site: RunContext) -> None:
        if self._staged is not None:  # at the end of a run, each file must be the data of an image
            await probes.delete(site, self._gateway, self._staged)


class InPast(ColdStart):
    name = f"{COLD_START}-past"
    is_in_future = False


class InFuture(ColdStart):
    name = f"{COLD_START}-future"
    is_in_future = True


class GroupInPast(InPast):
    name = f"{COLD_START}-group-past"
    within_zone = True


class GroupInFuture(InFuture):
    name = f"{COLD_START}-group-future"
    within_zone = True
