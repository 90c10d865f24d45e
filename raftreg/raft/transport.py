"""The rules for Raft's own messages between pysyncobj and the network, which make its consensus safe.

This module opens no socket: messages leave through the mailbox once what they confirm is durable, and arrive by
`deliver`. Each rule is one small method, so that a test can disable it and show what breaks:

- acknowledgements carry the sender's term; one of another term is dropped (`accepts_acknowledgement`);
- a message with a snapshot chunk announces no commit index (`without_unchecked_commit`);
- a follower whose log does not match reports an index at which it surely does (`matching_reset`);
- a successful acknowledgement never makes the leader send entries again (`restored_next_index`);
- the unacknowledged entries of a voter are bounded (`append_window`): a voter that lags gets the log in pieces
  (`_bounded`);
- a mismatch is repaired once, however many messages in flight report it (`is_repeated_reset`);
- a follower that can't apply the leader's log gets a snapshot instead (`needs_snapshot`);
- a slow link gets fewer and smaller messages (`flow_control`);
- every chunk is acknowledged, so that a long transfer does not look like silence (`chunk_keepalive`);
- forwarded commands, utility messages and split entries never pass, in either direction.
"""

from __future__ import annotations

from typing import Any, Protocol

from raftreg.raft.append_window import AppendWindow
from raftreg.raft.clock import age_now
from raftreg.raft.engine import Core
from raftreg.raft.flow_control import Flow, split
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import (
    CLOCK,
    CONFIRMED_AGE,
    MEMBERSHIP,
    RECOVERING,
    ROUND,
    SNAPSHOT,
    TERM,
    Acknowledgement,
    AppendEntries,
    Held,
    RaftMessage,
    is_raft_message,
    snapshot_held,
)
from raftreg.raft.observers import Observers
from raftreg.raft.status import Status

_VOTING = frozenset({"request_vote", "response_vote"})
_NO_TERM = -1


class Transmissions(Protocol):
    """The methods of `Snapshots` with which the transport tracks and cancels snapshot transfers."""

    def cancel(self, peer: str) -> None: ...

    def record_acknowledgement(self, peer: str, held: Held | None, matches: int | None, *, is_slow: bool) -> None: ...

    def is_sending(self, peer: str) -> bool: ...

    def index_sent(self, peer: str) -> int: ...

    def held(self) -> Held | None: ...


