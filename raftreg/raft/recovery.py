"""Recovery of a voter that may have forgotten acknowledged entries or votes.

It casts no vote and does not stand for election until it has everything that it can ever have promised. Its leader
tells it when that is so. This module has both sides.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import CaughtUp
from raftreg.raft.status import Status

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Goal:
    """When a recovering voter has caught up: all others have answered read round `number`, it has applied `index`."""

    number: int
    index: int


@dataclass(frozen=True)
class _End:
    """What the leader of a term has named as the end of this voter's recovery."""

    term: int
    index: int
    leader: str


class VoterRecovery:
    """`tell_goals` runs in every tick of a leader, `caught_up_with` in every tick of a voter."""

    def __init__(self, status: Status, mailbox: Mailbox) -> None:
        self._status = status
        self._mailbox = mailbox
        self._goals: dict[str, _Goal] = {}
        self._end: _End | None = None
        mailbox.register("caught_up", self._on_caught_up)
        status.core.on_role_change(self._forget_goals)
        status.members.on_change(self._forget_goals)

    # -- the recovering voter -------------------------------------------------------------------------------------

    def begin(self, why: str) -> None:
        """Recover from now on. The caller commits before any peer learns of it."""
        logger.error("this peer must recover before it votes again: %s", why)
        self._status.begin_recovery()

    def _on_caught_up(self, peer: str, message: CaughtUp) -> None:
        """The leader names the index at which this voter has caught up."""
        status = self._status
        if status.recovering and message["term"] == status.term and peer == status.leader:
            self._end = _End(message["term"], message["index"], peer)

    def caught_up_with(self) -> str | None:
        """The leader whose index was reached in its term; None: not yet."""
        status = self._status
        end = self._end
        if end is None or not status.recovering:
            return None
        if (end.term, end.leader) != (status.term, status.leader):
            self._end = None
            return None
        return end.leader if status.applied >= end.index else None

    def end(self) -> None:
        """This voter votes again, with the commit of this tick."""
        logger.warning("caught up at index %d: this peer votes again", self._status.applied)
        self._end = None
        self._status.end_recovery()

    def _forget_goals(self) -> None:
        """What other voters have confirmed so far was to another leader, or by another set of voters."""
        self._goals.clear()

    # -- its leader -----------------------------------------------------------------------------------------------

    def forget_goal(self, peer: str) -> None:
        """This peer doesn't recover, or begins anew. A goal that is left would end its next recovery too early."""
        self._goals.pop(peer, None)

    def set_goals(self, number: int, index: int) -> None:
        """Let recovering voters without a goal end their recovery after read round `number`, at `index`."""
        for peer in self._status.connected:
            if peer in self._status.recovering_peers:
                self._goals.setdefault(peer, _Goal(number, index))

    def tell_goals(self, echoed: Callable[[str], int]) -> None:
        """Tell a recovering voter its index, once every other voter has confirmed this leader since the goal was set.

        `echoed(peer)` is the latest read round that a voter has answered. No other voter can then be a candidate or a
        leader of a higher term which holds a vote, or relies on an acknowledgement, that the recovering voter has
        forgotten. So this leader has everything that it ever promised.
        """
        for peer, goal in list(self._goals.items()):
            if all(echoed(other) >= goal.number for other in self._status.others if other != peer):
                del self._goals[peer]
                self._mailbox.say(peer, CaughtUp(type="caught_up", term=self._status.term, index=goal.index))
