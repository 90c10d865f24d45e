"""Limits the unacknowledged entries per voter, so that a lagging voter receives the log in bounded batches.

Without a bound, a leader writes all entries that a peer lacks to its link at once. Above the link's limit the link
breaks. Below it the peer applies all of them in one tick, in which it responds to nothing until its links time out.
"""

from __future__ import annotations

from collections import defaultdict, deque

from raftreg.storage.records import LogEntry


class AppendWindow:
    """Counts, per voter, the bytes of log entries that the leader has sent and the voter has not acknowledged."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._in_flight: dict[str, deque[tuple[int, int]]] = defaultdict(deque)
        self._bytes: dict[str, int] = defaultdict(int)

    def cut(self, peer: str, entries: list[LogEntry]) -> list[LogEntry]:
        """Return the leading `entries` that a peer may be sent within its limit of unacknowledged bytes. At least one
        entry is included, because the size of an entry has its own limit.
        """
        free_bytes = self._bytes_max - self._bytes[peer]
        for count, entry in enumerate(entries):
            free_bytes -= len(entry.command)
            if free_bytes < 0:
                return entries[: max(count, 1)]
        return entries

    def record_sent(self, peer: str, entries: list[LogEntry]) -> None:
        size = sum(len(entry.command) for entry in entries)
        self._in_flight[peer].append((entries[-1].log_index, size))
        self._bytes[peer] += size

    def is_full(self, peer: str) -> bool:
        return self._bytes[peer] >= self._bytes_max

    def record_acknowledged(self, peer: str, index: int) -> None:
        """Stop counting the batches up to log index `index` as in flight, because the peer has acknowledged them."""
        in_flight = self._in_flight[peer]
        while in_flight and in_flight[0][0] <= index:
            self._bytes[peer] -= in_flight.popleft()[1]

    def forget(self, peer: str) -> None:
        """Reset a peer's count of unacknowledged bytes, because its entries in flight are lost or will be sent
        again.
        """
        self._in_flight.pop(peer, None)
        self._bytes.pop(peer, None)

    def forget_all(self) -> None:
        self._in_flight.clear()
        self._bytes.clear()
