"""An operator who changes the voters while everything runs, as `raftreg peer` does; and the fault `voter-change`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from chaos.simulation.clients import Caller
from chaos.simulation.processes import RegistryProcess
from raftreg import errors

if TYPE_CHECKING:
    from chaos.simulation.schedule import Schedule
    from chaos.simulation.world import World

PAUSE_S = 0.5
SPARES = 2
"""The number of spare machines, beyond the initial voters, on which new peers can start."""


class Operator(Caller):
    """A simulated operator who adds, removes and moves voters, one at a time.

    It retries each command until the command succeeds or is definitely refused.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world, "operator", "operator")
        self.idle = True
        self.changes = 0  # the number of completed changes

    def start(self) -> None:
        self.begin()

    def remove(self, peer: RegistryProcess) -> None:
        self._start_change(self._request_change("remove", peer))

    def move(self, peer: RegistryProcess) -> None:
        self._start_change(self._move(peer))

    def add(self, peer: RegistryProcess, instead_of: RegistryProcess | None = None) -> None:
        self._start_change(self._add(peer, instead_of))

    def _start_change(self, change: Any) -> None:
        self.idle = False

        async def work() -> None:
            self.changes += bool(await change)
            self.idle = True

        self.spawn(work())

    async def _request_change(self, action: str, peer: RegistryProcess, **more: str) -> Any:
        """Request a membership change, retrying while the registry is unavailable. Return the result; None if
        refused.
        """
        while True:
            try:
                return await self.request("change-voters", {"action": action, "name": peer.name, **more})
            except (errors.Unavailable, errors.Indefinite):
                await asyncio.sleep(PAUSE_S)
            except errors.RegistryError as refused:
                self.world.note(f"{action} {peer.name} is refused: {refused.message}")
                return None

    async def _add(self, peer: RegistryProcess, instead_of: RegistryProcess | None) -> bool:
        invitation = await self._request_change(
            "add", peer, raft=peer.config.raft_listen, api=peer.config.api_peers[peer.name]
        )
        if invitation is None:
            return False
        peer.join(*invitation)
        promoted = await self._request_change("promote", peer) is not None
        if promoted and instead_of is not None:
            return await self._request_change("remove", instead_of) is not None
        return promoted

    async def _move(self, peer: RegistryProcess) -> bool:
        address = peer.next_address()
        moved = await self._request_change("move", peer, raft=address, api=peer.config.api_peers[peer.name]) is not None
        if moved:
            peer.listen_at(address)
        return moved


def voter_change(schedule: Schedule) -> bool:
    """Have the operator start to add, remove, replace or move a voter. The change continues during other faults."""
    operator = schedule.operator
    world = schedule.world
    if not operator.idle:
        return False
    voters = world.voters
    retired = world.retired
    may_remove = len(voters) > 2 and schedule.may_remove_a_voter()
    actions = ["move"]
    if may_remove:
        actions += ["remove"] * 2
    if retired:
        actions += ["add", "replace"] * 2
    action = schedule.random.choice(actions)
    peer = schedule.random.choice(voters)
    world.note(f"an operator begins to {action} {peer.name if action != 'add' else 'a voter'}")
    if action == "move":
        operator.move(peer)
    elif action == "remove":
        operator.remove(peer)
    else:
        operator.add(schedule.random.choice(retired), peer if action == "replace" else None)
    return True
