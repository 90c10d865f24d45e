"""A cluster behind proxies with a backup job in one of its zones, for tests that cause faults meanwhile."""

from __future__ import annotations

import asyncio

from chaos.checker import history
from chaos.checker.acknowledged import check_acknowledged
from chaos.checker.history import History
from chaos.cluster import processes
from chaos.cluster.cluster import Cluster
from chaos.cluster.readout import registry_images
from chaos.workloads.backup_job import BackupJob
from chaos.workloads.images_api import ImagesApi

# Timeout for everything that must happen, long enough for a busy machine.
SOON_S = 45.0
BACKUPS = 90


class Zones:
    """A cluster behind proxies with a backup job in fra, and the final contents of both zones and the registry."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.history = History(cluster.base / "history.jsonl")
        self.ams, self.fra = ImagesApi(cluster.zones["ams"]), ImagesApi(cluster.zones["fra"])
        self.job = BackupJob(self.fra, "fra-1", self.history, count=BACKUPS, seed=seed)

    async def state_is(self, state: str) -> None:
        """Wait until fra reports this state."""

        def is_so() -> bool:
            status = self.cluster.gateway_status("fra-1")
            return status is not None and status["state"] == state

        assert await asyncio.to_thread(processes.wait_until, is_so, SOON_S), self.cluster.gateway_status("fra-1")

    async def drained(self) -> None:
        """Wait until fra has no pending writes and ams has received all of them."""

        def is_so() -> bool:
            status = self.cluster.gateway_status("fra-1")
            return status is not None and status["queue_depth"] == 0

        assert await asyncio.to_thread(processes.wait_until, is_so, SOON_S), self.cluster.gateway_status("fra-1")
        async with asyncio.timeout(SOON_S):
            while not await self._known_in_ams():  # noqa: ASYNC110
                await asyncio.sleep(processes.POLL_INTERVAL_S)

    async def _known_in_ams(self) -> bool:
        """Whether ams lists all backups and knows where fra's data are stored."""
        listed = {image["id"] for image in await self.ams.images()}
        if not listed >= set(self.job.uuids):
            return False
        return (await self.ams.request("GET", f"/v2/images/{self.job.uuids[0]}/file")).status == 200

    async def read_all_in_ams(self) -> None:
        """Download every tenth backup in the other zone; the checker compares the data."""
        for one in self.job.uuids[::10]:
            operation = self.history.invoke("reader", "download", uuid=one)
            sha512, size = await self.ams.download(one)
            self.history.ok(operation, sha512=sha512, size=size)

    async def check_acknowledged(self) -> None:
        self.history.close()
        async with self.cluster.client() as registry:
            images = await registry_images(registry)
        listings = {"ams": await self.ams.images(), "fra": await self.fra.images()}
        result = check_acknowledged(history.read(self.history.path), images, listings)
        assert result.ok, f"{result.problems} in {self.cluster.base}"
        assert result.acknowledged == BACKUPS
        assert result.checksums_verified >= BACKUPS + BACKUPS // 10
