"""The images workload: clients create, update, read and delete images directly at the registry.

Two clients work on each image at the same time. Some writes are repeated with the same idempotency key, as after a lost
response: they must apply once and return the first result.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos.checker.changes import FIRST_EPOCH
from chaos.cluster.wiring import PROJECT
from chaos.workloads.recording import RegistryClient, Values
from chaos.workloads.workload import RunContext, Workload, new_uuid
from raftreg import errors
from raftreg.client.client import Client, new_key

# Pairs of clients, and the rounds in which both read and may update an image before it is deleted.
PAIRS = 2
WRITES = 10
REPEATED = 0.2


class RegistryImages(Workload):
    name: ClassVar[str] = "images"

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        return [self._pair(site, number) for number in range(PAIRS)]

    async def _pair(self, site: RunContext, number: int) -> None:
        chance = site.chance(f"images-{number}")
        peer = site.cluster.peers[number % len(site.cluster.peers)]
        async with site.client() as free, site.client(peer) as bound:
            creator = RegistryClient(free, site.history, f"images-{number}-free")
            other = RegistryClient(bound, site.history, f"images-{number}-bound", peer)
            while await site.pace():
                await self._life(site, creator, other, chance)

    async def _life(
        self, site: RunContext, creator: RegistryClient, other: RegistryClient, chance: random.Random
    ) -> None:
        uuid = new_uuid(chance)
        attributes = {"name": f"first of {uuid}", "disk_format": "raw", "container_format": "bare", "owner": PROJECT}
        request_values = {"uuid": uuid, "attributes": {"name": attributes["name"]}}
        await write(
            creator, chance, "create", request_values, "POST", "images", {"uuid": uuid, "attributes": attributes}
        )
        for _ in range(WRITES):
            if not await site.pace():
                return
            await asyncio.gather(self._step(creator, uuid, chance), self._step(other, uuid, chance))
        delete = write(creator, chance, "delete", {"uuid": uuid}, "DELETE", f"images/{uuid}", None)
        await asyncio.gather(delete, read_image(other, uuid))

    async def _step(self, registry: RegistryClient, uuid: str, chance: random.Random) -> None:
        seen = await read_image(registry, uuid)
        if chance.random() < 0.5:
            return
        name = f"{registry.process} {chance.getrandbits(40):010x}"
        request_values: Values = {"uuid": uuid, "set": {"name": name}}
        body: Values = {"set": {"name": name}}
        if seen and seen.get("version") and chance.random() < 0.5:
            request_values["base"] = body["base_version"] = seen["version"]
        await write(registry, chance, "update", request_values, "PATCH", f"images/{uuid}", body)


async def read_image(registry: RegistryClient, uuid: str) -> Values | None:
    """Read an image linearizably, and record the read. A missing image counts as a successful read."""
    return await registry.record_call("get", {"uuid": uuid}, _read(registry.client, uuid))


async def write(
    registry: RegistryClient,
    chance: random.Random,
    kind: str,
    request_values: Values,
    method: str,
    path: str,
    body: Any,
) -> None:
    """Send and record one write, and sometimes repeat it with the same idempotency key."""
    key = new_key()
    for _ in range(2 if chance.random() < REPEATED else 1):
        await registry.record_call(
            kind, request_values | {"key": key}, _send_write(registry.client, method, path, body, key)
        )


async def _send_write(client: Client, method: str, path: str, body: Any, key: str) -> Values:
    """Send a write with an idempotency key, and return the values of its result for the history.

    This uses a raw request, because the client's own methods return the current image instead of the key's result.
    """
    ok = await client.request(method, path, body=body, key=key)
    response_values = {name: ok[name] for name in ("number", "version") if ok.get(name) is not None}
    return {**response_values, "committed": f"{FIRST_EPOCH}.{ok['revision']}"}


async def _read(client: Client, uuid: str) -> Values:
    try:
        image = await client.get_image(uuid)
    except (errors.ImageNotFound, errors.ImageDeleted):
        return {"found": False}
    attributes = {"name": image["name"]}
    return {"found": True, "version": image["version"], "number": image["number"], "attributes": attributes}
