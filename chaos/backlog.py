"""Builds a backlog of backups in a zone behind an emulated wide-area link, and measures how the zone catches up."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from chaos import config
from chaos.checker.validators.catch_up import Backlog, CatchUp, Link, bound_s
from chaos.cluster.readout import registry_images
from chaos.cluster.wan.link import WanLink
from chaos.cluster.wan.zone import RemoteZone
from chaos.workloads import nova_backups
from chaos.workloads.images_api import ImagesApi
from chaos.workloads.nova_backups import NovaBackup


@dataclass(frozen=True)
class Outages:
    """The cycle of a link that works only part of the time. The first outage begins after `first_up_s`."""

    first_up_s: float
    down_s: float
    up_s: float

    @property
    def availability(self) -> float:
        return self.up_s / (self.up_s + self.down_s)

    async def inject(self, link: WanLink) -> None:
        """Cut and heal the link in turn. Runs until cancelled."""
        await asyncio.sleep(self.first_up_s)
        while True:
            link.cut()
            await asyncio.sleep(self.down_s)
            link.heal()
            await asyncio.sleep(self.up_s)


async def buffer(zone: RemoteZone, backups: Sequence[NovaBackup], *, at_once: int) -> None:
    """Partition the zone and create the backups there, so that they wait in its write queue.

    Raises ClusterError and the errors of `ImagesApi`.
    """
    await asyncio.to_thread(zone.partition)
    async with ImagesApi(zone.cluster.zones[zone.name], config.RECOVERY_MAX_S) as api:
        await nova_backups.back_up(api, backups, at_once=at_once)


async def drain(
    zone: RemoteZone, backups: Sequence[NovaBackup], *, extra_bytes: int = 0, outages: Outages | None = None
) -> CatchUp:
    """Heal the link, and wait until the zone has caught up or the checker's time limit has passed. Return the
    measurements for the checker.
    """
    profile = zone.link.profile
    link = Link(
        up_bytes_per_s=profile.bytes_per_s("up"),
        down_bytes_per_s=profile.bytes_per_s("down"),
        round_trip_s=profile.round_trip_s,
        loss=profile.loss,
        availability=outages.availability if outages else 1.0,
    )
    backlog = Backlog(
        pending_writes=(await asyncio.to_thread(zone.status))["queue_depth"],
        revisions_behind=await asyncio.to_thread(zone.revisions_behind),
        extra_bytes=extra_bytes,
    )
    zone.link.heal()
    async with asyncio.TaskGroup() as tasks:
        injecting = tasks.create_task(outages.inject(zone.link)) if outages else None
        took_s = await asyncio.to_thread(zone.wait_caught_up, bound_s(link, backlog))
        if injecting:
            injecting.cancel()
    last_status = await asyncio.to_thread(zone.summary)
    async with zone.cluster.client(config.RECOVERY_MAX_S) as registry:
        incomplete = nova_backups.incomplete(backups, await registry_images(registry))
    return CatchUp(
        zone=zone.name, link=link, backlog=backlog, took_s=took_s, last_status=last_status, incomplete=incomplete
    )
