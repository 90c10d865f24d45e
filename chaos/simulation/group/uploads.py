"""Simulates uploads at any gateway of a group, while their steps (requests to the leader) are lost or repeated.

The product's steps and leases run, but no data are stored: the data store only records the keys. No garbage collection
runs, so all garbage stays listed for the checks.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from chaos.simulation.checker import Violation
from chaos.simulation.gateways import REQUEST, new_uuid
from chaos.simulation.rpc import Call
from raftreg.errors import Unreachable
from raftreg.state import queries
from raftreg.state.encoding.tables import View
from zonegw.blobs.ledger import owners
from zonegw.blobs.steps import Step
from zonegw.blobs.stores import OwnStores
from zonegw.config.gateway import Config
from zonegw.data.upload_steps import NewImage, Upload
from zonegw.database import schema
from zonegw.database.catalogue_reads import key_of
from zonegw.database.store import Txn
from zonegw.errors import GatewayError, LeaseLost, NoQuorum, OutcomeUnknown
from zonegw.group import leader
from zonegw.stores.interface import DataStore, Digests, Stored

if TYPE_CHECKING:
    from chaos.simulation.group.peers import GroupPeer
    from chaos.simulation.processes import Process
    from chaos.simulation.world import World

# So short that partitions and pauses end some leases.
LEASE_RENEWALS = 2
ATTEMPT_S = 3.0
DURATIONS_S = (0.0, 0.0, 0.5, 2.0, 5.0)
_FORMATS = {"disk_format": "raw", "container_format": "bare"}


class StepCall(Call):
    """A simulated request from a gateway to its leader, which carries a step such as the beginning of an upload."""

    def __init__(self, client: GroupPeer, server: GroupPeer, step: Step[Any]) -> None:
        super().__init__(client, cast("Any", server), type(step).__name__, {})
        self._gateway = server
        self._step = step

    @property
    def receiver(self) -> Process:
        """The process that the call reaches next. If the target gateway is down, that is the sender, which gets an
        error.
        """
        return super().receiver if self._gateway.alive else self.client

    def arrive_again(self) -> None:
        if self._gateway.roles is not None:
            self._gateway.spawn(self._decided())

    async def _decided(self) -> leader.Verdict | GatewayError:
        assert self._gateway.roles is not None
        try:
            return await leader.decide(self._gateway.roles, self._step)
        except GatewayError as error:
            return error

    async def _serve(self) -> None:
        self._result = await self._decided()
        self.ready = True


async def attempt(peer: GroupPeer, step: Step[Any]) -> leader.Verdict:
    """Send an upload's step to the group's leader once, and return the leader's decision.

    This imitates `zonegw.group.leader.Leader`, without HTTP.
    """
    assert peer.roles is not None
    if peer.roles.accepts_write(is_long=False):
        return await leader.decide(peer.roles, step)
    server = cast("GroupPeer | None", peer.world.processes.get(peer.running.raft.leader or ""))
    if server is None or server is peer or server.roles is None:
        raise NoQuorum("the gateway knows no running leader")
    call = StepCall(peer, server, step)
    peer.world.calls.append(call)
    try:
        async with asyncio.timeout(ATTEMPT_S):
            return cast("leader.Verdict", await call.answered)
    except (Unreachable, TimeoutError):
        raise OutcomeUnknown("the leader did not respond to the step") from None


class RecordingStores(OwnStores):
    """Fake data stores that store nothing. They record each complete upload in `written`, as data -> key."""

    def __init__(self, config: Config, written: dict[bytes, str]) -> None:
        super().__init__(config)
        self._written = written

    async def write(
        self, store: DataStore, key: str, body: AsyncIterator[bytes], size: int | None, caller: str
    ) -> Stored:
        digests = Digests()
        data = b"".join([piece async for piece in body])
        digests.add(data)
        self._written[data] = key
        return digests.stored(key, store.name)


@dataclass(slots=True)
class _Sent:
    """The record of one started upload. `is_taken` is True if it was acknowledged, False if refused, None if
    unknown.
    """

    gateway: GroupPeer
    upload: Upload
    data: bytes
    is_taken: bool | None = None


class Uploads:
    """The client that starts uploads in a simulated group, and checks their outcomes at the end.

    Some uploads create their image; others compete for an existing image.
    """

    def __init__(self, world: World, peers: list[GroupPeer], counts: Counter[str]) -> None:
        self._world = world
        self._peers = peers
        self._counts = counts
        self._sent: list[_Sent] = []
        self._queued: str | None = None

    def begin(self) -> None:
        chance = self._world.random
        gateways = [peer for peer in self._peers if peer.roles is not None]
        if not gateways:
            return
        gateway = chance.choice(gateways)
        if self._queued is not None:
            upload = Upload(REQUEST, self._queued, is_staged=chance.random() < 0.3)
            self._queued = chance.choice((self._queued, None))
        else:
            upload = Upload(REQUEST, str(new_uuid()), new=NewImage(_FORMATS, {}))
            for peer in gateways:
                if peer.leads:
                    peer.spawn(self._create(peer, str(new_uuid())))
        sent = _Sent(gateway, upload, b"u%d" % len(self._sent))
        self._sent.append(sent)
        self._world.note(f"{sent.data.decode()} begins at {gateway.name}: upload to {upload.uuid}")
        gateway.spawn(self._upload(sent, chance.choice(DURATIONS_S)))

    async def _create(self, peer: GroupPeer, uuid: str) -> None:
        assert peer.roles is not None
        with suppress(GatewayError):
            await peer.roles.write(lambda role: role.images.create(REQUEST, uuid, _FORMATS, {}, [], is_random=True))
            self._queued = uuid

    async def _upload(self, sent: _Sent, duration_s: float) -> None:
        peer = sent.gateway
        terms = list[int]()

        async def body() -> AsyncIterator[bytes]:
            terms.append(peer.running.raft.term)
            await asyncio.sleep(duration_s)
            yield sent.data

        assert peer.roles is not None
        try:
            await peer.roles.current.data.image_data.upload(sent.upload, body())
        except GatewayError as error:
            self._world.note(f"{peer.name} fails {sent.data.decode()}: {error.message}")
            sent.is_taken = False if error.definite else None
            self._counts["lost leases"] += isinstance(error, LeaseLost)
            if terms and not error.definite:
                raise Violation(
                    f"upload {sent.data.decode()} has an unknown outcome, although its gateway is running"
                ) from error
        else:
            self._world.note(f"{peer.name} acknowledges {sent.data.decode()}")
            sent.is_taken = True
            self._counts["uploads"] += 1
            self._counts["uploads across terms"] += terms != [peer.running.raft.term]

    def check(self, rows: Txn, registry: View) -> None:
        """Check the outcomes of the uploads against the zone's final rows and the registry.

        An acknowledged upload must be its image's only data, and applied once. A refused upload must not belong to its
        image. All written data must either belong to an image or be garbage.
        """
        for sent in self._sent:
            name = sent.data.decode()
            uuid = sent.upload.uuid
            key = sent.gateway.written.get(sent.data)
            if key is None:
                continue
            image: Any = queries.get_image(registry, {"uuid": uuid}) or {"locations": [], "version": 0}
            staged = rows.row(schema.STAGED, key_of(uuid))
            keys = [location["key"] for location in (*image["locations"], *filter(None, [staged]))]
            if len(keys) > 1 or image["version"] > 2:
                raise Violation(
                    f"image {uuid} got more than one upload: it has the keys {keys} in version {image['version']}"
                )
            if sent.is_taken not in (None, key in keys):
                raise Violation(
                    f"upload {name} was {'acknowledged' if sent.is_taken else 'refused'}, but its image has keys {keys}"
                )
            if (key in keys) == (rows.get(schema.GARBAGE, key.encode()) is not None):
                raise Violation(f"the data of upload {name} are both its image's and garbage, or neither")
            if (owners.owner(rows, key) == uuid) != (key in keys and staged is None):
                raise Violation(f"the ledger has the wrong owner for the data of upload {name}")
