"""The set workload: clients in every zone create images, read them, and occasionally list them."""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos import config
from chaos.workloads.images_api import Answer
from chaos.workloads.recording import Values, ZoneClient
from chaos.workloads.workload import Site, Workload, new_uuid

CLIENTS_PER_ZONE = 2


class ImageSet(Workload):
    name: ClassVar[str] = "set"

    def clients(self, site: Site) -> Sequence[Coroutine[Any, Any, None]]:
        return [
            self._client(site, gateway, f"set-{gateway}-{number}")
            for gateway in site.cluster.gateways
            for number in range(CLIENTS_PER_ZONE)
        ]

    async def _client(self, site: Site, gateway: str, process: str) -> None:
        chance = site.chance(process)
        made = list[str]()
        async with ZoneClient(site.cluster, gateway, site.history, process) as zone:
            while await site.pace() and len(made) < config.IMAGES_PER_CLIENT_MAX:
                await self._step(zone, chance, made)

    async def _step(self, zone: ZoneClient, chance: random.Random, made: list[str]) -> None:
        drawn = chance.random()
        if drawn < 0.6 or not made:
            await create(zone, new_uuid(chance), made)
        elif drawn < 0.9:
            await show(zone, chance.choice(made))
        else:
            await zone.noted("list", {}, "GET", "/v2/images?limit=20", lambda answer: {"count": _count(answer)})


async def create(zone: ZoneClient, one: str, made: list[str]) -> None:
    """Create an image and append its UUID to `made` if that was acknowledged."""
    body = {"id": one, "name": f"image {one}", "disk_format": "raw", "container_format": "bare"}
    if await zone.noted("create", {"uuid": one}, "POST", "/v2/images", number, json=body):
        made.append(one)


async def show(zone: ZoneClient, one: str) -> Answer | None:
    """Get an image's metadata and record the read. A 404 counts as a success; a failed request returns None."""
    return await zone.noted("get", {"uuid": one}, "GET", f"/v2/images/{one}", shown, good=(200, 404))


def number(answer: Answer) -> Values:
    """Extract the image number from the response to a create, for the history."""
    return {"number": answer.document()["os_glance_v1_id"]}


def shown(answer: Answer) -> Values:
    """Extract for the history whether a read found the image, and if so its number and name."""
    if answer.status == 404:
        return {"found": False}
    image = answer.document()
    return {"found": True, "number": image["os_glance_v1_id"], "attributes": {"name": image["name"]}}


def _count(answer: Answer) -> int:
    return len(answer.document()["images"])
