"""The life workload: creates, renames and deletes images in their home zone, and reads them there and in another zone.

The home zone may be partitioned. Only one client writes an image, and only after the previous response, so every read
can be checked. The home zone must show the client's writes, and the other zone what the client has already seen
(`X-Zonegw-Revision` in the request).
"""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos.workloads.image_set import create, show, shown
from chaos.workloads.images_api import PATCH
from chaos.workloads.recording import ZoneClient
from chaos.workloads.workload import RunContext, Workload, new_uuid

CLIENTS_PER_ZONE = 2
# Few, so that each image changes several times.
IMAGES_AT_ONCE = 4
REVISION = "X-Zonegw-Revision"


class Life(Workload):
    name: ClassVar[str] = "life"

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        gateways = site.cluster.gateways
        return [
            self._client(site, home, gateways[index - 1], f"life-{home}-{number}")
            for index, home in enumerate(gateways)
            for number in range(CLIENTS_PER_ZONE)
        ]

    async def _client(self, site: RunContext, home: str, other: str, process: str) -> None:
        chance = site.chance(process)
        alive = list[str]()
        async with (
            ZoneClient(site.cluster, home, site.history, process) as at_home,
            ZoneClient(site.cluster, other, site.history, process) as remote,
        ):
            while await site.pace():
                if len(alive) < IMAGES_AT_ONCE:
                    await create(at_home, new_uuid(chance), alive)
                else:
                    await self._step(at_home, remote, chance, alive)

    async def _step(self, home: ZoneClient, remote: ZoneClient, chance: random.Random, alive: list[str]) -> None:
        uuid = chance.choice(alive)
        drawn = chance.random()
        if drawn < 0.4:
            await rename(home, uuid, f"name-{chance.getrandbits(32):08x}")
        elif drawn < 0.5:
            # Whatever the response, the client does not use the image again.
            alive.remove(uuid)
            await home.record_request("delete", {"uuid": uuid}, "DELETE", f"/v2/images/{uuid}")
        elif drawn < 0.8:
            await show(home, uuid)
        else:
            await read_in_other_zone(home, remote, uuid)


async def rename(zone: ZoneClient, uuid: str, name: str, *, promised: bool = True) -> None:
    """Rename an image, and record the update. `promised`: the request must succeed even in a partitioned zone."""
    patch = [{"op": "replace", "path": "/name", "value": name}]
    request_values = {"uuid": uuid, "set": {"name": name}}
    await zone.record_request(
        "update", request_values, "PATCH", f"/v2/images/{uuid}", promised=promised, json=patch, headers=PATCH
    )


async def read_in_other_zone(home: ZoneClient, remote: ZoneClient, uuid: str) -> None:
    """Read an image in its home zone, and then in another zone at the same revision or later.

    The other zone may refuse while it lags.
    """
    seen = await show(home, uuid)
    revision = seen.headers.get(REVISION, "none") if seen else "none"
    if revision == "none":
        return
    request_values = {"uuid": uuid, "after": revision}
    headers = {REVISION: revision}
    await remote.record_request(
        "get", request_values, "GET", f"/v2/images/{uuid}", shown, good=(200, 404), promised=False, headers=headers
    )
