"""Carries out a run of the alerts workload: one incident after the other on one cluster, under a light load."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from chaos.alerts.clients import CLIENTS, Clients
from chaos.alerts.cluster import MonitoredCluster
from chaos.alerts.incidents import Incident
from chaos.alerts.monitoring import PROGRAMS, Alert, Monitoring, Setup
from chaos.checker.notifications import FAILOVER_S, FAILURES_MIN, Observation
from chaos.cluster.cluster import started
from chaos.cluster.programs import program
from chaos.cluster.state_file import ClusterError
from chaos.scenarios import CLUSTER_DIRECTORY, Plan

NAME = "alerts"
# A fault lasts at least until the clients have shown whether they are served.
_FAULT_MIN_S = FAILOVER_S + FAILURES_MIN + 2
# The most time that the product may take to show a fault in its metrics, or to recover.
_REACTION_MAX_S = 90.0
# No rule waits longer.
_SHIPPED_TIMER_MAX_S = 7 * 86_400


@dataclass(frozen=True)
class Options:
    """What a run of the alerts workload needs beside its `Plan`."""

    incidents: Sequence[Incident]
    setup: Setup = field(default_factory=Setup)


@dataclass
class Results:
    """What a run has observed in each incident. `left_out` has the reason for each incident that could not happen."""

    observations: list[Observation] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)


async def run(plan: Plan, options: Options, on_observed: Callable[[Observation], None] = lambda _: None) -> Results:
    """Run the incidents, and call `on_observed` after each. Raises ClusterError or ProcessError if that fails."""
    if missing := [name for name in PROGRAMS if program(name) is None]:
        raise ClusterError(f"this workload needs {' and '.join(missing)}: run make deps")
    plan.directory.mkdir(parents=True)
    needs_mounts = any(incident.needs_mounts for incident in options.incidents)
    cluster = MonitoredCluster(plan.directory / CLUSTER_DIRECTORY, plan.shape, has_small_disks=needs_mounts)
    clients = Clients(cluster)
    results = Results()
    async with started(cluster):
        # A registry without a backup would raise an alert.
        await asyncio.to_thread(cluster.back_up, cluster.peers[0])
        async with clients.running():
            for incident in options.incidents:
                if reason := incident.why_unavailable(cluster):
                    results.left_out[incident.name] = reason
                    continue
                monitoring = Monitoring(cluster, options.setup, cluster.base / "monitoring" / incident.name)
                async with monitoring.running():
                    observation = await _observe(incident, cluster, monitoring, clients)
                results.observations.append(observation)
                on_observed(observation)
    return results


async def _observe(
    incident: Incident, cluster: MonitoredCluster, monitoring: Monitoring, clients: Clients
) -> Observation:
    """Inject an incident's fault, hold it until nothing more can be notified, repair it, and wait for the recovery."""
    watch = _Watch(cluster, monitoring)
    await watch.wait_for_start()
    began = time.time()
    steps = await asyncio.to_thread(incident.fault, cluster)
    await watch.during(lambda: next(steps))
    injected = time.time()
    await watch.hold(incident.expected.alert)
    repair_began = time.time()
    await watch.during(lambda: next(steps, None))
    left = await watch.wait_for_recovery()
    return Observation(
        incident=incident.name,
        expected=incident.expected,
        clients=CLIENTS,
        injected_s=injected - began,
        repair_s=repair_began - began,
        attempts=clients.attempts_since(began),
        notifications=monitoring.notifications(began),
        fired=sorted(watch.fired),
        left=left,
    )


class _Watch:
    """Polls Prometheus' alerts during one incident, to decide when each phase is over."""

    def __init__(self, cluster: MonitoredCluster, monitoring: Monitoring) -> None:
        self._cluster = cluster
        self._monitoring = monitoring
        self._timers = monitoring.timers
        self._phase_max_s = _REACTION_MAX_S + self._timers.shorten(_SHIPPED_TIMER_MAX_S)
        self._alerts: set[Alert] = set()
        self._changed_at = time.monotonic()
        self.fired: set[str] = set()

    async def during(self, step: Callable[[], None]) -> None:
        """Run a blocking step of a fault, and keep polling."""
        running = asyncio.ensure_future(asyncio.to_thread(step))
        try:
            while not running.done():
                await self._poll()
        finally:
            # The thread can't be cancelled, and may start processes that the cluster has to stop.
            await running

    async def wait_for_start(self) -> None:
        """Wait until the cluster has no alert. Raises ClusterError if it keeps one."""
        if left := await self.wait_for_recovery():
            raise ClusterError(f"the cluster has alerts before the incident: {', '.join(left)}")

    async def hold(self, expected: str | None) -> None:
        """Wait until the `expected` alert and all pending ones fire, and Alertmanager has had time to send them."""
        began = time.monotonic()
        while time.monotonic() < began + self._phase_max_s:
            await self._poll()
            has_come = expected is None or expected in self.fired
            is_pending = any(not alert.is_firing for alert in self._alerts)
            is_sent = self._unchanged_s > self._monitoring.group_wait_max_s + 2 * self._timers.scrape_s
            if has_come and is_sent and not is_pending and time.monotonic() > began + _FAULT_MIN_S:
                return

    async def wait_for_recovery(self) -> list[str]:
        """Wait until the cluster is healthy, and all alerts are resolved. Return the alerts that don't end."""
        began = time.monotonic()
        while time.monotonic() < began + self._phase_max_s:
            await self._poll()
            is_quiet = not self._alerts and not self._monitoring.unresolved()
            has_lasted = min(self._unchanged_s, time.monotonic() - began) > 2 * self._timers.scrape_s
            if is_quiet and has_lasted and await asyncio.to_thread(self._cluster.is_healthy):
                return []
        if not_ready := await asyncio.to_thread(self._cluster.not_ready):
            raise ClusterError(f"these did not recover: {', '.join(not_ready)}")
        return sorted({alert.name for alert in self._alerts} | self._monitoring.unresolved())

    @property
    def _unchanged_s(self) -> float:
        return time.monotonic() - self._changed_at

    async def _poll(self) -> None:
        await asyncio.sleep(self._timers.scrape_s / 2)
        alerts = await self._monitoring.alerts()
        if alerts != self._alerts:
            self._alerts = alerts
            self._changed_at = time.monotonic()
        self.fired |= {alert.name for alert in alerts if alert.is_firing}
