"""Stops a peer in an orderly way when its data are corrupt.

The peer marks its store as corrupt, transfers leadership and stops. A marked store is refused at every later start,
until `raftreg rejoin` has replaced it.

The last good copies never stop. The leader lets a corrupt voter stop only while the remaining voters (without those
that are suspected or stopping themselves) are a majority of all voters, are connected, and hold the log. Until then
there is an alarm, and the corrupt voter keeps running. Observers are not part of a quorum, so they may stop at any
time.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from raftreg.raft.clock import now
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import DamageReport, DamageStop
from raftreg.raft.status import Status
from raftreg.service.problems import Problem

logger = logging.getLogger(__name__)

# Interval between requests for permission to stop. The decision depends on links and logs, which change meanwhile.
_REQUEST_PERIOD_S = 1.0


class Damage:
    """Tracks known corruption, and stops this peer if it is corrupt and the cluster can spare it.

    Call `tick` in every Raft tick, before the disk commit. `end_process(reason)` ends the process without sending the
    tick's messages. A corrupt leader tries to transfer leadership for at most `transfer_max_s`.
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
        self._next_request_at = float("-inf")
        self._may_stop = False
        self._stopping_since: float | None = None
        self.problem = Problem("corruption", logger, self._describe_problems, level=logging.DEBUG)
        mailbox.register("damage", self._on_damage)
        mailbox.register("damage_stop", self._on_damage_stop)
        status.core.on_role_change(self._reset)

    @property
    def stopping(self) -> bool:
        """Whether this peer is about to stop because of corruption. It then appends no proposals to the log and accepts
        no linearizable reads.
        """
        return self._stopping_since is not None

    def _describe_problems(self) -> list[str]:
        """Return one message each for this peer's corruption, for every alarm and, on a leader, for every peer that has
        reported corruption.
        """
        own = (
            [f"{self.found}; this peer stops once the others have a quorum without it; then run {self._rejoin}"]
            if self.found
            else []
        )
        return [*own, *self._alarms.values(), *(f"peer {peer}: {why}" for peer, why in self._reported.items())]

    def report(self, reason: str) -> None:
        """Record that this peer's own data are certainly corrupt. Only the first reason is kept."""
        if self.found is None:
            self.found = reason
            logger.critical("the data of this peer are corrupt: %s", reason)

    def raise_alarm(self, name: str, sentence: str) -> None:
        """Add a message to `problem` until `clear_alarm`. Use it when it is unknown which peer is corrupt."""
        self._alarms[name] = sentence

    def clear_alarm(self, name: str) -> None:
        self._alarms.pop(name, None)

    def suspect(self, peers: Iterable[str]) -> None:
        """Set the peers whose state differs from the majority's. They don't count among the healthy voters that must
        remain when a corrupt voter stops (`may_stop`).
        """
        self._suspects = frozenset(peers)

    def forget(self, peer: str) -> None:
        """Drop the corruption records of a peer that has reconnected, since it may have a new disk."""
        self._stopping_peers.discard(peer)
        self._reported.pop(peer, None)
        self._suspects -= {peer}

    def _reset(self) -> None:
        self._stopping_peers.clear()
        self._reported.clear()
        self._suspects = frozenset()
        self._next_request_at = float("-inf")

    # -- stopping -------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        if self.found is None:
            return
        if self._stopping_since is not None:
            self._leave(self.found, self._stopping_since)
        elif self._may_stop:
            self._stop(self.found)
        elif now() >= self._next_request_at:
            self._next_request_at = now() + _REQUEST_PERIOD_S
            self._request_stop(self.found)

    def _request_stop(self, reason: str) -> None:
        status = self._status
        if status.is_leader:
            if self.may_stop(status.name, status.applied):
                self._stop(reason)
        elif status.leader is not None:
            report = DamageReport(type="damage", term=status.term, index=status.applied, reason=reason)
            self._mailbox.send_after_commit(status.leader, report)

    def may_stop(self, peer: str, index: int) -> bool:
        """Return whether the corrupt `peer` may stop: the other healthy voters that hold the log up to `index` must be
        a majority of all voters. A peer that does not vote always may. Call it only on the leader.
        """
        status = self._status
        if peer != status.name and not status.is_voter(peer):
            return True
        excluded = self._stopping_peers | self._suspects | {peer}
        good = [other for other in status.others if other not in excluded and status.holds(other, index)]
        counts_itself = status.name not in excluded and self.found is None
        return len(good) + counts_itself > (len(status.others) + 1) // 2

    def _stop(self, reason: str) -> None:
        """Mark the store as corrupt with this tick's commit. The process ends in a later tick, after this tick's
        messages have been sent.
        """
        logger.critical(
            "this peer stops because its data are corrupt; replace them with %s. Cause: %s", self._rejoin, reason
        )
        self._status.store.put_damage(reason)
        self._stopping_since = now()

    def _leave(self, reason: str, since: float) -> None:
        if self._status.is_leader and now() - since < self._transfer_max_s:
            self._status.core.transfer_leadership()
        else:
            self._end_process(f"the data are corrupt: {reason}. Move the data directory away and run {self._rejoin}")

    # -- messages -------------------------------------------------------------------------------------------------

    def _on_damage(self, peer: str, message: DamageReport) -> None:
        status = self._status
        if not status.is_leader or message["term"] != status.term:
            return
        if self._reported.get(peer) != message["reason"]:
            logger.error("peer %s is corrupt: %s", peer, message["reason"])
        self._reported[peer] = message["reason"]
        if self.may_stop(peer, message["index"]):
            self._stopping_peers.add(peer)
            self._mailbox.send_after_commit(peer, DamageStop(type="damage_stop", term=status.term))

    def _on_damage_stop(self, peer: str, message: DamageStop) -> None:
        if self.found is not None and (peer, message["term"]) == (self._status.leader, self._status.term):
            self._may_stop = True
