"""A simulated single gateway, which runs the product's code to accept writes and drain them to the registry.

Its only background tasks are the heartbeats and the drainer. Requests use simulated links instead of HTTP.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import uuid
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from chaos.simulation.checker import Violation
from chaos.simulation.clients import Caller
from raftreg import errors
from raftreg.api.session_results import with_written_image
from raftreg.client.client import Client
from raftreg.client.endpoints import Endpoint
from raftreg.client.results import PendingWriteResult
from raftreg.client.transport import Attempt
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.state import queries
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Result
from zonegw.access.identity import Identity
from zonegw.config.gateway import Auth, Config
from zonegw.config.limits import Limits
from zonegw.errors import GatewayError
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.identity.static_tokens import with_implied
from zonegw.images.writes import Changes, Request
from zonegw.sync.uplink import Uplink

if TYPE_CHECKING:
    from chaos.simulation.world import World

Document = dict[str, Any]
REQUEST = Request(Identity("backup", "demo", with_implied(["member"])))
LIMITS = Limits(
    id_block_min=8,
    id_block_max=32,
    session_window=3,
    uplink_deadline_s=6,
    heartbeat_interval_s=1.0,
    heartbeat_deadline_s=3.0,
    store_map_size_bytes=1 << 26,
    store_soft_limit_bytes=1 << 25,
)


class RegistryClient(Client):
    """A registry client that sends a gateway's heartbeats and writes to simulated peers.

    Other requests fail, because a simulated event loop has no sockets.
    """

    # The ops that go through the API's check for delayed requests. Others reach the state machine unchecked.
    IN_SESSION: tuple[str, ...] = ()

    def __init__(self, gateway: Caller, config: Config) -> None:
        super().__init__(config.endpoints)
        self._gateway = gateway
        self._config = config

    async def _propose_commands(self, commands: list[Document], deadline_s: float | None = None) -> list[Result]:
        method = "propose-in-session" if commands[0]["op"] in self.IN_SESSION else "propose"
        results: list[Result] = await self._gateway.request(
            method, {"commands": commands}, deadline_s=deadline_s or LIMITS.uplink_deadline_s
        )
        return results

    async def _propose(self, command: Document) -> Any:
        command["actor"] = {"zone": self._config.zone, "gateway": self._config.gateway}
        (result,) = await self._propose_commands([command])
        if "error" in result:
            raise errors.refusal(result["error"])
        return result["ok"]

    async def register_zone(self, zone: str, **fields: Any) -> Any:
        return await self._propose({"op": "register_zone", "zone": zone, **fields})

    async def register_gateway(self, zone: str, gateway: str, endpoint: str) -> Any:
        return await self._propose({"op": "register_gateway", "zone": zone, "gateway": gateway, "endpoint": endpoint})

    async def heartbeat(
        self, zone: str, gateway: str, *, level: int = FEATURE_LEVEL, deadline_s: float | None = None, **_others: object
    ) -> Any:
        body = {"zone": zone, "gateway": gateway, "level": level}
        return await self._gateway.request("heartbeat", body, deadline_s=deadline_s or LIMITS.uplink_deadline_s)

    async def open_session(self, **fields: Any) -> Any:
        return await self._propose({"op": "open_session", **fields})

    async def grant_block(self, *, gateway: str, session: str, size: int, token: int, key: str | None = None) -> Any:
        key = key or f"{gateway}-{self._gateway.world.random.getrandbits(64):016x}"
        command = {"op": "grant_block", "gateway": gateway, "session": session, "size": size, "token": token}
        return await self._propose({**command, "key": key})

    async def session_operations(
        self,
        session: str,
        operations: Sequence[Mapping[str, Any]],
        *,
        gateway: str | None = None,
        deadline_s: float | None = None,
        images: str | None = None,
    ) -> list[PendingWriteResult]:
        actor = {"zone": self._config.zone, "gateway": gateway}
        commands = [
            {"op": "session_operation", "actor": actor, "gateway": gateway, "session": session, **operation}
            for operation in operations
        ]
        results = await self._propose_commands(commands, deadline_s)
        view = cast(View, _CompactedChanges())
        return [with_written_image(result, view, None, as_outline=images == "outline") for result in results]

    async def once(self, attempt: Attempt, endpoint: Endpoint, timeout_s: float) -> Document:
        if attempt.path == "/healthcheck":  # the drainer opens connections with it
            raise errors.Unreachable("a simulated link has no connections")
        return await super().once(attempt, endpoint, timeout_s)


class _CompactedChanges:
    """A view of a registry whose changefeed is empty, so that a retry gets the current version of an image."""

    def scan(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        return []


def new_uuid() -> uuid.UUID:
    """Return a UUID from the seeded random generator.

    The registry sorts sessions by UUID, so unseeded UUIDs would make a run irreproducible.
    """
    return uuid.UUID(int=random.getrandbits(128), version=4)


class GatewayProcess(Caller):
    """A simulated gateway of one zone, with a built-in client that creates, renames and deletes images."""

    def __init__(self, world: World, name: str, zone: str) -> None:
        super().__init__(world, name, "gateway")
        self.zone = zone
        self.directory = world.directory / name
        self.config = Config(
            zone=zone,
            gateway=name,
            data_dir=self.directory,
            listen=("127.0.0.1", 0),
            endpoints=("http://registry:1",),
            auth=Auth(("none",)),
            limits=LIMITS,
        )
        self.acknowledged: dict[str, int | None] = {}
        self.deleted: set[str] = set()
        self.forgotten: set[str] = set()  # acknowledged by a disk that is lost
        self._at_copy: set[str] = set()
        self._deleted_at_copy: set[str] = set()

    # -- life -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.begin()
        with self.world.inside(self), self.loop.running():
            machine = Machine(self.config, open_store(self.config, sync=False), now_us=self.now_us, clock=self.clock)
            self.role = Role(
                self.config,
                Uplink(self.config, RegistryClient(self, self.config)),
                machine,
                now_us=self.now_us,
                clock=self.clock,
                new_uuid=new_uuid,
            )
            workers = self.role.workers()
            for run in (workers["uplink"].step, workers["drainer"].step, self._work):
                self.loop.create_task(run())

    def crash(self) -> None:
        """Simulate SIGKILL: everything that is not committed is lost."""
        self.end()
        self.role.machine.store.close(commit=False)

    def copy_disk(self) -> None:
        """Save a copy of the gateway's committed database, for a later `roll_back`."""
        target = self.directory.with_name(f"{self.name}.copy")
        shutil.rmtree(target, ignore_errors=True)
        (target / "store").mkdir(parents=True)
        shutil.copy(self.directory / "store" / "data.mdb", target / "store" / "data.mdb")
        self._at_copy = set(self.acknowledged)
        self._deleted_at_copy = set(self.deleted)

    @property
    def has_copy(self) -> bool:
        return self.directory.with_name(f"{self.name}.copy").exists()

    def roll_back(self) -> None:
        """Replace the gateway's disk with the copy from `copy_disk`. Writes acknowledged since then may be lost."""
        shutil.rmtree(self.directory)
        self.directory.with_name(f"{self.name}.copy").rename(self.directory)
        self.forgotten |= set(self.acknowledged) - self._at_copy
        self.deleted &= self._deleted_at_copy

    # -- work -----------------------------------------------------------------------------------------------------

    async def _work(self) -> None:
        chance = self.world.random
        while not self.stopping:
            with contextlib.suppress(GatewayError):
                await chance.choice((self._create, self._create, self._create, self._rename, self._delete))()
            await asyncio.sleep(chance.choice((0.1, 0.3, 0.6)))
        self.idle = True

    async def _create(self) -> None:
        image_id = str(uuid.UUID(int=self.world.random.getrandbits(128), version=4))
        image = await self.role.images.create(REQUEST, image_id, {"name": image_id}, {}, [], is_random=True)
        self.acknowledged[image_id] = image["number"]

    def _random_image(self) -> str | None:
        known = sorted(set(self.acknowledged) - self.deleted - self.forgotten)
        return self.world.random.choice(known) if known else None

    async def _rename(self) -> None:
        if (target := self._random_image()) is not None:
            await self.role.images.update(REQUEST, target, Changes({"name": f"{target} renamed"}, []))

    async def _delete(self) -> None:
        if len(self.acknowledged) <= 6:
            return
        if (target := self._random_image()) is not None:
            await self.role.images.delete(REQUEST, target)
            self.deleted.add(target)

    # -- the end --------------------------------------------------------------------------------------------------

    @property
    def drained(self) -> bool:
        return self.alive and self.role.db.queue.depth(self.role.store.read()) == 0

    def check_final_state(self, view: View, owners: dict[int, str]) -> None:
        """Check that the gateway's acknowledged creates and deletes are in the registry, with unchanged numbers.

        Parked writes, and writes that a disk rollback may have lost, are exempt. So is the create of a deleted image,
        which may never have been sent.
        """
        parked = [row["write"] for row in self.role.db.queue.parked(self.role.store.read())]
        parked_creates = {write["uuid"] for write in parked if write["command"]["op"] == "create_image"}
        parked_deletes = {write["uuid"] for write in parked if write["command"]["op"] == "delete_image"}
        for image_id, number in self.acknowledged.items():
            image = queries.get_image(view, {"uuid": image_id})
            if image is None:
                if image_id not in parked_creates | self.forgotten | self.deleted:
                    raise Violation(
                        f"lost: image {image_id}, acknowledged by {self.name}, is neither registered nor parked"
                    )
                continue
            if number is not None and image["number"] != number and image_id not in self.forgotten:
                raise Violation(
                    f"image {image_id} was acknowledged by {self.name} as number {number}, but is {image['number']}"
                )
            if (
                image_id in self.deleted
                and not image.get("deleted")
                and image_id not in parked_deletes | self.forgotten
            ):
                raise Violation(f"image {image_id} still exists, although {self.name} acknowledged its deletion")
            if owners.setdefault(image["number"], image_id) != image_id:
                raise Violation(f"number {image['number']} belongs to {owners[image['number']]} and to {image_id}")
