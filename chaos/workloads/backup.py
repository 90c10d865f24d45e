"""The backup workload: runs a `BackupJob` in every zone. Each backup must succeed, after any number of attempts."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos import config
from chaos.workloads.backup_job import BackupJob
from chaos.workloads.images_api import RETRIED, ImagesApi
from chaos.workloads.workload import RunContext, Workload

CLIENTS_PER_ZONE = 2
# A full disk has space again when its fault is healed.
RETRIED_LATER = (*RETRIED, 507)


class Backup(Workload):
    name: ClassVar[str] = "backup"

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        return [self._zone(site, number, gateway) for number, gateway in enumerate(site.cluster.gateways)]

    async def _zone(self, site: RunContext, number: int, gateway: str) -> None:
        async with ImagesApi(site.cluster.zones[site.cluster.zone_of(gateway)]) as api, asyncio.TaskGroup() as tasks:
            seed = site.chance(f"backup-{number}").getrandbits(32)
            count = config.IMAGES_WITH_DATA_MAX
            job = BackupJob(
                api,
                gateway,
                site.history,
                count=count,
                seed=seed,
                clients=CLIENTS_PER_ZONE,
                retried=RETRIED_LATER,
                before_each=site.wait_while_paused,
            )
            running = tasks.create_task(job.run())
            for begun in range(1, count + 1):
                await job.allow(begun)
                if running.done() or not await site.pace():
                    break
            await job.allow(begun, last=True)
