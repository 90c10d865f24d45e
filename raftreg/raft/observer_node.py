"""An observer's Raft node: it follows, applies and requests read indexes, and is never part of a quorum.

Without a node name, pysyncobj neither votes nor stands for election; this class restricts the other messages that
`RaftNode` sends and accepts. A wiped observer needs no recovery, since no quorum relied on it: it gets the log or a
snapshot like any other peer.
"""

from __future__ import annotations

from typing import ClassVar

from raftreg.model.status import Role
from raftreg.raft.node import RaftNode

FROM_VOTERS = frozenset(
    {"append_entries", "members", "read_index_reply", "clock_reply", "digest_wanted", "digest_verdict", "damage_stop"}
)
"""The messages that an observer accepts from a voter; none about elections."""


class ObserverNode(RaftNode):
    """The Raft node of a read replica. Its store must have an observer's identity, and `others` lists all voters."""

    sends: ClassVar[frozenset[str] | None] = frozenset({"read_index", "clock", "digest", "damage"})

    @property
    def role(self) -> Role:
        return "observer"

    def link_down(self, peer: str) -> None:
        was_leader = peer == self.leader
        super().link_down(peer)
        if was_leader:
            self._forget_leader()

    def _seek_votes(self) -> None:
        """Do nothing, because an observer never stands for election."""

    def _forget_leader(self) -> None:
        self.core.step_down()

    def _accepts(self, peer: str, kind: str) -> bool:
        return self.status.is_linked(peer) and kind in FROM_VOTERS
