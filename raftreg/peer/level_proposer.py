"""Adapts proposals to the feature level, in a cluster that is new or is still at level 1."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftreg import errors
from raftreg.peer.peer import Peer
from raftreg.service.workers import WHEN_WOKEN, Due, Worker
from raftreg.state import first_release
from raftreg.state.encoding import tables
from raftreg.state.schema import Command, Result

_POLL_PERIOD_S = 0.05


class LevelProposer:
    """Wraps the proposer so that a new cluster reaches its initial feature level before any other command.

    Every empty state has level 1, since a new peer may get the log from its beginning. So the first leader raises the
    level to the one that `raftreg init` chose.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._initial = min(peer.store.identity.initial_level, tables.FEATURE_LEVEL)
        self._is_settled = False  # whether the level is past the need for adaptation; it never falls

    def worker(self) -> Worker:
        """Return the worker that raises a new cluster to its initial feature level if this peer leads."""
        return Worker(self._raise_new_cluster, _POLL_PERIOD_S, retry_on=(errors.RegistryError,))

    async def _raise_new_cluster(self) -> Due | None:
        if self._head().level >= self._initial:
            return WHEN_WOKEN
        if self._peer.raft.is_leader:
            await self.propose([])
        return None

    @property
    def has_backlog(self) -> bool:
        return self._peer.proposer.has_backlog

    async def wait_for_capacity(self) -> None:
        await self._peer.proposer.wait_for_capacity()

    async def propose(
        self,
        commands: Sequence[Command],
        *,
        deadline_s: float = 10.0,
        patience: float | None = None,
        is_abandoned: Callable[[], bool] = lambda: False,
    ) -> list[Result]:
        """Replicate commands as `Proposer.propose` does. First raise a new cluster to its initial feature level, or
        convert the commands to the first release's format where that is needed.
        """
        propose = self._peer.proposer.propose
        if not self._is_settled:
            head = self._head()
            self._is_settled = head.level >= max(self._initial, 2)
            if head.level < self._initial:
                levels = range(head.level + 1, self._initial + 1)
                raises: list[Command] = [{"op": "raise_level", "actor": {}, "level": level} for level in levels]
                await propose(raises, deadline_s=deadline_s, patience=patience)
            elif head.is_first_release or (head.format == 1 and self._has_voter_of_first_release()):
                commands = list(map(first_release.without_later_fields, commands))
        if not commands:
            return []
        return await propose(commands, deadline_s=deadline_s, patience=patience, is_abandoned=is_abandoned)

    def _head(self) -> tables.Head:
        return tables.read_shared_head(self._peer.store.view())

    def _has_voter_of_first_release(self) -> bool:
        voters = self._peer.raft.status.voters
        return any(
            level == 1 < tables.FEATURE_LEVEL and name in voters for name, level in self._peer.links.levels().items()
        )
