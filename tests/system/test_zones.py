"""Zones of real processes are isolated, killed and healed while a backup job runs: every acknowledged backup must exist
afterwards.
"""

from __future__ import annotations

import asyncio

import pytest

from chaos.cluster import links
from tests.harness.process_cluster import MakeCluster, started
from tests.system.zones import BACKUPS, SOON_S, Zones


@pytest.mark.parametrize("mode", [pytest.param("reset", marks=pytest.mark.slow), "blackhole"])
async def test_an_isolated_zone_accepts_backups_and_sends_them_later(
    make_cluster: MakeCluster, seed: int, mode: links.Mode
) -> None:
    cluster = await started(make_cluster, proxied=True)
    zones = Zones(cluster, seed)
    async with zones.ams, zones.fra, asyncio.TaskGroup() as tasks:
        tasks.create_task(zones.job.run())
        await zones.job.allow(BACKUPS * 2 // 3)
        await zones.job.reached(BACKUPS // 3, SOON_S)
        await asyncio.to_thread(cluster.isolate, "fra", mode)
        await zones.state_is("degraded")
        before = zones.job.done
        await zones.job.allow(BACKUPS)
        await zones.job.reached(BACKUPS, SOON_S)
        assert zones.job.done > before
        # All of them, also those that the registry had applied when the connection broke.
        for one in zones.job.uuids:
            await zones.fra.download(one)
        listed = {image["id"] for image in await zones.ams.images()}
        assert not listed >= set(zones.job.uuids), "fra was not cut off"
        await asyncio.to_thread(cluster.reconnect, "fra")
        await zones.drained()
        await zones.state_is("online")
        await zones.read_all_in_ams()
        await zones.check_acknowledged()


@pytest.mark.release
async def test_a_gateway_killed_during_a_backup_job_loses_nothing_that_it_acknowledged(
    make_cluster: MakeCluster, seed: int
) -> None:
    cluster = await started(make_cluster, proxied=True)
    zones = Zones(cluster, seed)
    async with zones.ams, zones.fra, asyncio.TaskGroup() as tasks:
        tasks.create_task(zones.job.run())
        await zones.job.allow(BACKUPS)
        for third in (1, 2):
            await zones.job.reached(BACKUPS * third // 3, SOON_S)
            await asyncio.to_thread(cluster.kill, "fra-1")
            await asyncio.to_thread(cluster.start_process, "fra-1")
        await zones.job.reached(BACKUPS, SOON_S)
        await zones.drained()
        await zones.read_all_in_ams()
        await zones.check_acknowledged()
