"""Clients that write to the registry without pause. Every operation is recorded in a history and can be checked."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Sequence

from chaos.checker import history, linearizability
from chaos.checker.acknowledged import check_acknowledged
from chaos.checker.checks import allocation
from chaos.checker.history import History, Operation
from chaos.checker.models import IdAllocation
from chaos.checker.results import Result
from chaos.cluster.cluster import Cluster
from chaos.cluster.readout import registry_images
from chaos.workloads.recording import RegistryClient, Values
from chaos.workloads.workload import new_uuid
from raftreg.client.client import Client
from raftreg.client.records import NewAttributes

CLIENTS = 12
# The deadline of an operation, including retries. After it, the client records the error and continues.
OPERATION_DEADLINE_S = 5.0
# After a fault: election, reconnection and a busy machine.
PROGRESS_TIMEOUT_S = 30.0
# Kind of operation -> its share.
KINDS = {"create": 6, "update": 3, "delete": 1, "allocate": 1}


class RegistryLoad:
    """A continuous write load on the registry, which runs during the `async with` block and records a history.

    `kinds` restricts the operations. The history is written to the cluster's directory unless one is given.
    """

    def __init__(
        self,
        cluster: Cluster,
        *,
        seed: int,
        clients: int = CLIENTS,
        kinds: Sequence[str] = tuple(KINDS),
        recorded: History | None = None,
    ) -> None:
        self.cluster = cluster
        self.seed = seed
        self.history = recorded or History(cluster.base / "history.jsonl")
        self._clients = clients
        self._kinds = kinds
        self._acknowledged_at: list[float] = []
        self._stop = asyncio.Event()
        self._progressed = asyncio.Condition()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> RegistryLoad:
        self._tasks = [asyncio.create_task(self._client(number)) for number in range(self._clients)]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stop.set()
        await asyncio.wait_for(asyncio.gather(*self._tasks), 3 * OPERATION_DEADLINE_S)

    async def progress(self, more: int, timeout_s: float = PROGRESS_TIMEOUT_S) -> None:
        """Wait until `more` further operations were acknowledged. Raises AssertionError after the timeout."""
        await self._wait(len(self._acknowledged_at) + more, timeout_s)

    async def next_after(self, moment: float, timeout_s: float = PROGRESS_TIMEOUT_S) -> float:
        """Wait for the first acknowledgement after `moment`, and return its time. Both times are of the monotonic
        clock.
        """
        while not self._acknowledged_at or self._acknowledged_at[-1] <= moment:
            await self._wait(len(self._acknowledged_at) + 1, timeout_s)
        return next(acknowledged_at for acknowledged_at in self._acknowledged_at if acknowledged_at > moment)

    def longest_pause_s(self, began: float, ended: float) -> float:
        """Return the longest time without an acknowledgement, in seconds, between two moments of the monotonic
        clock.
        """
        within = [
            began,
            *(acknowledged_at for acknowledged_at in self._acknowledged_at if began < acknowledged_at < ended),
            ended,
        ]
        return max(after - before for before, after in itertools.pairwise(within))

    async def check(self) -> tuple[Result, list[Operation]]:
        """Close the history, and check it against the registry's images. Return the result and the operations."""
        self.history.close()
        operations = history.read(self.history.path)
        async with self.cluster.client(PROGRESS_TIMEOUT_S) as client:
            result = check_acknowledged(operations, await registry_images(client))
        for sentence in disordered_ids(operations):
            result.reject("out_of_order", sentence)
        return result, operations

    async def _wait(self, goal: int, timeout_s: float) -> None:
        for ended in (task for task in self._tasks if task.done()):
            ended.result()
        try:
            async with asyncio.timeout(timeout_s), self._progressed:
                await self._progressed.wait_for(lambda: len(self._acknowledged_at) >= goal)
        except TimeoutError:
            raise AssertionError(
                f"{len(self._acknowledged_at)} of {goal} operations were acknowledged after waiting {timeout_s} s; "
                f"leader {self.cluster.leader()}; logs in {self.cluster.base / 'logs'} (seed {self.seed})"
            ) from None

    async def _client(self, number: int) -> None:
        chance = random.Random(f"{self.seed}.{number}")
        own = list[str]()
        async with self.cluster.client(OPERATION_DEADLINE_S) as client:
            registry = RegistryClient(client, self.history, f"client-{number}")
            while not self._stop.is_set():
                if await self._operation(registry, chance, own) is not None:
                    async with self._progressed:
                        self._acknowledged_at.append(time.monotonic())
                        self._progressed.notify_all()

    async def _operation(self, registry: RegistryClient, chance: random.Random, own: list[str]) -> Values | None:
        """Send and record one random write. Return its result if it was acknowledged, or else None."""
        client = registry.client
        kind = chance.choices(self._kinds, [KINDS[kind] for kind in self._kinds])[0]
        if kind == "allocate":
            return await registry.record_call(kind, {}, _allocate(client, chance.randint(1, 5)))
        if kind == "create" or not own:
            own.append(new_uuid(chance))
            return await registry.record_call("create", {"uuid": own[-1]}, _create(client, own[-1]))
        if kind == "update":
            uuid = chance.choice(own)
            changes = {"name": f"name-{chance.getrandbits(32)}"}
            return await registry.record_call(kind, {"uuid": uuid, "set": changes}, _update(client, uuid, changes))
        uuid = own.pop(chance.randrange(len(own)))
        return await registry.record_call(kind, {"uuid": uuid}, _delete(client, uuid))


async def _allocate(client: Client, count: int) -> Values:
    first, last = await client.allocate_ids(count)
    return {"first": first, "last": last}


async def _create(client: Client, uuid: str) -> Values:
    attributes: NewAttributes = {
        "name": f"backup of {uuid}",
        "disk_format": "raw",
        "container_format": "bare",
        "owner": "demo",
    }
    return {"number": (await client.create_image(uuid=uuid, attributes=attributes))["number"]}


async def _update(client: Client, uuid: str, changes: dict[str, str]) -> Values:
    return {"version": (await client.update_image(uuid, changes))["version"]}


async def _delete(client: Client, uuid: str) -> Values:
    await client.delete_image(uuid)
    return {}


def disordered_ids(operations: Sequence[Operation]) -> list[str]:
    """Return a description of the first ID allocation that is not above all earlier ones; an empty list without one."""
    result = linearizability.check(operations, IdAllocation(), allocation)
    return [finding.sentence() for finding in result.having(linearizability.VIOLATION)]
