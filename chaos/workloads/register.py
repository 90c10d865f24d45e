"""The register workload: the names of a few images serve as registers, whose operations must be linearizable.

A client reads a register, and then usually replaces the value with a unique one by compare-and-set. Each voter has a
client that knows only that voter, so that a peer which wrongly believes that it is the leader gets requests too.
Clients of observers only read. Each voter and observer also has a client whose reads have a bounded staleness.
"""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from typing import Any, ClassVar

from chaos.checker.changes import FIRST_EPOCH
from chaos.workloads.recording import RegistryClient, Values
from chaos.workloads.workload import RunContext, Workload, new_uuid
from raftreg.client.client import Client
from raftreg.client.records import NewAttributes
from raftreg.state.schema import Image

REGISTERS = 2
FREE_CLIENTS = 2
# Two heartbeats: a healthy follower serves such reads from its own state, and a partitioned one soon can't.
MAX_STALENESS_S = 0.2


class Register(Workload):
    name: ClassVar[str] = "register"

    def __init__(self) -> None:
        self._registers: list[str] = []

    async def prepare(self, site: RunContext) -> None:
        chance = site.chance("registers")
        async with site.client() as client:
            registry = RegistryClient(client, site.history, "registers")
            for number in range(REGISTERS):
                uuid = new_uuid(chance)
                self._registers.append(uuid)
                value = f"first-{number}"
                request_values = {"uuid": uuid, "value": value}
                await registry.record_call("write", request_values, _create(client, uuid, value))

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        cluster = site.cluster
        peers = [*cluster.peers, *[None] * FREE_CLIENTS, *cluster.observers]
        linearizable = [self._client(site, f"register-{number}", peer) for number, peer in enumerate(peers)]
        return [*linearizable, *(self._read_bounded(site, peer) for peer in cluster.voters_and_observers)]

    async def _client(self, site: RunContext, process: str, peer: str | None) -> None:
        chance = site.chance(process)
        async with site.client(peer) as client:
            registry = RegistryClient(client, site.history, process, peer)
            while await site.pace():
                await self._step(registry, chance, reads_only=peer in site.cluster.observers)

    async def _read_bounded(self, site: RunContext, peer: str) -> None:
        process = f"register-bounded-{peer}"
        chance = site.chance(process)
        async with site.client(peer) as client:
            registry = RegistryClient(client, site.history, process, peer)
            while await site.pace():
                uuid = chance.choice(self._registers)
                request_values = {"uuid": uuid, "max_staleness_s": MAX_STALENESS_S}
                await registry.record_call("read", request_values, _read(client, uuid, MAX_STALENESS_S))

    async def _step(self, registry: RegistryClient, chance: random.Random, *, reads_only: bool) -> None:
        uuid = chance.choice(self._registers)
        client = registry.client
        seen = await registry.record_call("read", {"uuid": uuid}, _read(client, uuid))
        if reads_only:
            return
        value = f"{registry.process}-{chance.getrandbits(40):010x}"
        if seen is not None and chance.random() < 0.7:
            request_values = {"uuid": uuid, "base": seen["version"], "value": value}
            await registry.record_call("cas", request_values, _set(client, uuid, value, seen["version"]))
        elif chance.random() < 0.3:
            await registry.record_call("write", {"uuid": uuid, "value": value}, _set(client, uuid, value, None))


async def _create(client: Client, uuid: str, value: str) -> Values:
    attributes: NewAttributes = {"name": value, "disk_format": "raw", "container_format": "bare", "owner": "demo"}
    image = await client.create_image(uuid=uuid, attributes=attributes)
    return _written(image, value)


async def _read(client: Client, uuid: str, max_staleness_s: float | None = None) -> Values:
    if max_staleness_s is None:
        image = await client.get_image(uuid)
    else:
        image = await client.get_image(uuid, consistency="bounded", max_staleness=max_staleness_s)
    return {"version": image["version"], "value": image["name"]}


async def _set(client: Client, uuid: str, value: str, base: int | None) -> Values:
    image = await client.update_image(uuid, {"name": value}, base_version=base)
    return _written(image, value)


def _written(image: Image, value: str) -> Values:
    """Extract the revision and version of a write for the history.

    The version is omitted if the image has another value: a retry returns the current image, possibly with a later
    change.
    """
    committed = {"committed": f"{FIRST_EPOCH}.{image['revision']}"}
    return committed | ({"version": image["version"]} if image["name"] == value else {})
