"""Recovery of a voter that may have forgotten acknowledged entries or votes.

It neither votes nor stands for election until it has everything that it can ever have acknowledged. The leader
determines that point and notifies it. This module implements both sides.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import CaughtUp
from raftreg.raft.status import Status
from raftreg.service.problems import Problem
from raftreg.storage.errors import StoreError

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Goal:
    """The conditions under which a voter that may have lost entries or votes may vote again: all other voters have
    acknowledged the append_entries of the leader's tick `number`, and that voter has applied `index`.
    """

    number: int
    index: int


@dataclass(frozen=True)
class _End:
    """The log index at which this voter's recovery ends, as announced by the leader of `term`."""

    term: int
    index: int
    leader: str


class VoterRecovery:
    """Decides when a voter that may have lost entries or votes (a recovering voter) may vote again. It runs on both
    that voter and the leader.

    The leader calls `set_goals` and `send_goals` regularly, and each voter polls `caught_up_with`.
    """

    def __init__(self, status: Status, mailbox: Mailbox) -> None:
        self._status = status
        self._mailbox = mailbox
        self._goals: dict[str, _Goal] = {}
        self._end: _End | None = None
        self.loss = Problem("lost records", logger, level=logging.ERROR)
        """Present from a start that found the write-ahead file incomplete until this voter has caught up."""
        mailbox.register("caught_up", self._on_caught_up)
        status.core.on_role_change(self._forget_goals)
        status.members.on_change(self._forget_goals)

    # -- the recovering voter -------------------------------------------------------------------------------------

    def begin(self, why: str) -> None:
        """Stop this voter from voting until it has caught up, because it may have lost entries or votes. The caller
        must commit that to disk before any peer learns of it.
        """
        logger.error("this peer must recover before it votes again: %s", why)
        self._status.begin_recovery()

    def report_loss(self) -> None:
        """Report at a start that the write-ahead file has lost records. A sole voter raises StoreError instead, because
        no other peer has them. Call it before the first commit, which makes the loss permanent.
        """
        store = self._status.store
        if store.loss is None:
            return
        if not self._status.others:
            raise StoreError(
                f"{store.loss}. No other voter has them. Nothing was changed: put the right file back if you have it. "
                f"If not, run {store.program.recover} to go on without those writes"
            )
        self.loss.set(f"{store.loss}. It gets them from the other peers, and doesn't vote until then")
        if not self._status.recovering:  # no quorum has relied on an observer
            self.loss.clear()

    def _on_caught_up(self, peer: str, message: CaughtUp) -> None:
        """Record the log index at which, according to the current leader, this voter's recovery ends."""
        status = self._status
        if status.recovering and message["term"] == status.term and peer == status.leader:
            self._end = _End(message["term"], message["index"], peer)

    def caught_up_with(self) -> str | None:
        """Check whether this voter's recovery may end: it has applied the index that the leader set for it in the
        current term. Return that leader's name if so, and otherwise None.
        """
        status = self._status
        end = self._end
        if end is None or not status.recovering:
            return None
        if (end.term, end.leader) != (status.term, status.leader):
            self._end = None
            return None
        return end.leader if status.applied >= end.index else None

    def end(self) -> None:
        """End this voter's recovery, so that it votes again. The change is durable with this tick's commit."""
        logger.warning("caught up at index %d: this peer votes again", self._status.applied)
        self._end = None
        self._status.end_recovery()
        self.loss.clear()

    def _forget_goals(self) -> None:
        """Drop the conditions that this leader has set for ending other voters' recoveries, because its role or the
        membership has changed.
        """
        self._goals.clear()

    # -- its leader -----------------------------------------------------------------------------------------------

    def forget_goal(self, peer: str) -> None:
        """Drop the conditions for ending a peer's recovery, because it is not recovering or has reconnected. Leftover
        conditions would end its next recovery too early.
        """
        self._goals.pop(peer, None)

    def set_goals(self, number: int, index: int) -> None:
        """Set the conditions under which each connected recovering voter may vote again, unless they are set already.
        The other voters must acknowledge round `number` of append_entries, and the recovering voter must apply `index`.
        """
        for peer in self._status.connected:
            if peer in self._status.recovering_peers:
                self._goals.setdefault(peer, _Goal(number, index))

    def send_goals(self, echoed: Callable[[str], int]) -> None:
        """Send each recovering voter the log index at which it may vote again, once every other voter has confirmed
        this leader since that index was chosen.

        `echoed(peer)` returns the latest read round that a voter has acknowledged. No other voter can then be a
        candidate or a leader of a higher term which holds a vote, or relies on an acknowledgement, that the recovering
        voter has forgotten. So this leader has everything that the recovering voter ever promised.
        """
        for peer, goal in list(self._goals.items()):
            if all(echoed(other) >= goal.number for other in self._status.others if other != peer):
                del self._goals[peer]
                self._mailbox.send_after_commit(
                    peer, CaughtUp(type="caught_up", term=self._status.term, index=goal.index)
                )
