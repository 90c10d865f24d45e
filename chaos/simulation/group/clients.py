"""The clients of a simulated group. Routing is not simulated: a request runs as a task of the gateway that serves
it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from chaos.simulation.gateways import REQUEST, new_uuid
from chaos.simulation.group.history import History, Kind, Known, Shown, Write
from chaos.simulation.group.peers import GroupPeer
from zonegw.errors import GatewayError, NoQuorum, NotFound, Unavailable
from zonegw.gateway.role import Role
from zonegw.images.writes import Changes

if TYPE_CHECKING:
    from chaos.simulation.world import World

KINDS: tuple[Kind, ...] = ("create", "create", "update", "update", "update", "delete")
# Requests go to the few latest images, so that they overlap.
HOT_IMAGES_MAX = 3
# The share of writes that go to a random gateway instead of one that believes it is the leader.
MISDIRECTED_RATE = 0.05


def shown_by(role: Role, uuid: str) -> Shown:
    """Return the image as a client of this gateway sees it, or None if it is not found.

    Until it has loaded its catalogue, a gateway raises Unavailable instead of NotFound; that also gives None.
    """
    try:
        return role.images.show(REQUEST.who, uuid)
    except (NotFound, Unavailable):
        return None


class Clients:
    """The simulated clients of a group, which start reads and writes and pass the responses to `history` for
    checking.
    """

    def __init__(self, world: World, peers: list[GroupPeer]) -> None:
        self._world = world
        self._peers = peers
        self.history = History()
        self._hot: list[str] = []

    def _gateways(self) -> list[GroupPeer]:
        return [peer for peer in self._peers if peer.roles is not None]

    def write(self, kinds: Sequence[Kind] = KINDS) -> None:
        """Start a random write, usually at a leader. Does nothing if no suitable gateway runs."""
        chance = self._world.random
        is_misdirected = chance.random() < MISDIRECTED_RATE
        gateways = [peer for peer in self._gateways() if peer.leads or is_misdirected]
        if not gateways:
            return
        living = [uuid for uuid in self._hot if not self.history.known(uuid).is_gone]
        kind: Kind = chance.choice(kinds) if living else "create"
        if kind == "create":
            self._hot = [*self._hot[1 - HOT_IMAGES_MAX :], str(new_uuid())]
        gateway = chance.choice(gateways)
        write = self.history.begin(kind, self._hot[-1] if kind == "create" else chance.choice(living))
        self._world.note(f"{write.name} begins at {gateway.name}: {kind} of {write.uuid}")
        gateway.spawn(self._write(gateway, write))

    async def _write(self, gateway: GroupPeer, write: Write) -> None:
        assert gateway.roles is not None
        try:
            shown = await gateway.roles.write(lambda role: _perform(role, write))
        except GatewayError as error:
            if error.definite:
                self._world.note(f"{gateway.name} refuses {write.name}: {error.code}")
                self.history.refuse(gateway.name, write, is_not_found=isinstance(error, NotFound))
        else:
            self._world.note(f"{gateway.name} acknowledges {write.name}")
            self.history.acknowledge(gateway.name, write, shown)

    def read(self) -> None:
        """Start a read of the most recently created images at a random gateway."""
        if self._hot and (gateways := self._gateways()):
            gateway = self._world.random.choice(gateways)
            self._world.note(f"a read begins at {gateway.name}")
            gateway.spawn(self._read(gateway, {uuid: self.history.known(uuid) for uuid in self._hot}))

    async def _read(self, gateway: GroupPeer, before: dict[str, Known]) -> None:
        assert gateway.roles is not None
        try:
            await gateway.running.caught_up()
        except NoQuorum:
            return
        for uuid, known in before.items():
            self.history.read(gateway.name, uuid, known, shown_by(gateway.roles.current, uuid))


async def _perform(role: Role, write: Write) -> Any:
    images = role.images
    name = write.name
    if write.kind == "create":
        return await images.create(REQUEST, write.uuid, {"name": name}, {name: "1"}, [], is_random=True)
    if write.kind == "update":
        return await images.update(REQUEST, write.uuid, Changes({"name": name, f"properties.{name}": "1"}))
    return await images.delete(REQUEST, write.uuid)
