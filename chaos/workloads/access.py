"""The access workload: three projects grant and withdraw access to their images, and all read them in every zone.

Each *round* sends one request as every caller, at once or right after the owner, so that a cache which ignores the
caller shows. The round is repeated after a write, so that a cache which outlives a withdrawal shows too.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from functools import partial
from typing import Any, ClassVar

from chaos.checker.access_model import Caller
from chaos.cluster.under_test import TENANTS
from chaos.workloads import access_requests
from chaos.workloads.access_client import (
    ADMINISTRATOR,
    MEMBERS,
    WITH_UNKNOWN_TOKEN,
    WITHOUT_TOKEN,
    AccessClient,
    Target,
)
from chaos.workloads.access_matrix import Matrix
from chaos.workloads.access_requests import DOWNLOAD, FORBIDDEN, READS, SHOW, Route
from chaos.workloads.workload import RunContext, Workload, new_uuid

IMAGES_AT_ONCE = 3
# After this many states, an image is deleted or left as it is.
STATES_PER_IMAGE = 10
# So many of the images that are no longer written are still read: enough to outlast a partition or a restart.
_RETIRED_READ = 12
_VISIBILITIES = ("shared", "shared", "shared", "private", "community", "public")
_WITH_EXPIRED_TOKEN = Caller(None, "expired")
_WITH_REVOKED_TOKEN = Caller(None, "revoked")
# The requests that matter most come more often.
_ROUTES = (*READS, SHOW, SHOW, DOWNLOAD, DOWNLOAD)


class AccessRights(Workload):
    name: ClassVar[str] = "access"
    finish_only_reads = True

    def __init__(self) -> None:
        self._matrix = Matrix()
        self._owners: list[_Owners] = []
        self._expired_tokens: dict[str, str] = {}

    async def prepare(self, site: RunContext) -> None:
        for gateway in site.cluster.gateways:
            token = await asyncio.to_thread(site.cluster.create_token, gateway, TENANTS[0], ends_s=1)
            self._expired_tokens[gateway] = token
        await self._matrix.prepare(site)
        self._owners = [_Owners(site, gateway) for gateway in site.cluster.gateways]

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        gateways = site.cluster.gateways
        clients = [self._client(site, owners, gateways[index - 1]) for index, owners in enumerate(self._owners)]
        return [*clients, self._matrix.run(site)]

    async def _client(self, site: RunContext, owners: _Owners, other: str) -> None:
        process = f"access-{owners.home}"
        async with AccessClient(site, owners.home, process) as home, AccessClient(site, other, process) as remote:
            for client in (home, remote):
                client.tokens[_WITH_EXPIRED_TOKEN] = self._expired_tokens[client.gateway]
            while await site.pace():
                await owners.step(home, remote)

    async def finish(self, site: RunContext) -> None:
        """Read the last state of every image in every zone, so that a withdrawal which never arrived shows."""
        targets = [*self._matrix.targets, *(target for owners in self._owners for target in owners.created)]

        async def read_all(gateway: str) -> None:
            async with AccessClient(site, gateway, "access-reader") as client:
                for target in targets:
                    routes = (SHOW, access_requests.MEMBERS)
                    await asyncio.gather(*(client.send(route, target, ADMINISTRATOR, final=True) for route in routes))

        await asyncio.gather(self._matrix.finish(site), *map(read_all, site.cluster.gateways))


class _Owners:
    """The images of one home zone, and the random steps that write and read them."""

    def __init__(self, site: RunContext, home: str) -> None:
        self._cluster = site.cluster
        self.home = home
        self._chance = site.chance(f"access-{self.home}")
        self.created: list[Target] = []
        self._written: list[Target] = []
        self._retired = deque[Target](maxlen=_RETIRED_READ)
        self._reads = _shuffled_forever(_ROUTES, self._chance)
        self._forbidden = _shuffled_forever(FORBIDDEN, self._chance)

    async def step(self, home: AccessClient, remote: AccessClient) -> None:
        chance = self._chance
        if len(self._written) < IMAGES_AT_ONCE:
            await self._create(home)
        targets = (self._written if chance.random() < 0.7 else self._retired) or self._written or self._retired
        if not targets:
            return
        target = chance.choice(targets)
        client = chance.choice((home, remote))
        member = chance.choice([*target.access.members, *target.access.members, *TENANTS])
        drawn = chance.random()
        if drawn < 0.02:
            await self._revoke_token(client, target)
        elif drawn < 0.15:
            await client.send_as_each(next(self._forbidden), target, self._callers(target), member)
        else:
            route = next(self._reads)
            await self._round(client, route, target, member)
            if target in self._written and chance.random() < 0.7:
                await chance.choice(self._writes(home, target))()
                await self._round(client, route, target, member)
        self._retire()

    async def _create(self, home: AccessClient) -> None:
        chance = self._chance
        target = await home.create(new_uuid(chance), chance.choice(TENANTS), chance.choice(_VISIBILITIES))
        if target.is_frozen:
            return
        self.created.append(target)
        self._written.append(target)
        if chance.random() < 0.8:
            await home.upload(target)

    def _retire(self) -> None:
        for target in [*self._written]:
            if target.is_frozen or not target.access.exists or len(target.states) > STATES_PER_IMAGE:
                self._written.remove(target)
                self._retired.append(target)

    def _writes(self, home: AccessClient, target: Target) -> list[Callable[[], Awaitable[None]]]:
        """Return the writes that the image's state allows. Those that should be frequent are repeated."""
        chance = self._chance
        access = target.access
        if len(target.states) == STATES_PER_IMAGE and chance.random() < 0.6:
            return [partial(home.delete, target)]
        others = [project for project in TENANTS if project != access.owner]
        visibilities = [visibility for visibility in _VISIBILITIES if visibility != access.visibility]
        writes: list[Callable[[], Awaitable[None]]] = [
            partial(home.update, target, "visibility", chance.choice(visibilities)) for _ in range(2)
        ]
        writes.append(partial(home.update, target, "owner", chance.choice(others)))
        if access.status == "queued":
            writes.append(partial(home.upload, target))
        else:
            status = "deactivated" if access.status == "active" else "active"
            writes.append(partial(home.update, target, "status", status))
        if access.visibility == "shared":
            writes += 2 * [partial(home.share, target, project) for project in others if project not in access.members]
            for project, present in access.members.items():
                writes.append(partial(home.unshare, target, project, in_v1=chance.random() < 0.3))
                if project != access.owner:  # a member that has become the owner can't set its status
                    statuses = [status for status in ("accepted", "rejected") if status != present]
                    writes += [partial(home.set_member_status, target, project, status) for status in statuses]
        return writes

    def _callers(self, target: Target) -> list[Caller]:
        """Return the callers of one round. The first is the image's last owner, or an administrator."""
        chance = self._chance
        owner = Caller(target.owner)
        first = ADMINISTRATOR if chance.random() < 0.25 else owner
        others = [caller for caller in MEMBERS if caller != first]
        others.append(Caller(chance.choice((owner.project, *TENANTS)), "reader"))
        if chance.random() < 0.3:
            others.append(chance.choice((WITHOUT_TOKEN, WITH_UNKNOWN_TOKEN, _WITH_EXPIRED_TOKEN)))
        chance.shuffle(others)
        return [first, *others]

    async def _round(self, client: AccessClient, route: Route, target: Target, member: str) -> None:
        callers = self._callers(target)
        if self._chance.random() < 0.5:
            await client.send(route, target, callers.pop(0), member)
        await client.send_as_each(route, target, callers, member)

    async def _revoke_token(self, client: AccessClient, target: Target) -> None:
        """Make a further token for a project's member, and use it right before and after its revocation."""
        caller = self._chance.choice(MEMBERS)
        project = str(caller.project)
        kept = client.tokens[caller]
        token = await asyncio.to_thread(self._cluster.create_token, client.gateway, project)
        client.tokens |= {caller: token, _WITH_REVOKED_TOKEN: token}
        await client.send(SHOW, target, caller)
        client.tokens[caller] = kept
        await asyncio.to_thread(self._cluster.revoke_token, client.gateway, token)
        await client.send(SHOW, target, _WITH_REVOKED_TOKEN)


def _shuffled_forever(routes: Sequence[Route], chance: random.Random) -> Iterator[Route]:
    """Yield the routes in random order, each once before any is repeated."""
    while True:
        yield from chance.sample(routes, len(routes))
