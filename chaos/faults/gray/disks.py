"""Gray faults of disks: a follower's disk is full, a gateway's disk hangs, or a data store is read-only."""

from __future__ import annotations

import asyncio
from pathlib import Path

from chaos import config
from chaos.cluster.processes import wait_until
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.gray import probes
from chaos.faults.gray.fault import OfOneGateway, OfOneVoter
from chaos.faults.gray.probes import Probe
from chaos.workloads.workload import RunContext

# Longer than any fault. Healing ends the syncs that wait.
_HUNG_SYNC_MS = 3_600_000
_STORE_ERROR = "store default"


class FullFollower(OfOneVoter):
    """A fault that fills a follower's disk, first nearly and then completely. The follower must catch up afterwards."""

    name = "gray-full-follower"
    hits_leader = False

    def _missing(self, cluster: ClusterUnderTest) -> str | None:
        return cluster.small_disks.missing

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(self._victim)
        cluster.small_disks.move_to_small_disk(self._voters.disk_of(self._victim), config.SMALL_DISK_BYTES)
        cluster.restart(self._victim)
        self._wait_caught_up()

    async def observe(self, site: RunContext) -> None:
        for left in config.FULL_DISK_BYTES_LEFT:
            await asyncio.to_thread(site.cluster.small_disks.fill, self._voters.disk_of(self._victim), left)
            await super().observe(site)

    def heal(self, cluster: ClusterUnderTest) -> None:
        disk = self._voters.disk_of(self._victim)
        try:
            cluster.small_disks.remove_filler(disk)
            cluster.restart(self._victim)  # a process may end when a commit fails
            self._wait_caught_up()
        finally:
            cluster.kill(self._victim)
            cluster.small_disks.move_to_host(disk)
            cluster.restart(self._victim)

    def _wait_caught_up(self) -> None:
        """Wait until the impaired follower reaches the voters' current highest applied index. Raises ClusterError."""
        target = max(self._voters.applied_index(name) or 0 for name in self._voters.names)

        def has_caught_up() -> bool:
            applied = self._voters.applied_index(self._victim)
            return applied is not None and applied >= target

        if not wait_until(has_caught_up, config.RECOVERY_MAX_S, config.POLL_S):
            raise ClusterError(f"{self._victim} has not reached log index {target} in {config.RECOVERY_MAX_S:.0f} s")


class GroupFullFollower(FullFollower):
    name = "gray-group-full-follower"
    within_zone = True


class HungDisk(OfOneGateway):
    """A fault that blocks every fsync of a single gateway.

    The gateway must still serve reads, respond to writes, and report the disk in its status.
    """

    name = "gray-hung-disk"

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.disturbances.set(self._victim, sync_delay_ms=_HUNG_SYNC_MS)

    async def observe(self, site: RunContext) -> None:
        # An idle gateway has no commit that could hang.
        await asyncio.gather(probes.creates(site, self._gateway).attempt(), super().observe(site))

    def _probes(self, site: RunContext) -> list[Probe]:
        return [
            probes.lists(site, self._gateway),
            probes.write_responses(site, self._gateway),
            probes.error_reports(site, self._victim, "disk"),
        ]

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.disturbances.set(self._victim)


class GroupHungDisk(HungDisk):
    """A fault that blocks every fsync of a group's leader. The other gateways must acknowledge writes."""

    name = "gray-group-hung-disk"
    within_zone = True
    # The gateway exits after `timing.turn_max_s`, 10 s. That must not coincide with the healing.
    observed_min_s = 15.0

    def _probes(self, site: RunContext) -> list[Probe]:
        return [probes.creates(site, self._gateway)]

    def heal(self, cluster: ClusterUnderTest) -> None:
        super().heal(cluster)
        cluster.restart(self._victim)


class ReadOnlyStore(OfOneGateway):
    """A fault that makes a gateway's data store read-only.

    The gateway must still accept metadata, and report the data store in its status until it is writable again.
    """

    name = "gray-read-only-store"

    def _missing(self, cluster: ClusterUnderTest) -> str | None:
        return cluster.small_disks.missing

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.small_disks.make_read_only(self._directory(cluster))

    async def observe(self, site: RunContext) -> None:
        # Without a failed upload, the gateway's next check of the store may be minutes away.
        await probes.uploads(site, self._gateway).attempt()
        await super().observe(site)

    def _probes(self, site: RunContext) -> list[Probe]:
        return [probes.creates(site, self._gateway), probes.error_reports(site, self._victim, _STORE_ERROR)]

    def heal(self, cluster: ClusterUnderTest) -> None:
        def has_cleared() -> bool:
            status = cluster.gateway_status(self._victim)
            return status is not None and _STORE_ERROR not in status["errors"]

        cluster.small_disks.make_writable(self._directory(cluster))
        if not wait_until(has_cleared, config.RECOVERY_MAX_S, config.POLL_S):
            raise ClusterError(
                f"{self._victim} returns no status, or still reports an error of its data store, "
                f"{config.RECOVERY_MAX_S:.0f} s after the store became writable"
            )

    def _directory(self, cluster: ClusterUnderTest) -> Path:
        return cluster.wiring.gateway_dir(self._victim) / "data" / "data"


class GroupReadOnlyStore(ReadOnlyStore):
    """A fault that makes the data store of a group's leader read-only. The other gateways must still accept uploads."""

    name = "gray-group-read-only-store"
    within_zone = True

    def _probes(self, site: RunContext) -> list[Probe]:
        return [*super()._probes(site), probes.uploads(site, self._gateway)]
