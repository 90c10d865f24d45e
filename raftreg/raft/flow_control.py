"""Adapts a leader's append_entries to a link that may be slow.

This applies to observers and learners, and to a voter until it has caught up. With a long round trip and packet loss,
TCP carries a few kilobytes per second. Heartbeats at their usual rate would take most of that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from raftreg.config import KIB, MIB
from raftreg.raft.clock import now
from raftreg.raft.messages import AppendEntries

# A link is slow if an acknowledgement takes longer than this many heartbeat periods. It gets as many messages in that
# time, each with all new entries.
_MESSAGES_PER_DELAY = 4
# Limits how stale a peer is once a long queue has drained.
_INTERVAL_MAX_S = 2.0
# Linux's largest send buffer, so it costs no throughput. Compressed, the link's buffers would hold many times as much.
_UNACKNOWLEDGED_BYTES_MAX = 4 * MIB
# Bounds the memory for a peer that never acknowledges.
_UNACKNOWLEDGED_MESSAGES_MAX = 4096
SLOW_MESSAGE_BYTES = 32 * KIB
"""The size of the entries or snapshot rows in one message on a slow link, before compression. A broken link loses the
incomplete message, and this size takes a few seconds on the slowest link.
"""


class _Sent(NamedTuple):
    round: int
    at: float
    bytes_before: int  # of the entries in all earlier messages


class Flow:
    """Flow control for one peer: tracks its unacknowledged append_entries and decides when it may get the next.

    The peer acknowledges each message in order and echoes its round, the number of the leader's tick that sent it.
    """

    def __init__(self, heartbeat_s: float) -> None:
        self._slow_s = _MESSAGES_PER_DELAY * heartbeat_s
        self._unacknowledged: deque[_Sent] = deque(maxlen=_UNACKNOWLEDGED_MESSAGES_MAX)
        self._sent_bytes = 0
        self.is_slow = False
        """Whether the link counts as slow, because the latest acknowledgement took several heartbeat periods."""
        self.repaired_in = 0
        """The number of the tick (round) in which the leader last reacted to a mismatch of the peer's log, by resending
        earlier entries or by sending a snapshot chunk.
        """

    def record_sent(self, round_number: int, message: AppendEntries) -> None:
        self._unacknowledged.append(_Sent(round_number, now(), self._sent_bytes))
        self._sent_bytes += sum(len(entry.command) for entry in message.get("entries", ()))

    def record_acknowledged(self, round_number: int) -> None:
        """Record that the peer has acknowledged an append_entries from the leader's tick `round_number`, and update
        `is_slow`. Messages from earlier ticks count as acknowledged too.
        """
        while self._unacknowledged and self._unacknowledged[0].round <= round_number:
            sent = self._unacknowledged.popleft()
            if sent.round == round_number:
                self.is_slow = now() - sent.at > self._slow_s
                return

    def is_due(self) -> bool:
        """Return whether the peer may be sent a message now. Snapshot chunks and entries for a voter are sent
        regardless.
        """
        if not self._unacknowledged:
            return True
        oldest = self._unacknowledged[0]
        if self._sent_bytes - oldest.bytes_before > _UNACKNOWLEDGED_BYTES_MAX:
            return False
        delay_s = now() - oldest.at
        if delay_s <= self._slow_s:
            return True
        return now() - self._unacknowledged[-1].at >= min(delay_s / _MESSAGES_PER_DELAY, _INTERVAL_MAX_S)


def split(message: AppendEntries) -> Iterator[AppendEntries]:
    """Divide an append_entries into successive ones of about `SLOW_MESSAGE_BYTES`. An entry is never divided."""
    part = message.copy()
    part["entries"] = []
    size_bytes = 0
    for entry in message["entries"]:
        if size_bytes >= SLOW_MESSAGE_BYTES:
            yield part
            previous = part["entries"][-1]
            part = {**message, "prevLogIdx": previous.log_index, "prevLogTerm": previous.term, "entries": []}
            size_bytes = 0
        part["entries"].append(entry)
        size_bytes += len(entry.command)
    yield part
