"""Snapshots and log compaction. A peer whose missing entries are no longer in the log gets the state instead.

Sending: a process of its own (`snapshot_copy`) copies the state of one commit to a spool file at disk speed, so that
its read transaction pins pages only briefly. Every lagging peer is then served from that file in numbered chunks with
checksums (`snapshot_file`). Until a served peer has caught up, the log is kept from the index that it will need. After
a broken link, a peer reports how much it has and gets the rest. After a leader change, an observer gets the rest from
the former leader's file (`snapshot_relay`).

Receiving: rows go into the next generation of the state and are committed every few megabytes. The last chunk is
checked against the whole, and one small change makes the generation current. No dump is written for a restart, and no
process forks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, TypeVar

from pysyncobj.config import SERIALIZER_STATE

from raftreg.config import Limits
from raftreg.raft.clock import now
from raftreg.raft.journal import Journal
from raftreg.raft.messages import Held, Transmission
from raftreg.raft.snapshot_progress import Progress
from raftreg.raft.snapshot_relay import Peers, RelayedReader, SnapshotGone, SnapshotRelay
from raftreg.raft.snapshot_spool import SpoolKeeper, SpoolReader
from raftreg.service.problems import Problem
from raftreg.storage.records import LogEntry
from raftreg.storage.snapshot_file import (
    CheckedRows,
    Chunk,
    Content,
    Malformed,
    Row,
    copy_to_spool,
    is_first,
    unchecked_rows,
)
from raftreg.storage.store import Store
from raftreg.storage.view import UnknownLevel, View

__all__ = ["Fatal", "Snapshots", "copy_to_spool", "unchecked_rows"]

logger = logging.getLogger(__name__)

_ABANDONED_MAX = 4  # half-installed snapshots that wait for deletion; more would use up the named databases
_CHUNKS_PER_TICK = 8  # per peer; a tick with more would delay commits and heartbeats
_COMPACTION_PERIOD_S = 1.0  # while a served peer needs the log, each compaction costs more than it frees
# The most entries that one tick deletes. All peers compact at the same entry, and old entries may have to be read from
# disk first: 20,000 took longer than an election timeout.
COMPACTED_ENTRIES_MAX = 500
T = TypeVar("T")


class Fatal(Protocol):
    """A callback that ends the process after an unrecoverable error."""

    def __call__(self, reason: str) -> None: ...


class Rebase(NamedTuple):
    """The result that pysyncobj expects from `deserialize`. It restarts its log with `previous` and `last`, the last
    two entries that the snapshot covers.
    """

    data: None
    last: LogEntry
    previous: LogEntry
    cluster: set[Any]


@dataclass
class _Sender:
    """A snapshot transfer to one peer: its read position in the file, and the chunks that this tick may still send."""

    reader: SpoolReader | RelayedReader
    chunks_left: int = _CHUNKS_PER_TICK


@dataclass
class _Served:
    """A peer that needs a snapshot or is catching up after one. The log is kept for it from index `needs`.

    `gone_id` names a snapshot that the peer has begun to receive, and that can't be continued.
    """

    needs: int
    lost_at: float | None = None
    is_observer: bool = False
    gone_id: bytes | None = None


class Snapshots:
    """Sends and installs snapshots and decides on log compaction, in place of pysyncobj's Serializer. pysyncobj calls
    `serialize`, `deserialize` and the camelCase methods.

    `applied_index(view)` returns the log index that a state has applied; `buffered(peer)` the bytes waiting in the link
    to a peer. `fatal` ends the process: pysyncobj would swallow an exception here and acknowledge a snapshot that was
    never installed. `threaded=False` copies within `after_commit`, for simulations.
    """

    def __init__(
        self,
        store: Store,
        journal: Journal,
        limits: Limits,
        *,
        peers: Peers,
        applied_index: Callable[[View], int],
        buffered: Callable[[str], int],
        fatal: Fatal,
        threaded: bool = True,
        checked_rows: CheckedRows = unchecked_rows,
        copy_module: str | None = None,
    ) -> None:
        self._store = store
        self._journal = journal
        self._limits = limits
        self._applied_index = applied_index
        self._buffered = buffered
        self._fatal = fatal
        self.spool = SpoolKeeper(
            store,
            limits,
            applied_index=applied_index,
            on_end=self._close_spool_senders,
            threaded=threaded,
            checked_rows=checked_rows,
            copy_module=copy_module,
        )
        self.relay = SnapshotRelay(peers, journal, self.spool, limits)
        self._senders: dict[str, _Sender] = {}
        self._served: dict[str, _Served] = {}
        self._heard: dict[str, tuple[Held | None, bool]] = {}  # see `record_acknowledgement`
        self._incoming: Content | None = None
        self._progress = Progress()
        self._chunk_came_at = 0.0
        self._uncommitted_bytes = 0
        self._compact_to: int | None = None
        self._compacted_at = float("-inf")
        self.installed = 0
        self.sent = 0
        self.problem = Problem("snapshot transfer", logger, level=logging.ERROR)
        self._given_up: set[str] = set()  # the peers that `problem` names
        self.receiving = Problem("receiving a snapshot", logger, self._describe_progress)

    @property
    def damage(self) -> str | None:
        """The corruption that copying a snapshot has found in this peer's own data, or None."""
        return self.spool.damage

    @property
    def are_served(self) -> bool:
        """Whether another peer needs a snapshot from this peer, or is still catching up after one. A peer that has
        disconnected counts until the first log compaction after `snapshot_resume_s`.
        """
        return bool(self._served)

    # -- log compaction -------------------------------------------------------------------------------------------

    def compaction_due(self) -> bool:
        """Return whether to compact the log: it exceeds `log_keep_entries` by one compaction step, or has twice
        `log_keep_bytes`. Compaction is throttled while a snapshot's receiver needs the log.
        """
        kept = self._limits.log_keep_entries
        too_long = (
            len(self._journal) > kept + min(kept, COMPACTED_ENTRIES_MAX)
            or self._journal.bytes > 2 * self._limits.log_keep_bytes
        )
        if not too_long or self._needed_from() is None:
            return too_long
        return now() - self._compacted_at >= _COMPACTION_PERIOD_S

    def serialize(self, _data: object, id_: int) -> None:
        """Choose how far to compact the log when pysyncobj requests a dump up to index `id_`. No dump is written,
        because the state is already in LMDB.
        """
        kept = self._oldest_to_keep(id_)
        needed = self._needed_from()
        first = self._journal.first_index
        wanted = max(kept if needed is None else min(kept, needed), first)
        self._compact_to = min(wanted, first + COMPACTED_ENTRIES_MAX)
        if self._compact_to == wanted:
            self._compacted_at = now()

    def _oldest_to_keep(self, newest: int) -> int:
        """Return the oldest log index that `log_keep_entries` and `log_keep_bytes` retain for lagging peers, at most
        `newest`.
        """
        journal = self._journal
        index = max(min(newest, journal.last_index - self._limits.log_keep_entries), journal.first_index)
        sizes = [len(entry.command) for entry in journal[index - journal.first_index :]]
        kept_bytes = sum(sizes)
        for size in sizes:
            if index >= newest or kept_bytes <= self._limits.log_keep_bytes:
                break
            kept_bytes -= size
            index += 1
        return index

    def _needed_from(self) -> int | None:
        """Return the oldest log index that a snapshot's receiver still needs, or None.

        First give up on peers that have been disconnected for too long, and on all if the log exceeds
        `log_serving_bytes_max`.
        """
        at = now()
        for peer, served in list(self._served.items()):
            if served.lost_at is not None and at - served.lost_at > self._limits.snapshot_resume_s:
                del self._served[peer]
        if self._served and self._journal.bytes > self._limits.log_serving_bytes_max:
            self._give_up_serving()
        needs = [served.needs for served in self._served.values()]
        if (kept_from := self.relay.kept_from()) is not None:
            needs.append(kept_from)
        return min(needs, default=None)

    def _give_up_serving(self) -> None:
        """Abort all snapshot transfers, because the entries after the snapshot are about to be compacted. The receivers
        will need a new snapshot.
        """
        self.problem.set(
            f"{', '.join(sorted(self._served))} took so long to receive a snapshot that the log grew above "
            f"limits.log_serving_bytes_max ({self._limits.log_serving_bytes_max}); the transfer starts again. "
            "Pause the writing clients, or raise the limit"
        )
        self._given_up = set(self._served)
        self._served.clear()
        self._close_senders()
        self.spool.drop()

    def checkSerializing(self) -> tuple[int, int | None]:
        """Report to pysyncobj how far to compact the log: return (SUCCESS, new first index) once after each
        `serialize`.
        """
        if self._compact_to is None:
            return SERIALIZER_STATE.NOT_SERIALIZING, None
        index = self._compact_to
        self._compact_to = None
        return SERIALIZER_STATE.SUCCESS, index

    # -- peers ----------------------------------------------------------------------------------------------------

    def record_acknowledgement(self, peer: str, held: Held | None, matches: int | None, *, is_slow: bool) -> None:
        """Record a follower's acknowledgement, and stop keeping the log for it once it has nearly caught up.

        `held` is its progress in a snapshot, and `matches` the index up to which its log matches. `is_slow` means that
        the acknowledgement was late.
        """
        self._heard[peer] = held, is_slow
        served = self._served.get(peer)
        if matches is None or (served is None and peer not in self._given_up):
            return
        if served is not None:
            served.needs = max(served.needs, matches)
        if self._is_close(matches):
            self._close_sender(peer)  # the transport does not cancel for a recovering voter
            self._served.pop(peer, None)
            self._given_up.discard(peer)
            self.problem.clear()

    def _is_close(self, index: int) -> bool:
        """Return whether a peer that has the log up to `index` has nearly caught up: it lacks at most half of what log
        compaction keeps anyway.
        """
        missing = self._journal.last_index - index
        missing_bytes = missing * self._journal.bytes // len(self._journal)
        return 2 * missing <= self._limits.log_keep_entries and 2 * missing_bytes <= self._limits.log_keep_bytes

    def peer_lost(self, peer: str) -> None:
        """Record that the link to a peer broke. Its snapshot transfer can resume within `snapshot_resume_s`."""
        self._heard.pop(peer, None)
        if peer in self._served:
            self._served[peer].lost_at = now()

    def stop_serving(self) -> None:
        """Stop sending snapshots, as after a change of role. The snapshot file and the log are kept for a while, in
        case this peer leads again.
        """
        self._close_senders()
        for peer in list(self._served):
            self.peer_lost(peer)
        self._heard.clear()

    # -- sending --------------------------------------------------------------------------------------------------

    def getTransmissionData(self, node: Any) -> Transmission | None:
        """Return the next snapshot chunk for a peer, or None if no chunk is ready or no more may be sent now."""
        try:
            sender = self._senders.get(node.id) or self._begin_sending(node.id)
            if sender is None or sender.chunks_left == 0:
                return None
            if self._buffered(node.id) > self._limits.snapshot_send_buffer_max_bytes:
                return None
            following = self._next_chunk(node.id, sender.reader)
        except (Malformed, OSError) as error:
            self.spool.fail(f"the snapshot file for a lagging peer cannot be read: {error!r}")
            return None
        if following is None:
            return None
        sender.chunks_left -= 1
        chunk, last = following
        if last:
            self._close_sender(node.id)
            self.sent += 1
        return Transmission(chunk, is_first(chunk), last)

    def _next_chunk(self, peer: str, reader: SpoolReader | RelayedReader) -> tuple[Chunk, bool] | None:
        if isinstance(reader, SpoolReader):
            return reader.take()
        served = self._served[peer]
        try:
            following = reader.take()
            if following is not None:
                self._check_log_continues(reader.index)
                served.needs = reader.index
        except SnapshotGone as error:
            logger.warning("%s gets a new snapshot, since the one that it has begun can't go on: %s", peer, error)
            served.gone_id = reader.snapshot_id
            self._close_sender(peer)
            return None
        return following

    def _check_log_continues(self, index: int) -> None:
        """Raise SnapshotGone unless this leader has the entries that follow a snapshot at the log index `index`."""
        if not self._journal.first_index <= index <= self._journal.last_index:
            raise SnapshotGone("this leader's log no longer has the entries after it; see limits.log_keep_entries")

    def _begin_sending(self, peer: str) -> _Sender | None:
        # Until its snapshot's index is known, the peer may need all that was kept for it under the former leader.
        needs = self.relay.kept_from() or self._applied_index(self._store.view())
        served = self._served.setdefault(peer, _Served(needs))
        served.lost_at = None
        served.is_observer = self.relay.covers(peer)
        held, is_slow = self._heard.get(peer, (None, False))
        reader = self._open_relay(peer, held) or self._open_spool(peer, held, is_slow=is_slow)
        if reader is None:
            return None
        self._senders[peer] = sender = _Sender(reader)
        return sender

    def _open_relay(self, peer: str, held: Held | None) -> RelayedReader | None:
        """Return a reader for the rest of a snapshot that `peer` has begun to receive from another leader, or None."""
        served = self._served[peer]
        if held is None or not served.is_observer:
            return None
        if held.snapshot_id == served.gone_id or self.spool.use(held.snapshot_id):
            return None
        return self.relay.open(peer, held)

    def _open_spool(self, peer: str, held: Held | None, *, is_slow: bool) -> SpoolReader | None:
        """Return a reader for what `peer` lacks of this leader's own snapshot, or None if that is not ready."""
        spool = self.spool.ready(self._journal.first_index, for_slow_link=is_slow)
        if spool is None or peer not in self._heard:
            return None  # it has not reported yet, on this link, what it holds
        begun = held is not None and held.snapshot_id == spool.snapshot_id
        self._served[peer].needs = spool.index
        sequence = held.next_sequence if held is not None and begun else 0
        return SpoolReader(spool, sequence)

    def is_sending(self, peer: str) -> bool:
        """Return whether a snapshot transfer to this peer is in progress."""
        return peer in self._senders

    def index_sent(self, peer: str) -> int:
        """Return the log index of the snapshot that a peer was sent, after which replication continues. Call it right
        after the last chunk.
        """
        return self._served[peer].needs

    def begin_tick(self) -> None:
        """Reset each transfer's limit of chunks per tick, poll the snapshot copy, and abandon a stalled incoming
        snapshot.
        """
        for sender in self._senders.values():
            sender.chunks_left = _CHUNKS_PER_TICK
        self.spool.follow(in_use=bool(self._served))
        self._forget_unfinished()
        needs = [served.needs for served in self._served.values() if served.is_observer]
        self.relay.announce(min(needs, default=None))

    def cancel(self, peer: str) -> None:
        """Stop sending a snapshot to a peer whose link broke or that no longer needs it."""
        self._close_sender(peer)

    def cancelTransmisstion(self, node: Any) -> None:
        self.cancel(node.id)

    def _close_sender(self, peer: str) -> None:
        sender = self._senders.pop(peer, None)
        if sender is not None:
            sender.reader.close()

    def _close_senders(self) -> None:
        for peer in list(self._senders):
            self._close_sender(peer)

    def _close_spool_senders(self) -> None:
        for peer, sender in list(self._senders.items()):
            if isinstance(sender.reader, SpoolReader):
                self._close_sender(peer)

    def after_commit(self) -> None:
        """Reset the count of uncommitted snapshot bytes, and start a requested snapshot copy. Call it after each
        checkpoint.
        """
        self._uncommitted_bytes = 0
        self.spool.after_commit()

    def close(self) -> None:
        """Stop sending and copying snapshots, and delete the snapshot file."""
        self.stop_serving()
        self.spool.close()

    # -- receiving ------------------------------------------------------------------------------------------------

    def held(self) -> Held | None:
        """Return this peer's progress in receiving a snapshot, or None if it is not receiving one."""
        incoming = self._incoming
        return None if incoming is None else Held(incoming.snapshot_id, incoming.next_sequence)

    def _describe_progress(self) -> str | None:
        if self._incoming is None or not self._is_newer(self._incoming.index):
            return None
        return self._progress.describe()

    def _forget_unfinished(self) -> None:
        """Abandon a snapshot whose next chunk did not come for long; its rows are deleted in bounded steps."""
        if self._incoming is not None and now() - self._chunk_came_at > self._limits.snapshot_resume_s:
            self._forget_incoming()

    def _forget_incoming(self) -> None:
        self._incoming = None
        self._store.abandon_install()

    def setTransmissionData(self, data: Any) -> bool:
        """Store one received chunk. Return whether the whole snapshot has arrived intact, so that `deserialize` may
        install it.

        After a missing chunk, a wrong checksum, or for a snapshot that is not newer than the applied state, the rest is
        ignored. The leader starts again when the next append_entries does not fit.
        """
        if not data:
            return False
        chunk = Chunk(*data[0])
        self._chunk_came_at = now()
        try:
            if is_first(chunk):
                return self._start(Content(chunk))
            return self._incoming is not None and self._take(self._incoming, chunk)
        except Malformed as error:
            return self._refuse(str(error))

    def _start(self, content: Content) -> bool:
        if self._incoming is None:
            self._progress = Progress()
        else:
            self._progress.restart()
        self._forget_incoming()
        if self._store.abandoned_generations > _ABANDONED_MAX:
            return self._refuse("earlier incomplete snapshots are still being deleted")
        if self._is_newer(content.index):
            logger.info("receiving a snapshot of index %d", content.index)
            self._incoming = content
            self._guarded(self._store.begin_install)
        return False

    def _is_newer(self, index: int) -> bool:
        """Return whether a snapshot that ends at `index` has entries that are not applied here yet."""
        applied = self._applied_index(self._store.view())
        return index > applied or (index == applied and self._journal.is_initial(applied))

    def _take(self, incoming: Content, chunk: Chunk) -> bool:
        rows = incoming.take(chunk)
        self._progress.received_bytes += len(chunk.body)
        if rows is None:
            return self._is_complete(incoming)
        self._guarded(lambda: self._install(rows))
        self._uncommitted_bytes += incoming.content_bytes
        if self._uncommitted_bytes >= self._limits.snapshot_commit_bytes:
            self._store.want_commit()
        return False

    def _install(self, rows: list[Row]) -> None:
        try:
            self._store.install_rows(rows)
        except ValueError as error:
            raise Malformed(str(error)) from error

    def _is_complete(self, incoming: Content) -> bool:
        if not self._is_newer(incoming.index):
            return self._refuse(f"it ends at {incoming.index}, which is applied already")
        try:
            installed = self._applied_index(self._store.installing_view())
        except UnknownLevel as error:
            self._fatal(f"installing a snapshot failed: {error}")
            raise
        except Exception as error:
            return self._refuse(f"its state can't be read: {error!r}")
        if max(installed, 1) != incoming.index:
            return self._refuse(f"its rows are at log index {installed}, but its header states {incoming.index}")
        return True

    def _refuse(self, why: str) -> bool:
        logger.warning("snapshot refused: %s", why)
        self._forget_incoming()
        return False

    def _guarded(self, step: Callable[[], T]) -> T:
        """Run a step of a snapshot installation. End the process on any error but Malformed, since pysyncobj would
        swallow it.
        """
        try:
            return step()
        except Malformed:
            raise
        except Exception as error:
            self._fatal(f"installing a snapshot failed: {error!r}")
            raise

    def deserialize(self) -> Rebase:
        """Make the received snapshot the current state. Return its last two entries, with which pysyncobj restarts the
        log.
        """
        incoming = self._incoming
        if incoming is None:
            self._fatal("cannot install a snapshot, because none has been received")
            raise RuntimeError("no snapshot has been received for installation")
        self._guarded(self._store.flip_generation)
        self._incoming = None
        self.installed += 1
        return Rebase(None, *incoming.entries, set())
