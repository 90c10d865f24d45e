"""The sharing workload: shares images with another tenant, which may see them only while they are shared."""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos.cluster.under_test import GUEST_PROJECT
from chaos.workloads.image_set import create
from chaos.workloads.images_api import ApiResponse
from chaos.workloads.recording import Values, ZoneClient
from chaos.workloads.workload import RunContext, Workload, new_uuid

IMAGES_AT_ONCE = 6


class Sharing(Workload):
    name: ClassVar[str] = "sharing"

    def __init__(self) -> None:
        self._shared: set[str] = set()

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        gateways = site.cluster.gateways
        return [self._client(site, home, gateways[index - 1]) for index, home in enumerate(gateways)]

    async def _client(self, site: RunContext, home: str, other: str) -> None:
        process = f"sharing-{home}"
        tokens = site.cluster.guest_tokens
        chance = site.chance(process)
        images = list[str]()
        async with (
            ZoneClient(site.cluster, home, site.history, process) as owner,
            ZoneClient(site.cluster, home, site.history, f"{process}-guest", token=tokens[home]) as guest,
            ZoneClient(site.cluster, other, site.history, f"{process}-far-guest", token=tokens[other]) as far_guest,
        ):
            while await site.pace():
                if len(images) < IMAGES_AT_ONCE:
                    await create(owner, new_uuid(chance), images)
                else:
                    await self._step(owner, chance.choice((guest, guest, far_guest)), chance, images)

    async def _step(self, owner: ZoneClient, guest: ZoneClient, chance: random.Random, images: list[str]) -> None:
        """Read a random image as the guest tenant, or share or unshare it. Unsharing removes it from `images`."""
        uuid = chance.choice(images)
        drawn = chance.random()
        if drawn < 0.15 and uuid not in self._shared:
            self._shared.add(uuid)
            member = {"member": GUEST_PROJECT}
            await owner.record_request("share", tenant(uuid), "POST", f"/v2/images/{uuid}/members", json=member)
        elif drawn < 0.25 and uuid in self._shared:
            images.remove(uuid)
            await owner.record_request("unshare", tenant(uuid), "DELETE", f"/v2/images/{uuid}/members/{GUEST_PROJECT}")
            await read_as_guest(guest, uuid)
        else:
            await read_as_guest(guest, uuid)


async def read_as_guest(guest: ZoneClient, uuid: str) -> None:
    """Read an image as another tenant."""
    await guest.record_request("spy", tenant(uuid), "GET", f"/v2/images/{uuid}", _found, good=(200, 404))


def tenant(uuid: str) -> Values:
    """Return the values that the history records for a sharing request: the image, and the guest tenant."""
    return {"uuid": uuid, "tenant": GUEST_PROJECT}


def _found(response: ApiResponse) -> Values:
    return {"found": response.status == 200}
