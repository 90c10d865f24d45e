"""Tries every route on an image in each typical state, as every kind of caller, at the image's home and elsewhere.

Random steps rarely hit one particular combination, such as a rejected member that lists by tag.
"""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import product

from chaos import config
from chaos.checker.access_model import Caller
from chaos.cluster.processes import until
from chaos.cluster.under_test import TENANTS
from chaos.workloads.access_client import ADMINISTRATOR, MEMBERS, AccessClient, Target
from chaos.workloads.access_requests import FORBIDDEN, READS, Route
from chaos.workloads.workload import RunContext, new_uuid

_PROCESS = "access-matrix"
_OWNER, _MEMBER, _THIRD = TENANTS
_CALLERS = (*MEMBERS, Caller(_OWNER, "reader"))
_IMAGES = 7


class Matrix:
    """The images in fixed states, and the combinations of image and route that still lack a response."""

    def __init__(self) -> None:
        self.targets: list[Target] = []
        self._untried = deque[tuple[Target, Route]]()

    async def prepare(self, site: RunContext) -> None:
        """Create the images in the first zone. Raises TimeoutError if the imported one does not become active."""
        chance = site.chance(_PROCESS)
        async with AccessClient(site, site.cluster.gateways[0], _PROCESS, config.RECOVERY_MAX_S) as home:
            self.targets = await asyncio.gather(*(_create_shared(home, new_uuid(chance)) for _ in range(_IMAGES)))
            imported, queued, private, community, public, deactivated, deleted = self.targets
            await home.upload(imported, as_import=True)  # which gives it a task
            await home.share(imported, _THIRD)
            await home.set_member_status(imported, _THIRD, "rejected")
            others = (private, community, public, deactivated, deleted)
            await asyncio.gather(*map(home.upload, others))
            await asyncio.gather(*(home.set_member_status(target, _MEMBER, "accepted") for target in (queued, *others)))
            await asyncio.gather(
                home.update(private, "visibility", "private"),
                home.update(community, "visibility", "community"),
                home.update(public, "visibility", "public"),
                home.update(deactivated, "status", "deactivated"),
                home.delete(deleted),
            )
            await _wait_active(home, imported)
        combinations = [*product(self.targets, (*READS, *FORBIDDEN))]
        self._untried.extend(chance.sample(combinations, len(combinations)))

    async def run(self, site: RunContext) -> None:
        """Try one combination after the other, until all have their responses or the clients stop."""
        async with _client(site, 0) as home, _client(site, -1) as remote:
            while self._untried and await site.pace():
                await self._try_next(home, remote)

    async def finish(self, site: RunContext) -> None:
        """Try the remaining combinations, so that a run on a slow machine tests the same."""
        async with _client(site, 0) as home, _client(site, -1) as remote:
            for _ in range(len(self._untried)):
                await self._try_next(home, remote)

    async def _try_next(self, *clients: AccessClient) -> None:
        target, route = self._untried.popleft()
        rounds = await asyncio.gather(*(client.send_as_each(route, target, _CALLERS, _MEMBER) for client in clients))
        if any(None in responses for responses in rounds):
            self._untried.append((target, route))


def _client(site: RunContext, index: int) -> AccessClient:
    return AccessClient(site, site.cluster.gateways[index], _PROCESS)


async def _create_shared(home: AccessClient, uuid: str) -> Target:
    target = await home.create(uuid, _OWNER, "shared")
    await home.share(target, _MEMBER)
    return target


async def _wait_active(home: AccessClient, target: Target) -> None:
    async def is_active() -> bool:
        image = await home.document(f"/v2/images/{target.uuid}", headers=home.credentials(ADMINISTRATOR))
        return bool(image["status"] == "active")

    await until(is_active, config.RECOVERY_MAX_S)
