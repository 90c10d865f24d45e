"""What is known to be wrong with the data of this peer, and its orderly end: it transfers leadership, marks its store
as damaged and stops. A marked store is refused at every later start, until `raftreg rejoin` has replaced it.

The last good copies never stop. The leader lets a damaged voter stop only while the remaining voters (without those
that are suspected or stopping themselves) are a majority of all voters, connected, and hold the log. Until then there
is an alarm, and the damaged voter goes on. Observers are not part of a quorum, so they may stop at any time.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from raftreg.raft.clock import now
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import DamageReport, DamageStop
from raftreg.raft.status import Status

logger = logging.getLogger(__name__)

_ASK_PERIOD_S = 1.0  # between requests to stop; links and logs, which decide about it, change meanwhile


class Damage:
    """`report` says that this peer's own data are damaged; `tick` runs in every tick, before its commit.

    `end_process(reason)` ends the process without releasing anything of the tick. A damaged leader tries to transfer
    leadership for at most `transfer_max_s`.
    """

    def __init__(
        self, status: Status, mailbox: Mailbox, *, end_process: Callable[[str], None], transfer_max_s: float
    ) -> None:
        self._status = status
        self._mailbox = mailbox
        self._end_process = end_process
        self._transfer_max_s = transfer_max_s
        self._rejoin = f"`{status.store.program.name} rejoin`"
        self.found: str | None = None
        self._alarms: dict[str, str] = {}
        self._suspects: frozenset[str] = frozenset()
        self._reported: dict[str, str] = {}
        self._stopping_peers: set[str] = set()
        self._ask_at = float("-inf")
        self._may_stop = False
        self._stopping_since: float | None = None
        mailbox.register("damage", self._on_damage)
        mailbox.register("damage_stop", self._on_damage_stop)
        status.core.on_role_change(self._reset)

    @property
    def stopping(self) -> bool:
        """Whether this peer is about to end; it accepts no proposals and serves no reads."""
        return self._stopping_since is not None

    def errors(self) -> list[str]:
        """One sentence for everything that is known to be wrong, here and, on a leader, with other peers."""
        own = [f"{self.found}; it stops when the others can spare it, then run {self._rejoin}"] if self.found else []
        return [*own, *self._alarms.values(), *(f"peer {peer}: {why}" for peer, why in self._reported.items())]

    def report(self, reason: str) -> None:
        """This peer's own data are damaged, for certain."""
        if self.found is None:
            self.found = reason
            logger.critical("the data of this peer are damaged: %s", reason)

    def raise_alarm(self, name: str, sentence: str) -> None:
        """Show something that is wrong with an unknown peer, until `clear_alarm`."""
        self._alarms[name] = sentence

    def clear_alarm(self, name: str) -> None:
        self._alarms.pop(name, None)

    def suspect(self, peers: Iterable[str]) -> None:
        """Voters whose state differs from a majority: until they have stopped, no other voter stops relying on them."""
        self._suspects = frozenset(peers)

    def forget(self, peer: str) -> None:
        """A peer is linked again, maybe with another disk."""
        self._stopping_peers.discard(peer)
        self._reported.pop(peer, None)
        self._suspects -= {peer}

    def _reset(self) -> None:
        self._stopping_peers.clear()
        self._reported.clear()
        self._suspects = frozenset()
        self._ask_at = float("-inf")

    # -- the end --------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        if self.found is None:
            return
        if self._stopping_since is not None:
            self._leave(self.found, self._stopping_since)
        elif self._may_stop:
            self._stop(self.found)
        elif now() >= self._ask_at:
            self._ask_at = now() + _ASK_PERIOD_S
            self._ask(self.found)

    def _ask(self, reason: str) -> None:
        status = self._status
        if status.is_leader:
            if self.may_stop(status.name, status.applied):
                self._stop(reason)
        elif status.leader is not None:
            report = DamageReport(type="damage", term=status.term, index=status.applied, reason=reason)
            self._mailbox.say(status.leader, report)

    def may_stop(self, peer: str, index: int) -> bool:
        """Whether the group can spare a peer that has applied up to `index`. Only a leader knows."""
        status = self._status
        if peer != status.name and not status.is_voter(peer):
            return True
        away = self._stopping_peers | self._suspects | {peer}
        good = [other for other in status.others if other not in away and status.holds(other, index)]
        own = status.name not in away and self.found is None
        return len(good) + own > (len(status.others) + 1) // 2

    def _stop(self, reason: str) -> None:
        """Mark the store with this tick's commit; the process ends in a later tick, when its messages have left."""
        logger.critical("this peer stops for good; replace its disk or its data with %s: %s", self._rejoin, reason)
        self._status.store.put_damage(reason)
        self._stopping_since = now()

    def _leave(self, reason: str, since: float) -> None:
        if self._status.is_leader and now() - since < self._transfer_max_s:
            self._status.core.transfer_leadership()
        else:
            self._end_process(f"the data are damaged: {reason}. Move the data directory away and run {self._rejoin}")

    # -- messages -------------------------------------------------------------------------------------------------

    def _on_damage(self, peer: str, message: DamageReport) -> None:
        status = self._status
        if not status.is_leader or message["term"] != status.term:
            return
        if self._reported.get(peer) != message["reason"]:
            logger.error("peer %s is damaged: %s", peer, message["reason"])
        self._reported[peer] = message["reason"]
        if self.may_stop(peer, message["index"]):
            self._stopping_peers.add(peer)
            self._mailbox.say(peer, DamageStop(type="damage_stop", term=status.term))

    def _on_damage_stop(self, peer: str, message: DamageStop) -> None:
        if self.found is not None and (peer, message["term"]) == (self._status.leader, self._status.term):
            self._may_stop = True
