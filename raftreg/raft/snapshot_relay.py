"""Lets an observer's snapshot continue after a leader change, which matters when it takes long on a slow link.

Only the former leader has the file of that snapshot. So the new leader fetches the missing chunks from it, a few at a
time, and sends them on as its own. That is safe, because a snapshot has only committed state, whoever has made it.
The new leader also needs the log entries after the snapshot, so all voters keep them during the transfer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Mapping
from contextlib import closing, suppress
from typing import Any, NamedTuple, Protocol

from raftreg.config import Limits
from raftreg.raft.clock import now
from raftreg.raft.journal import Journal
from raftreg.raft.messages import ChunksReply, ChunksWanted, Held, KeepLog, is_chunk
from raftreg.raft.snapshot_spool import Spool, SpoolKeeper, SpoolReader
from raftreg.storage.snapshot_file import Chunk, Malformed

_ASK_AGAIN_S = 1.0
# The former leader has often lost its place because it was slow or unreachable, so it gets some time to return.
_WAIT_MAX_S = 20.0
_ANNOUNCE_PERIOD_S = 5.0


class Peers(Protocol):
    """What the relay needs of its Raft node: the other voters, the connected observers, and a way to send."""

    @property
    def is_leader(self) -> bool: ...

    @property
    def others(self) -> tuple[str, ...]: ...

    @property
    def observers(self) -> Container[str]: ...

    def send_now(self, peer: str, message: Mapping[str, object]) -> None: ...


class SnapshotGone(Exception):
    """A snapshot that an observer has begun to receive can't be continued. The message says why."""


class _Kept(NamedTuple):
    """The log index from which a leader has asked this voter to keep its log, and when it last did."""

    log_index: int
    asked_at: float


class SnapshotRelay:
    """Fetches snapshot chunks from other voters for this leader's observers, and serves such requests of others."""

    def __init__(self, peers: Peers, journal: Journal, spool: SpoolKeeper, limits: Limits) -> None:
        self._peers = peers
        self._journal = journal
        self._spool = spool
        self._limits = limits
        self._readers: dict[str, RelayedReader] = {}
        self._announced_at: float | None = None
        self._kept: _Kept | None = None

    def handlers(self) -> dict[str, Callable[[str, Any], None]]:
        """Return the relay's handlers by message type, for the node to register."""
        return {"keep_log": self._on_keep_log, "chunks_wanted": self._on_wanted, "chunks": self._on_reply}

    def covers(self, peer: str) -> bool:
        """Return whether a snapshot for this connected peer continues after a leader change.

        That of a voter doesn't. A quorum may need it, so it must not wait for a former leader that may have died.
        """
        return peer in self._peers.observers

    # -- the log after the snapshot -------------------------------------------------------------------------------

    def announce(self, needed_from: int | None) -> None:
        """Ask the other voters to keep their log from the index `needed_from` on, or release them with None. Call it in
        each tick; it sends rarely, and only as the leader.
        """
        if needed_from is None:
            is_due = self._announced_at is not None
        else:
            is_due = self._announced_at is None or now() - self._announced_at >= _ANNOUNCE_PERIOD_S
        if not is_due or not self._peers.is_leader:
            return
        self._announced_at = None if needed_from is None else now()
        self._kept = None
        for voter in self._peers.others:
            self._peers.send_now(voter, KeepLog(type="keep_log", index=needed_from))

    def _on_keep_log(self, _leader: str, message: KeepLog) -> None:
        index = message["index"]
        self._announced_at = None
        self._kept = None if index is None else _Kept(index, now())

    def kept_from(self) -> int | None:
        """Return the log index from which this voter keeps its log for another leader's observers, or None."""
        kept = self._kept
        if kept is None or now() - kept.asked_at > self._limits.snapshot_resume_s:
            return None
        if kept.log_index < self._journal.first_index or self._journal.bytes > self._limits.log_serving_bytes_max:
            return None
        return kept.log_index

    # -- chunks ---------------------------------------------------------------------------------------------------

    def open(self, peer: str, held: Held) -> RelayedReader:
        """Return a reader for the rest of the snapshot of which the observer `peer` has the part `held`."""
        reader = RelayedReader(peer, held, self._peers, on_close=lambda: self._readers.pop(peer))
        self._readers[peer] = reader
        return reader

    def _on_reply(self, voter: str, reply: ChunksReply) -> None:
        if reader := self._readers.get(reply["receiver"]):
            reader.accept(voter, reply)

    def _on_wanted(self, leader: str, wanted: ChunksWanted) -> None:
        reply = ChunksReply(
            type="chunks",
            receiver=wanted["receiver"],
            snapshot_id=wanted["snapshot_id"],
            sequence=wanted["sequence"],
            index=None,
            chunks=[],
            has_last=False,
        )
        spool = self._spool.use(wanted["snapshot_id"])
        if spool is not None and spool.can_resume_at(wanted["sequence"]):
            with suppress(Malformed, OSError):  # the leader then makes a snapshot of its own
                reply["chunks"], reply["has_last"] = self._read(spool, wanted["sequence"])
                reply["index"] = spool.index
        self._peers.send_now(leader, reply)

    def _read(self, spool: Spool, sequence: int) -> tuple[list[Chunk], bool]:
        """Return as many chunks from `sequence` on as one message may carry, and whether they end the snapshot."""
        chunks: list[Chunk] = []
        room_bytes = self._limits.snapshot_chunk_bytes
        with closing(SpoolReader(spool, sequence)) as reader:
            while following := reader.take():
                chunk, is_last = following
                room_bytes -= len(chunk.body)
                if chunks and room_bytes < 0:
                    break
                chunks.append(chunk)
                if is_last:
                    return chunks, True
        return chunks, False


