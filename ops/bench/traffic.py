"""The bytes on a connected zone's packet-level link: while it is idle, and for a backup in this zone or in another.

Image data stay in their zone. A backup's writes are a second apart, so that no two share a request.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

from chaos.cluster.wan.profiles import Direction
from chaos.cluster.wan.zone import RemoteZone
from chaos.workloads import nova_backups
from chaos.workloads.images_api import ImagesApi
from chaos.workloads.nova_backups import NovaBackup
from ops.bench import wan
from ops.bench.targets import rounded

_LINK = "dsl"
_DIRECTIONS: tuple[Direction, ...] = ("up", "down")
_PAUSE_S = 1.0
# Nova's three writes, and the delete of an old backup.
_WRITES_PER_BACKUP = 4
_CATCH_UP_MAX_S = 90.0
_SEED = 1

ByDirection = dict[Direction, float]


@dataclass(frozen=True)
class Traffic:
    """The bytes of whole IP packets on a zone's link. Those of a backup don't include the idle traffic."""

    idle_bytes_per_s: ByDirection
    own_backup_bytes: ByDirection
    other_backup_bytes: ByDirection

    def describe(self) -> list[str]:
        rows = (
            ("idle", self.idle_bytes_per_s, 8 / 1000, "kbit/s"),
            ("a backup in this zone, with a delete", self.own_backup_bytes, 1 / 1000, "KB"),
            ("a backup in another zone, with a delete", self.other_backup_bytes, 1 / 1000, "KB"),
        )
        return [
            f"{what}: {rounded(factor * sent['up'])} {unit} from the zone, {rounded(factor * sent['down'])} to it"
            for what, sent, factor, unit in rows
        ]


@dataclass
class _Period:
    """The length of a measured period, and the bytes that the link carried in it."""

    seconds: float
    sent_bytes: ByDirection


async def measure(backups: int) -> Traffic:
    """Measure the idle link, and then that many backups in each zone. Call it in a private network namespace."""
    generated = nova_backups.generate(4 * backups, random.Random(_SEED))
    own_old, own_new, other_old, other_new = (generated[first::4] for first in range(4))
    async with (
        wan.running_cluster("traffic", [_LINK]) as cluster,
        ImagesApi(cluster.zones[_LINK]) as own,
        ImagesApi(cluster.zones[wan.HUB]) as other,
    ):
        zone = RemoteZone(cluster, _LINK)
        await asyncio.to_thread(cluster.start_gateways)
        await nova_backups.back_up(own, own_old, at_once=1)
        await nova_backups.back_up(other, other_old, at_once=1)
        await _wait_caught_up(zone)
        async with _counted(zone) as idle:
            await asyncio.sleep(backups * _WRITES_PER_BACKUP * _PAUSE_S)
        idle_bytes_per_s = {direction: sent / idle.seconds for direction, sent in idle.sent_bytes.items()}

        async def bytes_per_backup(api: ImagesApi, old: Sequence[NovaBackup], new: Sequence[NovaBackup]) -> ByDirection:
            async with _counted(zone) as busy:
                await _rotate(api, old, new)
            await _wait_caught_up(zone)
            return {
                direction: (sent - idle_bytes_per_s[direction] * busy.seconds) / backups
                for direction, sent in busy.sent_bytes.items()
            }

        own_bytes = await bytes_per_backup(own, own_old, own_new)
        other_bytes = await bytes_per_backup(other, other_old, other_new)
    return Traffic(idle_bytes_per_s, own_bytes, other_bytes)


async def _rotate(api: ImagesApi, old: Sequence[NovaBackup], new: Sequence[NovaBackup]) -> None:
    """Make each new backup, and then delete an old backup."""
    for old_backup, new_backup in zip(old, new, strict=True):
        await nova_backups.back_up(api, [new_backup], at_once=1, keeps_uuids=False, pause_s=_PAUSE_S)
        await api.expect(204, "DELETE", f"/v2/images/{old_backup.uuid}")
        await asyncio.sleep(_PAUSE_S)


@contextlib.asynccontextmanager
async def _counted(zone: RemoteZone) -> AsyncIterator[_Period]:
    """Count the bytes on the zone's link during a block. The period has its values when the block has ended."""
    period = _Period(0, {})
    before = zone.link.sent_bytes()
    began = time.monotonic()
    yield period
    period.seconds = time.monotonic() - began
    sent = zone.link.sent_bytes() - before
    period.sent_bytes = {direction: sent[direction] for direction in _DIRECTIONS}


async def _wait_caught_up(zone: RemoteZone) -> None:
    if await asyncio.to_thread(zone.wait_caught_up, _CATCH_UP_MAX_S) is None:
        raise RuntimeError(f"the zone has not caught up in {_CATCH_UP_MAX_S:.0f} s: {zone.summary()}")
