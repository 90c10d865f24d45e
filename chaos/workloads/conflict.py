"""The conflict workload: an image's home zone, partitioned or not, and another zone write the image concurrently.

The home zone puts writes that the registry refuses into its dead-letter queue, and the checker knows these images.
Sometimes the other zone deletes an image that the home zone is writing.
"""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos.workloads.image_set import create, show
from chaos.workloads.life import rename
from chaos.workloads.recording import ZoneClient
from chaos.workloads.workload import RunContext, Workload, new_uuid

# Clients move on to a new image after this many writes, because a deleted image causes no more conflicts.
WRITES_PER_IMAGE = 12


class Conflict(Workload):
    name: ClassVar[str] = "conflict"

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        gateways = site.cluster.gateways
        return [
            self._write_both(site, home, gateways[index - 1], f"conflict-{home}") for index, home in enumerate(gateways)
        ]

    async def _write_both(self, site: RunContext, home: str, other: str, process: str) -> None:
        chance = site.chance(process)
        async with (
            ZoneClient(site.cluster, home, site.history, f"{process}-home") as at_home,
            ZoneClient(site.cluster, other, site.history, f"{process}-abroad") as remote,
        ):
            while await site.pace():
                created: list[str] = []
                await create(at_home, new_uuid(chance), created)
                for uuid in created:
                    await self._write_one(site, at_home, remote, uuid, chance)

    async def _write_one(
        self, site: RunContext, home: ZoneClient, remote: ZoneClient, uuid: str, chance: random.Random
    ) -> None:
        for number in range(WRITES_PER_IMAGE):
            if not await site.pace():
                return
            name = f"{number}-{chance.getrandbits(24):06x}"
            if chance.random() < 0.5:
                await rename(home, uuid, f"home-{name}")
            elif number > WRITES_PER_IMAGE // 2 and chance.random() < 0.1:
                await remote.record_request("delete", {"uuid": uuid}, "DELETE", f"/v2/images/{uuid}", promised=False)
            else:
                await rename(remote, uuid, f"abroad-{name}", promised=False)
            if chance.random() < 0.3:
                await show(home, uuid)
