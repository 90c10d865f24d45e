"""Simulated clients of the registry's API. Without a response, they retry with the same idempotency key."""

from __future__ import annotations

import asyncio
import uuid
from collections import deque
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from chaos.simulation.checker import Operation
from chaos.simulation.model import request_of
from chaos.simulation.processes import Process, RegistryProcess
from raftreg import errors

if TYPE_CHECKING:
    from chaos.simulation.world import World

ATTEMPT_S = 2.0
PATIENT_S = 30.0  # enough for several commits of the slowest disks
# As long as several elections. Afterwards the outcome remains unknown, and the client continues.
OPERATION_S = 15.0
PAUSE_S = 0.2
HOT_IMAGES_MAX = 6
# A client may repeat this many of its latest requests.
REPEATABLE_MAX = 6
_NOT_HERE = (errors.NotLeader, errors.NoQuorum, errors.Overloaded)
Document = dict[str, Any]


class Caller(Process):
    """A process that sends requests to peers and follows their hints to the leader."""

    def __init__(self, world: World, name: str, role: str) -> None:
        super().__init__(world, name, role)
        self._preferred: str | None = None
        self.stopping = self.idle = False
        self.attempt_s = ATTEMPT_S

    def start(self) -> None:
        """Start the process and its tasks. Subclasses implement this."""
        raise NotImplementedError

    async def request(
        self, method: str, body: Document, *, deadline_s: float = OPERATION_S, peer: str | None = None
    ) -> Any:
        """Send a request to the registry, retrying until a peer responds, and return the result or raise its refusal.

        After `deadline_s`, raises OutcomeUnknown if an attempt may have taken effect, and otherwise NoQuorum.
        """
        deadline = self.clock() + deadline_s
        unknown = False
        while self.clock() < deadline:
            server = self._choose(peer)
            try:
                async with asyncio.timeout(self.attempt_s):
                    return await self.world.call(self, server, method, body).answered
            except _NOT_HERE as error:
                self._preferred = error.details.get("leader")
            except (errors.Indefinite, TimeoutError):
                unknown = True
                self._preferred = None
            await asyncio.sleep(self.world.random.uniform(0, PAUSE_S))
        if unknown:
            raise errors.OutcomeUnknown("the registry did not respond before the deadline")
        raise errors.NoQuorum("no leader accepted the request before the deadline")

    def _choose(self, peer: str | None) -> RegistryProcess:
        name = peer or self._preferred
        if name is None:
            name = self.world.random.choice(self.world.peers).name
        server = self.world.processes[name]
        assert isinstance(server, RegistryProcess)
        return server