class RaftTransport:
    """Applies the safety rules and flow control to the Raft messages that pysyncobj sends and receives.

    `has_first_state` means that the cluster begins with a state, and that no log leads there from an empty one.
    """

    def __init__(
        self,
        status: Status,
        mailbox: Mailbox,
        snapshots: Transmissions,
        window: AppendWindow,
        observers: Observers,
        heartbeat_s: float,
        has_first_state: bool = False,
    ) -> None:
        self._has_first_state = has_first_state
        self._status = status
        self._mailbox = mailbox
        self._snapshots = snapshots
        self._window = window
        self._observers = observers
        self._core: Core = status.core
        self.links_made = 0
        self._round = 0
        self._confirmed_age: float | None = None
        self._clocks: dict[str, float] = {}  # the latest clock reading that each follower has sent
        self._echo: int | None = None
        self._asks_for_snapshot = False  # in the response to the last append_entries
        # Peers that are sent nothing new until they respond, and the log index from which sending then resumes.
        self._held: dict[str, int] = {}
        # Peers that were sent a heartbeat while they wait for a snapshot. They respond with a reset, as expected. If
        # that triggered the next message at once, two of them would keep each other and the leader busy.
        self._waiting: set[str] = set()
        self._paused: list[str] = []  # until the end of this tick
        self._heartbeat_s = heartbeat_s
        self._flows: dict[str, Flow] = {}  # of observers, learners, and voters that may not have caught up
        self._core.connect(self._send)
        self._core.on_role_change(self._forget_sent)

    # -- out ------------------------------------------------------------------------------------------------------

    def open_round(self, confirmed_age: float | None) -> int:
        """Begin a leader's tick, and return the new round number that its append_entries carry and followers echo.
        Observers whose slow link allows no message yet are skipped in this tick.

        `confirmed_age`: seconds since a quorum last confirmed this leader.
        """
        self._round += 1
        self._confirmed_age = confirmed_age
        for peer, flow in self._flows.items():
            if peer in self._observers and not flow.is_due() and not self._snapshots.is_sending(peer):
                self._pause(peer)
        return self._round

    def _send(self, peer: str, message: Any) -> bool:
        """Adapt a message from pysyncobj and queue it until what it confirms is durable. Return False if it is
        dropped.
        """
        if not is_raft_message(message) or (self._status.recovering and message["type"] in _VOTING):
            return False
        sent: RaftMessage = message
        if sent["type"] == "next_node_idx":
            self._stamp_acknowledgement(sent)
        elif sent["type"] == "append_entries":
            if "prevLogIdx" not in sent and sent["serialized"] is None:
                self._hold(peer)
                return False
            if peer in self._flows and self._is_early_heartbeat(peer, sent):
                return False
            sent = self.without_unchecked_commit(sent)
            if "prevLogIdx" not in sent:
                sent[MEMBERSHIP] = self._status.members.encoded()
            sent[ROUND] = self._round
            sent[CONFIRMED_AGE] = self._confirmed_age
            sent[CLOCK] = self._clocks.get(peer)
            if peer in self._observers:
                self._ration(peer, sent)
            else:
                sent = self._bounded(peer, sent)
            if peer in self._flows or "serialized" in sent:
                self._send_in_flow(peer, sent)
                return True
        self._mailbox.put(peer, sent)
        return True

    def _is_early_heartbeat(self, peer: str, message: AppendEntries) -> bool:
        is_heartbeat = "prevLogIdx" in message and (peer in self._held or not message["entries"])
        return is_heartbeat and not self._flows[peer].is_due()

    def _send_in_flow(self, peer: str, message: AppendEntries) -> None:
        flow = self._flows.get(peer) or self._begin_flow(peer)
        transmission = message.get("serialized")
        parts = split(message) if flow.is_slow and transmission is None else [message]
        for part in parts:
            flow.record_sent(self._round, part)
            self._mailbox.put(peer, part)
        if transmission is not None:
            flow.repaired_in = self._round
            if transmission.is_last:
                self.continue_after_snapshot(peer)

    def continue_after_snapshot(self, peer: str) -> None:
        """Continue replication to a peer with the entries after its snapshot. pysyncobj would send the whole log, which
        doesn't match the peer's.
        """
        self._core.set_next_index(peer, self._snapshots.index_sent(peer) + 1)
        self._pause(peer)

    def _stamp_acknowledgement(self, message: Acknowledgement) -> None:
        if message["reset"] and not message["success"]:
            # No leader has an entry before index 1, so it continues there with a snapshot.
            message["next_node_idx"] = 1 if self._asks_for_snapshot else self.matching_reset(message["next_node_idx"])
        message[TERM] = self._core.term
        message[ROUND] = self._echo
        message[CLOCK] = age_now()
        if self._status.recovering:
            message[RECOVERING] = True
        if (held := self._snapshots.held()) is not None:
            message[SNAPSHOT] = held

    def _hold(self, peer: str) -> None:
        """Suspend replication to a peer until its next acknowledgement, or its rejection of the next heartbeat.

        The peer's next index is moved past the end of the log. Otherwise pysyncobj would keep trying to send for a
        whole heartbeat period.
        """
        self._held.setdefault(peer, self._core.next_index(peer))
        self._core.set_next_index(peer, self._core.last_index() + 1)

    def _ration(self, observer: str, message: AppendEntries) -> None:
        if self._observers.ration(observer, message, receives_snapshot=observer in self._held):
            self._core.set_next_index(observer, message["prevLogIdx"] + 1 + len(message["entries"]))
            self._pause(observer)  # pysyncobj would send the rest during a whole heartbeat period

    def _pause(self, peer: str) -> None:
        """Stop pysyncobj from sending to a peer for the rest of this tick.

        Don't call this during a snapshot transfer to that peer: pysyncobj would cancel the transfer.
        """
        self._core.pause(peer)
        self._paused.append(peer)

    def end_tick(self) -> None:
        """Resume sending to the peers that were paused during this tick. They get their remaining entries with the next
        heartbeat.
        """
        paused = self._paused
        self._paused = []
        for peer in paused:
            if self._status.is_linked(peer):
                self._core.resume_sending(peer)

    def _bounded(self, peer: str, message: AppendEntries) -> AppendEntries:
        """Trim an append_entries to the peer's limit of unacknowledged bytes, and make pysyncobj continue after the
        entries that remain.
        """
        if "prevLogIdx" not in message:
            return message
        if peer not in self._held and message["entries"]:
            entries = message["entries"] = self._window.cut(peer, message["entries"])
            self._core.set_next_index(peer, entries[-1][1] + 1)
            self._window.record_sent(peer, entries)
            if self._window.is_full(peer):
                self._hold(peer)
            return message
        return self._held_heartbeat(peer, message) if peer in self._held else message

    def _held_heartbeat(self, peer: str, message: AppendEntries) -> AppendEntries:
        """Turn an append_entries for a peer whose replication is suspended into an empty heartbeat. It follows the last
        entry sent to that peer, if the log still holds it.
        """
        previous = self._core.entry(self._held[peer] - 1)
        if previous is None:
            self._waiting.add(peer)
        else:
            message["prevLogIdx"], message["prevLogTerm"] = previous.log_index, previous.term
        message["entries"] = []
        self._hold(peer)
        return message

    def matching_reset(self, next_index: int) -> int:
        """Return the index from which the leader should resend after a log mismatch. It is at most one past this peer's
        commit index, since every leader has the committed entries.

        Walking back one entry per heartbeat takes minutes, and with two batches under way it never ends.
        """
        return min(next_index, self._core.commit_index + 1)

    # -- in -------------------------------------------------------------------------------------------------------

    def deliver(self, peer: str, message: RaftMessage) -> None:
        """Pass a well-formed message to pysyncobj, unless a safety rule drops it. Call it once per message, in order,
        and call `Journal.end_message` afterwards.
        """
        if self._status.recovering and message["type"] in ("response_vote", "timeout_now"):
            return
        if message["type"] == "next_node_idx":
            self._deliver_acknowledgement(peer, message)
        elif message["type"] == "append_entries":
            self._deliver_append(peer, self.without_unchecked_commit(message))
        else:
            self._core.deliver(peer, message)

    def note_clock(self, peer: str, clock: object) -> None:
        """Store the clock reading from a follower's acknowledgement. The next append_entries echoes it, so that the
        follower can compute its staleness.
        """
        if isinstance(clock, float):
            self._clocks[peer] = clock

    def _deliver_acknowledgement(self, peer: str, message: Acknowledgement) -> None:
        if not self.accepts_acknowledgement(message) or self.claims_too_much(message):
            return
        if not self._status.is_voter(peer) and peer not in self._observers:
            return  # it was removed a moment ago
        matches = message["next_node_idx"] - 1 if message["success"] else None
        self._window.record_acknowledged(peer, matches or 0)
        if message["reset"] or peer in self._flows:
            self._update_flow(peer, message)
        is_slow = peer in self._flows and self._flows[peer].is_slow
        self._snapshots.record_acknowledgement(peer, snapshot_held(message), matches, is_slow=is_slow)
        if message.get(RECOVERING) and message["success"]:
            message["success"] = False  # a voter that may have forgotten promises commits nothing
        before = self._core.next_index(peer)
        heard = self._core.heard_from(peer) if message.get(RECOVERING) else None
        self._core.deliver(peer, message)
        if heard is not None:
            self._core.set_heard_from(peer, heard)  # nor is it part of a quorum
        if message["success"]:
            self._snapshots.cancel(peer)  # its log fits: it needs no snapshot, even if a late reset asked for one
        if message["reset"]:
            self._held.pop(peer, None)
            self._window.forget(peer)
            if peer not in self._waiting:
                self._core.send_soon()
            self._waiting.discard(peer)
        elif peer in self._held:
            self._resume(peer, message["next_node_idx"])
        elif message["success"]:
            self._core.set_next_index(peer, self.restored_next_index(before, self._core.next_index(peer)))

    def _update_flow(self, peer: str, message: Acknowledgement) -> None:
        """Update a peer's flow control from its acknowledgement, and neutralize a repeated report of the same log
        mismatch. A voter's flow control ends when it has caught up.
        """
        flow = self._flows.get(peer) or self._begin_flow(peer)
        echo = message.get(ROUND)
        if not isinstance(echo, int):
            return
        flow.record_acknowledged(echo)
        if message["reset"]:
            if self.is_repeated_reset(flow, echo):
                message["reset"] = False
            else:
                flow.repaired_in = self._round
        elif message["success"] and peer not in self._observers and peer not in self._held:
            del self._flows[peer]

    def _begin_flow(self, peer: str) -> Flow:
        self._flows[peer] = Flow(self._heartbeat_s)
        return self._flows[peer]

    def is_repeated_reset(self, flow: Flow, echo: int) -> bool:
        """Return whether a follower's report of a log mismatch is outdated, because the leader has reacted to that
        mismatch since it sent the rejected message. Acting on each such report would resend the same data.
        """
        return echo <= flow.repaired_in

    def _resume(self, peer: str, next_index: int) -> None:
        if self._window.is_full(peer):
            self._core.set_next_index(peer, self._core.last_index() + 1)
            return
        self._core.set_next_index(peer, max(self._held.pop(peer), next_index))
        self._core.send_soon()

    def accepts_acknowledgement(self, message: Acknowledgement) -> bool:
        """Return whether an acknowledgement belongs to the current term. Counted in another term, it would commit
        entries that its sender lacks.
        """
        return bool(message[TERM] == self._core.term)

    def claims_too_much(self, message: Acknowledgement) -> bool:
        """Return whether a message acknowledges entries beyond this leader's log. No peer can have them from this
        term.
        """
        return bool(message["success"] and message["next_node_idx"] > self._core.last_index() + 1)

    def restored_next_index(self, before: int, after: int) -> int:
        """Return a peer's next index after a successful acknowledgement, never lower than `before`. pysyncobj rewinds
        it to the acknowledged index, which would resend all entries in flight.
        """
        return max(before, after)

    def without_unchecked_commit(self, message: AppendEntries) -> AppendEntries:
        """Set the commit index to 0 in a message that carries a snapshot chunk. Such a message skips the check of the
        previous entry, so its commit index could commit a follower's divergent entries.
        """
        if "prevLogIdx" not in message:
            message["commit_index"] = 0
        return message

    def _deliver_append(self, peer: str, message: AppendEntries) -> None:
        self._echo = message.get(ROUND)
        self._asks_for_snapshot = "prevLogIdx" in message and self.needs_snapshot(message["prevLogIdx"])
        if self._asks_for_snapshot:
            message["prevLogTerm"] = _NO_TERM  # pysyncobj accepts the leader, and reports a mismatch
        try:
            self._core.deliver(peer, message)
            if "prevLogIdx" not in message and message["term"] == self._core.term:
                self.chunk_keepalive(peer)
        finally:
            self._echo = None

    def needs_snapshot(self, previous_index: int) -> bool:
        """Return whether this peer must refuse the leader's entries after `previous_index`, and get its state instead.

        That is so if it has no state, or has applied only a new cluster's first state while the leader's log begins
        otherwise.
        """
        journal = self._status.journal
        if not self._has_first_state or not journal.is_initial(self._core.applied):
            return False
        return journal.last_index == 1 or previous_index < journal.first_index

    def chunk_keepalive(self, peer: str) -> None:
        """Acknowledge a snapshot chunk, so that the leader knows this peer is alive. The message confirms no log
        entry.
        """
        self._send(peer, {"type": "next_node_idx", "next_node_idx": 1, "reset": False, "success": False})

    # -- links ----------------------------------------------------------------------------------------------------

    def link_up(self, voter: str) -> None:
        self.links_made += 1
        self._status.connected.add(voter)
        self._begin_flow(voter)
        self._core.voter_connected(voter)

    def link_down(self, voter: str) -> None:
        """Mark a voter as disconnected, and drop the records of messages in flight to it."""
        self._status.connected.discard(voter)
        self._forget(voter)
        self._core.voter_disconnected(voter)

    def observer_up(self, observer: str) -> None:
        self._observers.add(observer)
        self._begin_flow(observer)
        self._core.observer_connected(observer)

    def observer_down(self, observer: str) -> None:
        self._observers.remove(observer)
        self._forget(observer)
        self._core.observer_disconnected(observer)

    def _forget_sent(self) -> None:
        """Reset the flow control of all peers, because the messages in flight belong to the previous term or role."""
        self._confirmed_age = None
        self._held.clear()
        self._waiting.clear()
        self._window.forget_all()
        for peer in (*self._status.connected, *self._observers):
            self._begin_flow(peer)

    def _forget(self, peer: str) -> None:
        self._held.pop(peer, None)
        self._waiting.discard(peer)
        self._window.forget(peer)
        self._clocks.pop(peer, None)
        self._flows.pop(peer, None)
        self._snapshots.cancel(peer)
