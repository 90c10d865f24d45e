"""Each way to withdraw access to an image, and the reads around it, for the core situation `withdrawn-access`."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from chaos.checker.access_model import Caller, expected, fits
from chaos.cluster.under_test import TENANTS
from chaos.workloads.access_client import ADMINISTRATOR, MEMBERS, WITHOUT_TOKEN, AccessClient, Target
from chaos.workloads.access_requests import DOWNLOAD, READS, SHOW
from chaos.workloads.workload import new_uuid

_OWNER, _MEMBER, _STRANGER = TENANTS
# Each way comes twice, because a commit of the gateway's own work may coincide with it.
_REPEATS = 2

_Write = Callable[[AccessClient, Target], Awaitable[None]]
# The image's visibility, and the write that withdraws access to it. A shared image has one member.
_WAYS: Sequence[tuple[str, _Write]] = (
    ("shared", lambda home, target: home.unshare(target, _MEMBER)),
    ("shared", lambda home, target: home.update(target, "visibility", "private")),
    ("shared", AccessClient.delete),
    ("public", lambda home, target: home.update(target, "visibility", "private")),
    ("public", AccessClient.delete),
    ("community", lambda home, target: home.update(target, "visibility", "private")),
    ("private", lambda home, target: home.update(target, "status", "deactivated")),
    ("private", lambda home, target: home.update(target, "owner", _STRANGER)),
)


@dataclass(frozen=True)
class Withdrawal:
    """An image, and the write that withdraws access to it."""

    target: Target
    write: Callable[[], Awaitable[None]]

    async def why_not_shown(self, client: AccessClient) -> str | None:
        """Read the image as a caller that the write concerns. Return a problem unless the response reflects it.

        The administrator is preferred, because another caller's 404 may also mean that the image has not arrived.
        """
        before, now = self.target.states[-2:]
        request = {"right": SHOW.right}
        caller = next(
            caller
            for caller in (ADMINISTRATOR, *MEMBERS)
            if expected(before, caller, request) != expected(now, caller, request)
        )
        response = await client.send(SHOW, self.target, caller)
        if response is not None and fits(response["shown"], expected(now, caller, request)):
            return None
        return f"{caller} still got {response} for image {self.target.uuid} at {client.gateway}"

    async def why_no_response(self, client: AccessClient) -> str | None:
        return None if await client.send(SHOW, self.target, ADMINISTRATOR) else f"{client.gateway} did not respond"


async def withdrawals_at(home: AccessClient, chance: random.Random) -> list[Withdrawal]:
    """Create an image with data for each withdrawal. The first is shared with one project, which has accepted it."""

    async def prepare(uuid: str, visibility: str, write: _Write) -> Withdrawal:
        target = await home.create(uuid, _OWNER, visibility)
        await home.upload(target)
        if visibility == "shared":
            await home.share(target, _MEMBER)
            await home.set_member_status(target, _MEMBER, "accepted")
        return Withdrawal(target, partial(write, home, target))

    return await asyncio.gather(*(prepare(new_uuid(chance), *way) for way in _REPEATS * [*_WAYS]))


async def try_every_read(client: AccessClient, target: Target) -> None:
    """Send each read as the image's owner, and then as all others. An idle gateway has cached its response."""
    others = (*MEMBERS[1:], Caller(_OWNER, "reader"), WITHOUT_TOKEN)
    for route in READS:
        await client.send(route, target, Caller(_OWNER), _MEMBER)
        await client.send_as_each(route, target, others, _MEMBER)


async def read_as_members(client: AccessClient, withdrawals: Sequence[Withdrawal]) -> None:
    """Show and download each image as a member of each project."""
    for withdrawal in withdrawals:
        await asyncio.gather(*(client.send_as_each(route, withdrawal.target, MEMBERS) for route in (SHOW, DOWNLOAD)))
