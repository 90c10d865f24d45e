"""A fault that overloads the registry with far more clients than it needs to be saturated."""

from __future__ import annotations

import asyncio
import random
import time

from chaos.checker.validators.overload import OVERLOAD
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault
from chaos.faults.gray import probes
from chaos.flood.clients import Job
from chaos.flood.control import RECOVERY_MAX_S, Flood, count_out_of_order, flooding, useful_per_s
from chaos.workloads.workload import RunContext

_FEW_CLIENTS, _MANY_CLIENTS = 32, 1280
_MEASURED_S = 3.0
# Long enough to see that a light caller is never served.
_OVERLOAD_MEASURED_S = 2 * probes.PAUSE_MAX_S
_CERTIFICATE = "flood"


class Overload(Fault):
    """A flood of Python clients that allocate IDs, with one certificate and default settings.

    It records their useful throughput before, during and after the overload, while a probe stands for light callers.
    """

    name = "overload"
    alone = True

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        return "the limits of the overload fault assume fast links" if cluster.wan else None

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        return Aim(f"{_MANY_CLIENTS} clients allocate IDs")

    def inject(self, cluster: ClusterUnderTest) -> None:
        """Issue the certificate of the flood. Its clients run within `observe`."""
        if not (cluster.wiring.registry / "clients" / _CERTIFICATE).exists():
            cluster.raftreg("certificate", "add", cluster.wiring.registry, "--client", _CERTIFICATE)

    async def observe(self, site: RunContext) -> None:
        cluster = site.cluster
        tls = cluster.wiring.registry / "clients" / _CERTIFICATE / "tls"
        operation = site.history.invoke("flood", OVERLOAD, few=_FEW_CLIENTS, many=_MANY_CLIENTS)
        async with flooding(Job("id", cluster.registry_urls, str(tls))) as flood:
            await flood.grow(_FEW_CLIENTS)
            before_per_s = await _measure(flood, _MEASURED_S)
            await flood.grow(_MANY_CLIENTS)
            light_caller = probes.ids(site).run(site, self.name, _OVERLOAD_MEASURED_S)
            during_per_s, _ = await asyncio.gather(_measure(flood, _OVERLOAD_MEASURED_S), light_caller)
            await flood.resize(_FEW_CLIENTS)
            await asyncio.sleep(RECOVERY_MAX_S)
            after_per_s = await _measure(flood, _MEASURED_S)
        site.history.ok(
            operation,
            before_per_s=before_per_s,
            during_per_s=during_per_s,
            after_per_s=after_per_s,
            out_of_order=count_out_of_order(flood.calls),
        )

    def heal(self, cluster: ClusterUnderTest) -> None:
        """Do nothing, since the flood ends with `observe`."""


async def _measure(flood: Flood, seconds: float) -> float:
    began = time.monotonic()
    await asyncio.sleep(seconds)
    await flood.collect()
    return useful_per_s(flood.calls, began, began + seconds)
