"""Tracks the observers that are connected to a voter, and limits the rate at which a leader sends to them.

An observer receives log and snapshots. It is never part of a quorum, so voters neither store its log position on disk
nor track its free space. pysyncobj keeps it apart from the voters once it is connected as a read-only node; of its
messages, only those in `FROM_OBSERVERS` are handled. It is unregistered when its link breaks, but an interrupted
snapshot transfer can still resume.

Observers must not slow the voters down. The entries and snapshots that a leader sends to all of them together are
limited to `observers_bytes_per_s_max`, in equal shares, and a link with a full buffer gets only empty heartbeats. An
observer that is too slow falls behind and reports its staleness.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from raftreg.config import Limits, Timing
from raftreg.raft.clock import now
from raftreg.raft.messages import AppendEntries

FROM_OBSERVERS = frozenset({"next_node_idx", "read_index", "clock", "digest", "damage"})
"""The messages that a voter accepts from an observer."""
_FULL = 1 << 62


@dataclass
class _Observer:
    """The token bucket of one observer. `allowance` is the bytes that it may be sent now, negative after a large
    frame.
    """

    allowance: float
    counted_at: float


class Observers:
    """The observers and learners that are connected to this peer, with the limits on the rate at which a leader sends
    to them. `buffered(name)` returns the bytes in the send buffer of the link to a peer.
    """

    def __init__(self, limits: Limits, timing: Timing, buffered: Callable[[str], int]) -> None:
        self._limits = limits
        self._buffered = buffered
        # The bytes for one heartbeat period; a tick that sends more would delay the voters.
        self._burst_bytes = limits.observers_bytes_per_s_max * timing.heartbeat_s
        self._linked: dict[str, _Observer] = {}

    def __contains__(self, name: object) -> bool:
        return name in self._linked

    def __iter__(self) -> Iterator[str]:
        return iter(self._linked)

    def __len__(self) -> int:
        return len(self._linked)

    def add(self, name: str) -> None:
        """Register a connected observer or learner."""
        self._linked[name] = _Observer(self._burst_bytes, now())

    def remove(self, name: str) -> None:
        del self._linked[name]

    # -- what a leader sends --------------------------------------------------------------------------------------

    def waiting(self, name: str) -> int:
        """Return the bytes in the send buffer of the link to a peer, by which snapshot transfers are throttled. For an
        observer that has exhausted its rate limit, return a huge number, so that it gets no further chunk.
        """
        if name in self._linked and self._allowance(self._linked[name]) <= 0:
            return _FULL
        return self._buffered(name)

    def _allowance(self, observer: _Observer) -> float:
        at = now()
        share = len(self._linked)
        earned = (at - observer.counted_at) * self._limits.observers_bytes_per_s_max / share
        observer.allowance = min(observer.allowance + earned, self._burst_bytes / share)
        observer.counted_at = at
        return observer.allowance

    def ration(self, name: str, message: AppendEntries, *, receives_snapshot: bool) -> bool:
        """Count an append_entries against an observer's rate limit, and remove the entries that exceed the limit or its
        send buffer.

        Return whether the removed entries must follow in a later message. An observer that receives a snapshot
        gets no entries, since they would not fit its log.
        """
        observer = self._linked[name]
        if "prevLogIdx" not in message:
            assert message["serialized"] is not None
            observer.allowance -= sum(len(part) for part in message["serialized"][0] if isinstance(part, bytes))
            return False
        if receives_snapshot:
            message["entries"] = []
            return False
        entries = message["entries"]
        sendable_bytes = self._sendable_bytes(name)
        kept = 0
        while kept < len(entries) and sendable_bytes > 0:
            sendable_bytes -= len(entries[kept][0])
            observer.allowance -= len(entries[kept][0])
            kept += 1
        if kept == len(entries):
            return False
        message["entries"] = entries[:kept]
        return True

    def _sendable_bytes(self, name: str) -> float:
        """Return the bytes that an observer's rate limit and send buffer still allow. Any positive value admits another
        entry, so that an entry of any size gets through.
        """
        room = self._limits.snapshot_send_buffer_max_bytes - self._buffered(name)
        return min(room, self._allowance(self._linked[name]))
