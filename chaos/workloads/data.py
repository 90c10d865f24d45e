"""The data workload: uploads images in their home zone, downloads them there and elsewhere, and records the hashes.

Some images have runs of zeros, as disks do. Some uploads break off, and must not leave an active image.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any, ClassVar

import aiohttp

from chaos import config
from chaos.workloads.image_set import create
from chaos.workloads.images_api import OCTETS, ApiResponse
from chaos.workloads.recording import Values, ZoneClient
from chaos.workloads.workload import RunContext, Workload, new_uuid

BYTES_MIN = 1
BYTES_MAX = 256 * 1024
# The shares of images whose data are followed by zeros, and of uploads that break off.
_SPARSE = 0.25
_BROKEN_OFF = 0.1


class Data(Workload):
    name: ClassVar[str] = "data"
    finish_only_reads = True

    def __init__(self) -> None:
        self._stored: dict[str, list[str]] = {}

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        gateways = site.cluster.gateways
        return [self._client(site, home, gateways[index - 1]) for index, home in enumerate(gateways)]

    async def _client(self, site: RunContext, home: str, other: str) -> None:
        process = f"data-{home}"
        chance = site.chance(process)
        stored = self._stored.setdefault(home, [])
        async with (
            ZoneClient(site.cluster, home, site.history, process) as at_home,
            ZoneClient(site.cluster, other, site.history, process) as remote,
        ):
            while await site.pace() and len(stored) < config.IMAGES_WITH_DATA_MAX:
                drawn = chance.random()
                if drawn < 0.4 or not stored:
                    await self._store(at_home, chance, stored)
                elif drawn < 0.8:
                    await download(at_home, chance.choice(stored))
                else:
                    await download(remote, chance.choice(stored), promised=False)

    async def _store(self, zone: ZoneClient, chance: random.Random, stored: list[str]) -> None:
        created: list[str] = []
        await create(zone, new_uuid(chance), created)
        for uuid in created:
            data = chance.randbytes(chance.randint(BYTES_MIN, BYTES_MAX))
            if chance.random() < _SPARSE:
                data += bytes(chance.randint(BYTES_MIN, BYTES_MAX))
            if chance.random() < _BROKEN_OFF:
                await _break_off_upload(zone, uuid, data)
            elif await upload(zone, uuid, data):
                stored.append(uuid)

    async def finish(self, site: RunContext) -> None:
        """Download every uploaded image once more, in another zone than its home if the cluster has one.

        It stops at the first image that stays unreadable, which the checker reports.
        """
        gateways = site.cluster.gateways
        for index, home in enumerate(gateways):
            async with ZoneClient(site.cluster, gateways[index - 1], site.history, "data-reader") as remote:
                for uuid in self._stored.get(home, ()):
                    try:
                        await wait_readable(remote, uuid)
                    except TimeoutError:
                        await download(remote, uuid, promised=False, final=True)
                        return
                    await download(remote, uuid, promised=False)


async def _break_off_upload(zone: ZoneClient, uuid: str, data: bytes) -> None:
    """Send the first half of an image's data, in chunks and without a size as Nova does, and close the connection."""

    async def first_half() -> AsyncIterator[bytes]:
        yield data[: len(data) // 2]
        await asyncio.sleep(config.CLIENT_PACE_S)
        raise ConnectionAbortedError

    request_values = {"uuid": uuid, "sha512": hashlib.sha512(data).hexdigest(), "size": len(data), "broken_off": True}
    path = f"/v2/images/{uuid}/file"
    await zone.record_request("upload", request_values, "PUT", path, promised=False, data=first_half(), headers=OCTETS)


async def upload(zone: ZoneClient, uuid: str, data: bytes) -> bool:
    """Send an image's data, and return whether they were acknowledged."""
    request_values = {"uuid": uuid, "sha512": hashlib.sha512(data).hexdigest(), "size": len(data)}
    return (
        await zone.record_request("upload", request_values, "PUT", f"/v2/images/{uuid}/file", data=data, headers=OCTETS)
        is not None
    )


async def download(zone: ZoneClient, uuid: str, *, promised: bool = True, final: bool = False) -> ApiResponse | None:
    """Download an image's data, and record their hash. Returns None unless the status is 200.

    A zone that doesn't know of the data yet returns 204. `promised`: the request must succeed even in a partitioned
    zone. `final`: if it fails, the data count as lost.
    """
    request_values: Values = {"uuid": uuid, "final": True} if final else {"uuid": uuid}
    path = f"/v2/images/{uuid}/file"
    return await zone.record_request("download", request_values, "GET", path, _checksum, good=(200,), promised=promised)


async def wait_readable(zone: ZoneClient, uuid: str) -> None:
    """Wait until the zone serves the image's data. Raises TimeoutError after RECOVERY_MAX_S."""
    async with asyncio.timeout(config.RECOVERY_MAX_S):
        while True:
            try:
                if (await zone.request("GET", f"/v2/images/{uuid}/file")).status == 200:
                    return
            except (aiohttp.ClientError, TimeoutError):
                pass
            await asyncio.sleep(config.CLIENT_PACE_S)


def _checksum(response: ApiResponse) -> Values:
    return {"sha512": hashlib.sha512(response.body).hexdigest(), "size": len(response.body)}
