"""Changes of the voter set: when a leader may append one, and what a node does when a set takes effect.

Why single changes are safe: `raftreg.raft.membership`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftreg.raft.mailbox import Mailbox
from raftreg.raft.membership import Membership, decode, entry_of, why_invalid_change
from raftreg.raft.messages import CommittedMembers
from raftreg.raft.positions import Positions
from raftreg.raft.read_rounds import Completions
from raftreg.raft.status import Status
from raftreg.raft.transport import RaftTransport

logger = logging.getLogger(__name__)


class MembershipChanges:
    """Appends membership changes on the leader, and updates every node's replication when a change takes effect.

    In every tick, a leader calls `append` and any other node calls `abandon`.
    """

    def __init__(
        self, status: Status, mailbox: Mailbox, transport: RaftTransport, positions: Positions, completed: Completions
    ) -> None:
        self._status = status
        self._mailbox = mailbox
        self._transport = transport
        self._positions = positions
        self._completed = completed
        self._members = status.members
        self._wanted: tuple[Membership, Callable[[str | None], None]] | None = None
        self._queued = False  # a change is queued in pysyncobj, but not in the log yet
        mailbox.register("members", lambda _peer, message: self.adopt_committed(message["members"]))
        self._members.on_change(self._take_effect)
        self._members.on_commit(self._committed)

    # -- the leader -----------------------------------------------------------------------------------------------

    def request(self, wanted: Membership, done: Callable[[str | None], None]) -> None:
        """Replace the set of voters and learners by `wanted`, which was made from the set in effect.

        The next tick appends the entry. If the change is refused, `done` is called with the reason. `done(None)` is
        called once the entry is committed. If leadership is lost first, `done` may be called late or never.
        """
        if self._wanted is not None:
            done("another membership change is under way")
        else:
            self._wanted = wanted, done

    def append(self) -> None:
        """Append the requested membership change, if any, to the log. If it is not allowed now, report the reason to
        its callback.
        """
        if self._wanted is None:
            return
        wanted, done = self._wanted
        self._wanted = None
        refusal = self.objection(wanted)
        if refusal is None:
            self._queued = True
            entry = entry_of(wanted, self._status.store.identity)
            self._status.core.queue(entry, lambda _result: self._completed.append((done, None)))
        else:
            self._completed.append((done, refusal))

    def abandon(self) -> None:
        """Drop the requested change without calling its callback, because this node is not the leader."""
        self._wanted = None
        self._queued = False

    def objection(self, wanted: Membership) -> str | None:
        """Return why this peer may not append the membership `wanted` now, or None if it may."""
        name = self._status.name
        if not self._status.has_applied_own_term():
            return f"{name} has not committed an entry as a leader yet"
        if not self.none_pending():
            return "the last membership change is not committed yet"
        if wanted.index != self._members.effect.index:
            return "the voters have changed meanwhile; try again"
        if name not in wanted.voters:
            return f"{name} leads and can't remove itself"
        return why_invalid_change(self._members.effect, wanted)

    def none_pending(self) -> bool:
        """Return whether the membership in effect is committed and no further change is queued for the log."""
        return not self._members.pending and not self._queued

    # -- every node -----------------------------------------------------------------------------------------------

    def adopt_committed(self, encoded: object) -> None:
        """Adopt a committed membership that another peer has sent, and step down if it changes the set in effect.

        A peer that was unreachable may know none of the current voters. A candidate or leader steps down because its
        votes and acknowledgements were counted in its old set. A legitimate leader has every committed set in its log
        already.
        """
        before = self._members.effect
        self._members.learn(decode(encoded, self._status.store.identity))
        if self._members.effect != before and self._status.core.is_leader_or_candidate:
            self._status.core.step_down()

    def _committed(self, before: Membership) -> None:
        committed = self._members.committed
        learners = f"; learners: {', '.join(sorted(committed.learners))}" if committed.learners else ""
        logger.info("log index %d: the voters are %s%s", committed.index, ", ".join(sorted(committed.voters)), learners)
        for name in before.members:
            if name not in committed.members or committed.incarnation(name) != before.incarnation(name):
                self._positions.forget(name)
        # Others may not be linked with the leader, or not know where it is.
        for peer in (*self._status.connected, *self._status.observers):
            self._mailbox.send_after_commit(peer, CommittedMembers(type="members", members=self._members.encoded()))

    def _take_effect(self) -> None:
        """Update the links and pysyncobj's voters for a new membership. This may run while pysyncobj handles a message
        or appends the entry.
        """
        status = self._status
        effect = self._members.effect
        self._queued = False
        for peer in [*status.observers]:
            if peer in effect.voters:
                self._transport.observer_down(peer)
                self._transport.link_up(peer)
        for peer in effect.learners & status.connected:
            self._transport.link_down(peer)
            self._transport.observer_up(peer)
        status.core.set_others(status.others)
        status.recovering_peers &= effect.voters