class ApiClient(Caller):
    """A simulated client that sends random reads and writes to the registry until `stopping` is set.

    It repeats some writes with their idempotency keys, whether or not they got a response.
    """

    def __init__(self, world: World, name: str, hot: list[str]) -> None:
        super().__init__(world, name, "client")
        self._hot = hot
        self._count = 0
        self._own: list[str] = []
        self._sent: deque[tuple[list[Document], list[Operation]]] = deque(maxlen=REPEATABLE_MAX)
        self.hurried = False  # mostly writes, without pauses
        self._actor = {"certificate": f"client {name}", "project": "demo"}

    def start(self) -> None:
        self.begin()
        self.spawn(self._work())

    async def _work(self) -> None:
        kinds: list[Callable[[], Awaitable[None]]] = [
            self._create,
            self._create,
            self._create,
            self._update,
            self._update,
            self._read_linearizable,
            self._read_linearizable,
            self._read_bounded,
            self._read_stale,
            self._allocate,
            self._allocate_without_keys,
            self._delete,
            self._repeat,
        ]
        hurried: list[Callable[[], Awaitable[None]]] = [
            *[self._create] * 3,
            *[self._update] * 3,
            self._read_linearizable,
        ]
        while not self.stopping:
            await self.world.random.choice(hurried if self.hurried else kinds)()
            await asyncio.sleep(0.0 if self.hurried else self.world.random.choice((0.0, 0.0, PAUSE_S)))
        self.idle = True

    # -- writes ---------------------------------------------------------------------------------------------------

    async def _write(self, kind: str, commands: list[Document], details: list[Document]) -> list[Document | None]:
        """Send the commands in one request, each with its own idempotency key.

        Returns the result of each command, or None for a command that was not acknowledged.
        """
        for command, detail in zip(commands, details, strict=True):
            self._count += 1
            # All clients choose the same keys.
            command |= {"actor": self._actor, "key": f"job-{self._count:06}"}
            detail["request"] = request_of(command)
        operations = [self.world.checker.ask(self.name, kind, self.world.now, **detail) for detail in details]
        self._sent.append((commands, operations))
        return await self._propose(commands, operations)

    async def _propose(self, commands: list[Document], operations: list[Operation]) -> list[Document | None]:
        try:
            results = await self.request("propose", {"commands": commands})
        except errors.RegistryError:
            return [None] * len(commands)
        for operation, result in zip(operations, results, strict=True):
            if "ok" in result:
                self.world.checker.answer(operation, result["ok"]["revision"], self.world.now, result["ok"])
            else:
                self.world.checker.refuse(operation, result["error"])
        return [result.get("ok") for result in results]

    async def _repeat(self) -> None:
        """Repeat a recent write with the same idempotency keys, as a client does after a crash."""
        if self._sent:
            await self._propose(*self.world.random.choice(self._sent))

    async def _create(self) -> None:
        image_ids = [str(uuid.UUID(int=self.world.random.getrandbits(128), version=4)) for _ in range(self._batch())]
        details = [{"uuid": image_id, "name": f"{self.name} {self._count}"} for image_id in image_ids]
        commands = [
            {"op": "create_image", "uuid": detail["uuid"], "attributes": {"name": detail["name"], "owner": "demo"}}
            for detail in details
        ]
        for image_id, ok in zip(image_ids, await self._write("create", commands, details), strict=True):
            if ok is not None:
                self._own.append(image_id)
                if len(self._hot) < HOT_IMAGES_MAX:
                    self._hot.append(image_id)

    def _batch(self) -> int:
        return self.world.random.choice((1, 1, 2, 3))

    async def _update(self) -> None:
        if not self._hot:
            return
        target = self.world.random.choice(self._hot)
        name = f"{self.name} {self._count} new"
        command = {"op": "update_image", "image": {"uuid": target}, "set": {"name": name}}
        await self._write("update", [command], [{"uuid": target, "name": name}])

    async def _delete(self) -> None:
        if len(self._own) < 4:
            return
        target = self._own.pop(self.world.random.randrange(len(self._own)))
        if target in self._hot:
            self._hot.remove(target)
        command = {"op": "delete_image", "image": {"uuid": target}}
        await self._write("delete", [command], [{"uuid": target}])

    async def _allocate(self) -> None:
        count = self.world.random.randint(1, 5)
        await self._write("allocate", [{"op": "allocate_ids", "count": count}], [{"count": count}])

    async def _allocate_without_keys(self) -> None:
        """Send several allocations at once, so that the leader may merge them. A retry only leaves a gap."""
        await asyncio.gather(*(self._allocate_without_key() for _ in range(self.world.random.randint(1, 4))))

    async def _allocate_without_key(self) -> None:
        count = self.world.random.randint(1, 5)
        operation = self.world.checker.ask(self.name, "allocate", self.world.now, count=count, request=None)
        await self._propose([{"op": "allocate_ids", "count": count, "actor": self._actor}], [operation])

    # -- reads ----------------------------------------------------------------------------------------------------

    async def _read_linearizable(self) -> None:
        await self._read("linearizable")

    async def _read_bounded(self) -> None:
        await self._read("bounded", max_staleness_s=self.world.random.choice((0.2, 1.0, 5.0)))

    async def _read_stale(self) -> None:
        await self._read("stale")

    async def _read(self, level: str, **more: Any) -> None:
        body: Document = {"consistency": level, **more}
        if self._hot:
            more["uuid"] = self.world.random.choice(self._hot)
            body["image"] = {"uuid": more["uuid"]}
        operation = self.world.checker.ask(self.name, "read", self.world.now, **more)
        peer = self.world.random.choice(self.world.peers).name
        try:
            response = await self.request("read", body, peer=peer, deadline_s=ATTEMPT_S * 2)
        except errors.RegistryError:
            return
        self.world.checker.answer_read(
            operation, response["revision"], response["at_s"], level, response["staleness_s"], response
        )
