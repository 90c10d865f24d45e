"""Provides read indexes for linearizable reads, and measures the staleness of a node's state.

A leader confirms a read index with a round of append_entries (`raftreg.raft.read_rounds`). Every other node asks the
leader for one.
"""

from __future__ import annotations

from raftreg.raft.clock import age_now
from raftreg.raft.damage import Damage
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import (
    CLOCK,
    CONFIRMED_AGE,
    ROUND,
    Acknowledgement,
    AppendEntries,
    ReadIndexReply,
    ReadIndexRequest,
)
from raftreg.raft.read_rounds import Complete, Completions, ForwardedReads, Freshness, ReadRounds
from raftreg.raft.status import Status
from raftreg.raft.transport import RaftTransport


class ReadIndex:
    """Obtains read indexes, as leader or from the leader, and tracks the staleness of this node's state.

    Results are appended to `completed`. The node delivers them at the end of the tick, after its disk commit.
    """

    def __init__(
        self, status: Status, mailbox: Mailbox, transport: RaftTransport, damage: Damage, completed: Completions
    ) -> None:
        self._status = status
        self._mailbox = mailbox
        self._transport = transport
        self._damage = damage
        self._completed = completed
        self._rounds = ReadRounds()
        self._forwarded = ForwardedReads()
        self._freshness = Freshness()
        self._round = 0
        mailbox.register("read_index", self._on_request)
        mailbox.register("read_index_reply", self._on_reply)
        status.core.on_role_change(self._rounds.reset)
        status.members.on_change(self._rounds.forget_echoes)

    @property
    def round(self) -> int:
        """The number of the leader's latest tick (round). Its append_entries carry it, and followers echo it to confirm
        reads.
        """
        return self._round

    @property
    def need_round(self) -> bool:
        """Whether this leader's next tick would send append_entries to confirm waiting reads."""
        return self._status.core.is_leader and self._rounds.may_open

    def echoed(self, peer: str) -> int:
        """Return the number of the leader's latest tick (round) whose append_entries a voter has acknowledged. It is
        reset to 0 by a new term, a membership change or a broken link.
        """
        return self._rounds.echoed(peer)

    def staleness_s(self) -> float | None:
        """Return the seconds since this peer's state was last known to be current, by a quorum's confirmation of the
        leader. Return None if it never was.
        """
        fresh_at = self._freshness.fresh_at
        return None if fresh_at is None else max(0.0, age_now() - fresh_at)

    def request(self, complete: Complete) -> None:
        """Request a read index. `complete` is called with it, or with None if no leader can confirm one."""
        status = self._status
        if status.core.is_leader and not self._damage.stopping:
            self._rounds.ask(complete)
            return
        leader = None if self._damage.stopping else status.leader
        number = self._forwarded.ask(leader, complete) if leader is not None and leader in status.connected else None
        if leader is None or number is None:
            complete(None)
        else:
            self._mailbox.send_now(leader, ReadIndexRequest(type="read_index", id=number))

    # -- every tick -----------------------------------------------------------------------------------------------

    def open_round(self) -> None:
        """As leader, assign a round number to this tick's append_entries. Waiting reads join the round and trigger a
        heartbeat.
        """
        status = self._status
        if not status.core.is_leader:
            return
        confirmed_at = self._rounds.confirmed_at if status.has_applied_own_term() else None
        self._round = self._transport.open_round(None if confirmed_at is None else age_now() - confirmed_at)
        if self._rounds.may_open and self._rounds.open(self._round, self.committed()):
            status.core.send_soon()

    def committed(self) -> int:
        """Return a log index that covers every entry committed so far. It is valid only on the leader."""
        return max(self._status.commit_index, self._status.core.noop_index)

    def confirm(self) -> None:
        """Complete the reads that a majority has confirmed, and update the staleness. Call it after pysyncobj's
        tick.
        """
        status = self._status
        if not status.core.is_leader:
            self._freshness.note(status.applied)
            return
        if not status.others or self._mailbox.has_appends():
            self._rounds.sent(self._round, age_now())
        self._completed += self._rounds.confirm(self._round, status.recovering_peers, status.majority)
        if status.has_applied_own_term() and self._rounds.confirmed_at is not None:
            self._freshness.confirmed(self._rounds.confirmed_at)

    def abandon(self) -> None:
        """Fail the reads that wait for this node's confirmation, because it is not the leader."""
        self._completed += self._rounds.abandon()

    # -- messages and links ---------------------------------------------------------------------------------------

    def heard_leader(self, message: AppendEntries) -> None:
        """Record the leader's commit index and a time at which it was current, which bounds the staleness of reads."""
        # A frame may be delayed, so count from the reading of our own clock that the leader had before it sent this.
        age = message.get(CONFIRMED_AGE)
        sent_after = message.get(CLOCK)
        if isinstance(age, float) and isinstance(sent_after, float) and "prevLogIdx" in message:
            self._freshness.announce(message["commit_index"], min(sent_after, age_now()) - age)

    def acknowledged(self, peer: str, message: Acknowledgement) -> None:
        """Record which of the leader's ticks (rounds) a voter has acknowledged in this term, to confirm waiting
        reads.
        """
        number = message.get(ROUND)
        if isinstance(number, int):
            self._rounds.echo(peer, number)

    def forget_peer(self, peer: str) -> None:
        """Drop the reads that a disconnected peer has requested, and fail those that were forwarded to it."""
        self._rounds.forget(peer)
        self._completed += self._forwarded.lost(peer)

    def _on_request(self, peer: str, message: ReadIndexRequest) -> None:
        number = message["id"]

        def answer(index: int | None) -> None:
            self._mailbox.send_now(peer, ReadIndexReply(type="read_index_reply", id=number, index=index))

        if self._status.core.is_leader and not self._damage.stopping:
            self._rounds.ask(answer, peer)
        else:
            answer(None)

    def _on_reply(self, peer: str, message: ReadIndexReply) -> None:
        self._completed += self._forwarded.answered(peer, message["id"], message["index"])