class RelayedReader:
    """Reads, for one observer, the chunks of a snapshot file that another voter has.

    `index` is the snapshot's log index. It is known once a chunk has been returned.
    """

    def __init__(self, receiver: str, held: Held, peers: Peers, *, on_close: Callable[[], object]) -> None:
        self.snapshot_id = held.snapshot_id
        self.index = 0
        self.close = on_close
        self._receiver = receiver
        self._peers = peers
        self._sources = set(peers.others)  # the voters that have the file, or may have it
        self._next_sequence = held.next_sequence
        self._chunks: deque[Chunk] = deque()
        self._has_last = False
        self._asked_at = float("-inf")
        self._waiting_since: float | None = None

    def take(self) -> tuple[Chunk, bool] | None:
        """Return the next chunk and whether it is the last, or None if it has not arrived yet. Raises SnapshotGone."""
        if not self._chunks:
            self._ask()
            return None
        chunk = self._chunks.popleft()
        if not self._chunks and not self._has_last:
            self._ask()
        return chunk, self._has_last and not self._chunks

    def _ask(self) -> None:
        """Request the next chunks, unless a recent request is unanswered. Raises SnapshotGone."""
        if self._waiting_since is None:
            self._waiting_since = now()
        if not self._sources:
            raise SnapshotGone("no voter has its file any more")
        if now() - self._waiting_since > _WAIT_MAX_S:
            raise SnapshotGone(f"{', '.join(sorted(self._sources))} did not send the rest within {_WAIT_MAX_S:.0f} s")
        if now() - self._asked_at < _ASK_AGAIN_S:
            return
        self._asked_at = now()
        wanted = ChunksWanted(
            type="chunks_wanted", receiver=self._receiver, snapshot_id=self.snapshot_id, sequence=self._next_sequence
        )
        for voter in sorted(self._sources):
            self._peers.send_now(voter, wanted)

    def accept(self, voter: str, reply: ChunksReply) -> None:
        """Store the chunks that `voter` has sent, or note that it can't send them. Outdated replies are ignored."""
        if (reply["snapshot_id"], reply["sequence"]) != (self.snapshot_id, self._next_sequence) or self._has_last:
            return
        if reply["index"] is None or not all(map(is_chunk, reply["chunks"])):
            self._sources.discard(voter)
        elif reply["chunks"]:  # there are none while the file is still being written
            self.index = reply["index"]
            self._sources = {voter}
            self._chunks.extend(Chunk(*parts) for parts in reply["chunks"])
            self._next_sequence += len(reply["chunks"])
            self._has_last = reply["has_last"]
            self._asked_at = float("-inf")
            self._waiting_since = None
