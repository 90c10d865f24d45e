"""The set workload: clients in every zone create images, read them, and occasionally list them."""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos import config
from chaos.workloads.images_api import ApiResponse
from chaos.workloads.recording import Values, ZoneClient
from chaos.workloads.workload import RunContext, Workload, new_uuid

CLIENTS_PER_ZONE = 2
# A list must also have the images that are still in the write queue.
_RECENT_IMAGES = 3


class ImageSet(Workload):
    name: ClassVar[str] = "set"

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        return [
            self._client(site, gateway, f"set-{gateway}-{number}")
            for gateway in site.cluster.gateways
            for number in range(CLIENTS_PER_ZONE)
        ]

    async def _client(self, site: RunContext, gateway: str, process: str) -> None:
        chance = site.chance(process)
        created = list[str]()
        async with ZoneClient(site.cluster, gateway, site.history, process) as zone:
            while await site.pace() and len(created) < config.IMAGES_PER_CLIENT_MAX:
                await self._step(zone, chance, created)

    async def _step(self, zone: ZoneClient, chance: random.Random, created: list[str]) -> None:
        drawn = chance.random()
        if drawn < 0.6 or not created:
            await create(zone, new_uuid(chance), created)
        elif drawn < 0.8:
            await show(zone, chance.choice(created))
        elif drawn < 0.9:
            await _find_by_name(zone, chance.choice(created[-_RECENT_IMAGES:]))
        else:
            await zone.record_request(
                "list", {}, "GET", "/v2/images?limit=20", lambda response: {"count": _count(response)}
            )


async def create(zone: ZoneClient, uuid: str, created: list[str]) -> None:
    """Create an image and append its UUID to `created` if that was acknowledged."""
    body = {"id": uuid, "name": f"image {uuid}", "disk_format": "raw", "container_format": "bare"}
    if await zone.record_request("create", {"uuid": uuid}, "POST", "/v2/images", number, json=body):
        created.append(uuid)


async def show(zone: ZoneClient, uuid: str) -> ApiResponse | None:
    """Get an image's metadata and record the read. A 404 counts as a success; a failed request returns None."""
    return await zone.record_request("get", {"uuid": uuid}, "GET", f"/v2/images/{uuid}", shown, good=(200, 404))


async def _find_by_name(zone: ZoneClient, uuid: str) -> None:
    """Look for an image in a list that is filtered by its name, and record that as a read of the image."""
    request_values = {"uuid": uuid, "in_list": True}
    query = {"name": f"image {uuid}"}
    await zone.record_request(
        "get", request_values, "GET", "/v2/images", lambda response: {"found": _count(response) > 0}, params=query
    )


def number(response: ApiResponse) -> Values:
    """Extract the image number from the response to a create, for the history."""
    return {"number": response.document()["os_glance_v1_id"]}


def shown(response: ApiResponse) -> Values:
    """Extract for the history whether a read found the image, and if so its number and name."""
    if response.status == 404:
        return {"found": False}
    image = response.document()
    return {"found": True, "number": image["os_glance_v1_id"], "attributes": {"name": image["name"]}}


def _count(response: ApiResponse) -> int:
    return len(response.document()["images"])
