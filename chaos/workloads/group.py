"""The group workload: creates, uploads, imports, renames and deletes images through the balancer of each group.

The balancer spreads requests over the gateways, and many writes are read back at once. Staged data wait for their
import over several loop iterations, so that faults hit some of them.
"""

from __future__ import annotations

import hashlib
import random
from collections import deque
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos import config
from chaos.cluster.processes import until
from chaos.workloads.data import BYTES_MAX, BYTES_MIN, download
from chaos.workloads.image_set import create, show
from chaos.workloads.images_api import OCTETS
from chaos.workloads.life import rename
from chaos.workloads.recording import Values, ZoneClient
from chaos.workloads.workload import RunContext, Workload, new_uuid

CLIENTS_PER_ZONE = 4
STAGED_AT_ONCE = 3
IMPORT = {"method": {"name": "glance-direct"}}


class GroupLife(Workload):
    """The workload that takes images with data through their life cycle at the balancer of each group.

    A stage and an import are both recorded as an `upload` that is `staged`. Every staged image is imported in the end,
    so an acknowledgement of either means that the image must become active with these data.
    """

    name: ClassVar[str] = "group"

    def __init__(self) -> None:
        self._staged: dict[str, Values] = {}

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        return [
            self._client(site, group.gateway, f"group-{group.gateway}-{number}")
            for group in site.cluster.groups.values()
            for number in range(CLIENTS_PER_ZONE)
        ]

    async def _client(self, site: RunContext, gateway: str, process: str) -> None:
        chance = site.chance(process)
        alive = list[str]()
        waiting = deque[str]()
        async with ZoneClient(site.cluster, gateway, site.history, process) as zone:
            while await site.pace():
                drawn = chance.random()
                if len(waiting) > STAGED_AT_ONCE:
                    alive.append(waiting.popleft())
                    await self._import(zone, alive[-1])
                elif not alive or (drawn < 0.35 and len(alive) < config.IMAGES_WITH_DATA_MAX):
                    await self._add(zone, chance, alive, waiting)
                else:
                    await _use(zone, chance, alive)

    async def _add(self, zone: ZoneClient, chance: random.Random, alive: list[str], waiting: deque[str]) -> None:
        created: list[str] = []
        await create(zone, new_uuid(chance), created)
        for uuid in created:
            data = chance.randbytes(chance.randint(BYTES_MIN, BYTES_MAX))
            request_values = {"uuid": uuid, "sha512": hashlib.sha512(data).hexdigest(), "size": len(data)}
            if chance.random() < 0.5:
                alive.append(uuid)
                if await zone.record_request(
                    "upload", request_values, "PUT", f"/v2/images/{uuid}/file", data=data, headers=OCTETS
                ):
                    await download(zone, uuid)
            else:
                waiting.append(uuid)
                request_values = request_values | {"staged": "stage"}
                self._staged[uuid] = request_values
                await zone.record_request(
                    "upload", request_values, "PUT", f"/v2/images/{uuid}/stage", data=data, headers=OCTETS
                )

    async def _import(self, zone: ZoneClient, uuid: str) -> None:
        request_values = self._staged[uuid] | {"staged": "import"}
        await zone.record_request(
            "upload", request_values, "POST", f"/v2/images/{uuid}/import", good=(202,), json=IMPORT
        )

    async def finish(self, site: RunContext) -> None:
        """Import what is still staged, and wait for all imports."""
        for group in site.cluster.groups.values():
            async with ZoneClient(site.cluster, group.gateway, site.history, "group-importer") as zone:
                await self._import_the_rest(zone)

    async def _import_the_rest(self, zone: ZoneClient) -> None:
        async def is_done() -> bool:
            busy = {image["id"]: image["status"] for image in await zone.images() if image["id"] in self._staged}
            for uuid in [uuid for uuid, status in busy.items() if status == "uploading"]:
                await self._import(zone, uuid)
            return {"uploading", "importing"}.isdisjoint(busy.values())

        await until(is_done, config.RECOVERY_MAX_S)


async def _use(zone: ZoneClient, chance: random.Random, alive: list[str]) -> None:
    uuid = chance.choice(alive)
    drawn = chance.random()
    if drawn < 0.45:
        await rename(zone, uuid, f"name-{chance.getrandbits(32):08x}")
        await show(zone, uuid)
    elif drawn < 0.7:
        # Whatever the response, the client does not use the image again.
        alive.remove(uuid)
        await zone.record_request("delete", {"uuid": uuid}, "DELETE", f"/v2/images/{uuid}")
        await show(zone, uuid)
    else:
        await download(zone, uuid, promised=False)  # its import may be under way, or its upload have failed
