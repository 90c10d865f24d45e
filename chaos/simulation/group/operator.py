"""An operator who adds and removes the peers of a group, one after the other, as `zonegw peer` does."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from typing import TYPE_CHECKING, Literal

from chaos.simulation.group.peers import GroupPeer
from raftreg import errors
from zonegw.errors import GatewayError
from zonegw.group.directory import PeerRecord

if TYPE_CHECKING:
    from chaos.simulation.world import World

PAUSE_S = 0.3


class Operator:
    """A simulated operator who adds and removes a group's peers. It retries each command of `plan` until it
    succeeds.
    """

    def __init__(self, world: World, peers: list[GroupPeer]) -> None:
        self._world = world
        self._peers = peers
        self.plan: deque[tuple[Literal["add", "await", "remove"], GroupPeer]] = deque()
        self._attempt: asyncio.Task[PeerRecord | bool] | None = None
        self._next_at = 0.0

    def add(self, *peers: GroupPeer) -> None:
        """Queue the commands that add the peers to the group and await their promotion to voters. Returns at once."""
        self.plan.extend(("add", peer) for peer in peers)
        self.plan.extend(("await", peer) for peer in peers)

    def remove(self, peer: GroupPeer) -> None:
        self.plan.append(("remove", peer))

    def step(self) -> None:
        """Process the result of the last attempt to add or remove a peer, and start the next attempt if one is due."""
        if self._attempt is not None:
            if self._attempt.done():
                self._handle_result(self._attempt.result())
            elif not self._attempt.get_loop().is_closed():
                return
            self._attempt = None
        leaders = [peer for peer in self._peers if peer.leads] if self.plan else []
        if not leaders or self._world.now < self._next_at:
            return
        leader = self._world.random.choice(leaders)
        (action, peer) = self.plan[0]
        if action != "await":
            self._attempt = leader.loop.create_task(self._try_change(leader, action, peer))
        elif self._is_voter(leader, peer):
            self._handle_result(True)

    @staticmethod
    def _is_voter(leader: GroupPeer, peer: GroupPeer) -> bool:
        """Return whether the leader's committed membership has this incarnation of the peer as a voter.

        The name is not enough, because a deposed leader may still know a removed voter of that name.
        """
        members = leader.running.raft.members.committed
        return peer.name in members.voters and members.incarnation(peer.name) == peer.incarnation

    def _handle_result(self, result: PeerRecord | bool) -> None:
        if result is False:
            self._next_at = self._world.now + PAUSE_S
            return
        action, peer = self.plan.popleft()
        if isinstance(result, PeerRecord):
            peer.join(result)
            peer.start()
        elif action == "remove":
            peer.is_member = False
        self._world.note(f"the operator has completed: {action} {peer.name}")

    @staticmethod
    async def _try_change(leader: GroupPeer, action: str, peer: GroupPeer) -> PeerRecord | bool:
        """Try once to add or remove a peer. Return the invitation of an added peer, or else whether the attempt
        succeeded.
        """
        replica = leader.running
        assert leader.roles is not None
        with contextlib.suppress(errors.RegistryError, GatewayError):
            if action == "add":
                await replica.changes.add(peer.name, peer.raft_address, peer.api_url)
                await replica.caught_up()  # a deposed leader responds from the peers that it knew
                return leader.invite(peer)
            if peer is leader:
                await leader.roles.transfer_leadership()
                return False
            await replica.changes.remove(peer.name)
            await replica.caught_up()
            return peer.name not in replica.raft.members.effect.members
        return False
