"""A peer's store: identity, hard state, log and the replicated state in LMDB, with a write-ahead file in front.

A write transaction is always open, and the peer's ordinary reads go through it too. `commit()` is a checkpoint: it
makes everything durable (LMDB syncs data pages, then the meta page) and opens the next transaction. Between
checkpoints, `write_ahead()` makes new log entries, term and vote durable at the cost of one sequential write. Opening
the store replays those; Raft then applies the entries to the state again.

Named databases: `meta` (rows with fixed keys), `log` (index -> term + entry), `state@G` (the whole replicated state of
generation G; a table is a key prefix). A snapshot is installed into generation G+1 and becomes the current state by one
small change of `meta`. Rows of older generations are deleted in bounded steps.

Rows of `meta` and `log` carry checksums (`raftreg.storage.records`). All of them are verified when a peer starts,
and they must be consistent with each other: a peer never serves from a disk that contradicts itself.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import lmdb
import msgpack

from raftreg.service import mapped_file
from raftreg.storage import write_ahead
from raftreg.storage.errors import DAMAGE, NeverStarted, StoreError, damaged
from raftreg.storage.identity import (
    DATA,
    FORMAT,
    FORMAT_WITH_WRITE_AHEAD,
    IDENTITY,
    NAMED_DATABASES_MAX,
    RECOVERING,
    WRITE_AHEAD,
    Identity,
    check_content,
    has_store,
    identity_from_row,
    store_path,
)
from raftreg.storage.meta_rows import GARBAGE, GENERATION, WRITE_AHEAD_MARK, WRITTEN_AHEAD, MetaRows
from raftreg.storage.program import REGISTRY, Program
from raftreg.storage.records import LogEntry, log_entry, log_key, log_record, seal, unseal
from raftreg.storage.state_reader import StateReader
from raftreg.storage.view import DamagedRecord, RowWatch, View
from raftreg.storage.write_ahead import Mark, Record, Replay, WriteAheadFile

_READERS_MAX = 126


class Store(MetaRows):
    """A peer's open LMDB environment and write-ahead file, and their only writer. It has no Raft logic.

    `sync=False` is for simulations: nothing is flushed to the disk. With `read_only`, the store may be that of a
    running peer; it then shows the state of one checkpoint, whose pages are pinned until `close`, and a log with all
    acknowledged entries. A store that is marked as corrupt can only be opened read-only.

    `loss` says why the write-ahead file may have lost acknowledged entries or votes; a voter is then `recovering`.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        map_size_bytes: int,
        peer: str | None = None,
        peers: Iterable[str] | None = None,
        cluster_id: str | None = None,
        sync: bool = True,
        read_only: bool = False,
        program: Program = REGISTRY,
    ) -> None:
        self._read_only = read_only
        self._syncs = sync
        self._pack = msgpack.Packer().pack  # `packb` allocates a large buffer for each call
        self.program = program
        self.path = store_path(data_dir)
        self.data_dir = Path(data_dir)
        if not has_store(data_dir):
            raise StoreError(
                f"{self.path} holds no registry store. Mount its disk, or run `raftreg rejoin` if the other peers run, "
                "`raftreg restore` if all data are lost, or `raftreg init` in a new directory for a new registry. With "
                "static membership, the peer's log has the next step."
            )
        check_content(self.path, program)
        self._row_watch: RowWatch | None = None
        self._installing: tuple[int, Any] | None = None
        self._read_generations: list[int] = []
        self._commit_wanted = False
        self._file: WriteAheadFile | None = None
        self._ahead = Record([], {})  # the entries and rows that LMDB's transaction doesn't have yet
        self._unsynced: Record | None = None  # the next record; None if only a checkpoint can make the changes durable
        self.loss: str | None = None
        try:
            self._open_environment(map_size_bytes, sync)
            try:
                self._open(peer, peers, cluster_id)
            except BaseException:
                self.close()
                raise
        except DAMAGE as error:
            raise damaged(peer, self.path, str(error), program) from error

    def _open_environment(self, map_size_bytes: int, sync: bool) -> None:
        self.env = lmdb.open(
            str(self.path),
            map_size=map_size_bytes,
            max_dbs=NAMED_DATABASES_MAX,
            max_readers=_READERS_MAX,
            readahead=False,
            meminit=False,
            sync=sync,
            readonly=self._read_only,
        )
        mapped_file.pad_truncated(self.env, self.path)
        self.txn: lmdb.Transaction = self.env.begin(write=not self._read_only)

    def _open(self, peer: str | None, peers: Iterable[str] | None, cluster_id: str | None) -> None:
        content = self._read_write_ahead()
        is_superseded = self._read_only and self._move_to_newer_checkpoint()
        self._meta = self._open_db(b"meta")
        self._log = self._open_db(b"log")
        self.identity = self._check_identity(peer, peers, cluster_id)
        self._check_meta()
        self.generation = int(self._get_packed(GENERATION, 1))
        self._state = self._open_db(b"state@%d" % self.generation)
        self._garbage_generations: list[int] = self._get_packed(GARBAGE, [])
        self._page_size = int(self.txn.stat(self._meta)["psize"])
        self._check_generation()
        if not is_superseded and (mark := self._get_packed(WRITE_AHEAD_MARK, None)) is not None:
            self._replay(content, Mark(*mark))
        if not self._read_only:
            self.refuse_if_marked()

    def refuse_if_marked(self) -> None:
        """Raise StoreError if the store is marked as corrupt. It is called when the store is opened for writing."""
        if (reason := self.damage()) is not None:
            raise self.damaged(f"this peer stopped for good because {reason}")

    def _open_db(self, name: bytes) -> Any:
        # With the open transaction: without one, py-lmdb would wait for the writer lock that we hold.
        try:
            return self.env.open_db(name, txn=self.txn, create=not self._read_only)
        except lmdb.NotFoundError:
            raise NeverStarted(f"{self.path} belongs to a peer that was never started; nothing is in it yet.") from None

    def _check_identity(self, peer: str | None, peers: Iterable[str] | None, cluster_id: str | None) -> Identity:
        row = self.txn.get(IDENTITY, db=self._meta)
        if row is None:
            raise StoreError(
                f"{self.path} is an LMDB environment but not a {self.program.whole} store; point data_dir elsewhere."
            )
        identity = identity_from_row(unseal(IDENTITY, bytes(row)), self.path)
        if peer is not None and peer != identity.peer:
            raise StoreError(
                f"{self.path} belongs to peer {identity.peer!r}, but the configuration says {peer!r}; "
                "correct `name` or `data_dir`. Two peers never share or swap a directory."
            )
        if cluster_id is not None and cluster_id != identity.cluster_id:
            raise StoreError(f"{self.path} belongs to cluster {identity.cluster_id}, not to {cluster_id}.")
        # Once the log has changed the voters, the configuration only gives addresses for some of them. A peer whose
        # disk was lost learns of such changes from the others.
        changed = identity.joined or self._members_changed(identity) or self.recovering()
        if peers is not None and not changed and tuple(sorted(peers)) != identity.peers:
            raise StoreError(
                f"{self.path} belongs to a cluster of {', '.join(identity.peers)}, but the configuration lists "
                f"{', '.join(sorted(peers))}; the set of voters changes only by `raftreg peer`. If "
                "`raftreg peer rewrite` was interrupted, run it again with the same peers."
            )
        return identity

    def _members_changed(self, identity: Identity) -> bool:
        """Return whether a committed membership change is stored for the epoch and membership generation of
        `identity`.
        """
        if (packed := self.members()) is None:
            return False
        epoch, generation, *_ = msgpack.unpackb(packed)
        return (epoch, generation) == (identity.epoch, identity.membership_generation)

    def _check_meta(self) -> None:
        """Verify every row of `meta`. Raises DamagedRecord."""
        for key, value in self.txn.cursor(db=self._meta):
            unseal(bytes(key), bytes(value))

    def check_log(self, entries: list[LogEntry], applied: Callable[[View], int]) -> None:
        """Verify that log, hard state, commit index and state are consistent. Raises StoreError.

        The log is empty until Raft has started.
        """
        try:
            index = applied(self.view())
        except Exception as error:
            raise self.damaged(f"the head of the state cannot be read: {error}") from error
        first, last, last_term = (entries[0].log_index, *entries[-1][1:]) if entries else (1, 1, 0)
        term = self.hard_state()[0]
        commit = self.commit_index()
        sentences = (
            (first - 1 <= index <= last, f"the state has applied {index}, but the log holds {first} to {last}"),
            (commit <= last, f"the commit index is {commit}, but the log ends at {last}"),
            (last_term <= term, f"the log ends in term {last_term}, but the latest term known is {term}"),
        )
        for holds, sentence in sentences:
            if not holds:
                raise self.damaged(sentence)

    def damaged(self, what: str) -> StoreError:
        """Return the error that reports this store as corrupt. `what` describes the corruption."""
        return damaged(self.identity.peer, self.path, what, self.program)

    # -- the transaction ------------------------------------------------------------------------------------------

    def view(self) -> View:
        """Return a view of the current state, including applied changes that are not durable yet."""
        return View(self.txn, self._state, self._row_watch, self.env)

    def commit(self) -> None:
        """Make everything written so far durable in LMDB (a checkpoint). After any exception the process must stop."""
        self._catch_up()
        if self._file is not None:
            self._put_packed(WRITE_AHEAD_MARK, self._file.begin_round())
        self.txn.commit()
        self.txn = self.env.begin(write=True)
        self._commit_wanted = False
        self._unsynced = None if self._file is None else Record([], {})

    def want_commit(self) -> None:
        """Request a checkpoint soon, by setting `commit_wanted`, which the Raft node checks in every tick."""
        self._commit_wanted = True
        self._unsynced = None

    @property
    def commit_wanted(self) -> bool:
        return self._commit_wanted

    def watch_rows(self, watch: RowWatch | None) -> None:
        """Attach the partial digest of a running scrub to all later views, so that applied commands keep it up to date.
        None detaches it, and so does the installation of a snapshot.
        """
        self._row_watch = watch

    def close(self) -> None:
        """Close the store, and drop what is not durable."""
        self._close_file()
        self.txn.abort()
        self.env.close()

    # -- the write-ahead file -------------------------------------------------------------------------------------

    def begin_write_ahead(self) -> None:
        """Begin to use the write-ahead file, which is overwritten. Call it right after `commit`. Raises StoreError."""
        try:
            self._file = self._create_write_ahead_file()
        except OSError as error:
            raise self._inaccessible("written", error) from error
        self.put_identity(self.identity)
        self.commit()

    def _read_write_ahead(self) -> bytes | None:
        try:
            return write_ahead.read_file(self.path)
        except OSError as error:
            raise self._inaccessible("read", error) from error

    def _inaccessible(self, how: str, error: OSError) -> StoreError:
        return StoreError(
            f"{self.path / WRITE_AHEAD} can't be {how}: {error.strerror}. It needs the owner and the mode of {DATA}, "
            f"and {write_ahead.FILE_BYTES} bytes on the disk. Don't delete it"
        )

    def _create_write_ahead_file(self) -> WriteAheadFile:
        return WriteAheadFile(self.path, write_ahead.FILE_BYTES, sync=self._syncs)

    def write_ahead(self) -> bool:
        """Make the log, the hard state and the positions durable without a checkpoint, if that is possible.

        Return False if the caller must `commit` instead: the file is full, or another kind of change was made. After
        any exception the process must stop.
        """
        if self._file is None or self._unsynced is None or not self._file.append(self._unsynced):
            return False
        self._unsynced = Record([], {})
        return True

    def end_write_ahead(self) -> None:
        """Stop using the write-ahead file. After the next `commit` LMDB holds everything."""
        self._close_file()
        self._delete_row(WRITE_AHEAD_MARK)
        self.put_identity(self.identity)

    def find_write_ahead_harm(self) -> str | None:
        """Return a sentence about the write-ahead file in use if a start wouldn't find in it what was written."""
        harm = None if self._file is None else self._file.find_harm()
        return harm and f"the write-ahead file {self.path / WRITE_AHEAD} {harm}"

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _move_to_newer_checkpoint(self) -> bool:
        """Move a read-only store to a checkpoint that its peer has made since it was opened; return whether there is
        one. Such a checkpoint includes all that was acknowledged before, and the file may have been overwritten.
        """
        latest = self.env.begin()
        is_newer = bool(latest.id() != self.txn.id())
        self.txn.abort()
        self.txn = latest
        return is_newer

    def _replay(self, content: bytes | None, mark: Mark) -> None:
        """Add the records of the write-ahead file to the store. If some may be lost, a voter begins to recover."""
        replay = write_ahead.replay(content, mark)
        if replay.loss is not None and self._read_only and self._read_write_ahead() != content:
            replay = Replay(replay.records)  # the running peer wrote the file while it was read
        for record in replay.records:
            self._ahead.entries.extend(record.entries)
            self._ahead.rows.update(record.rows)
        if replay.loss is not None:
            self.loss = (
                f"the write-ahead file {self.path / WRITE_AHEAD} {replay.loss}, so peer {self.identity.peer} may lack "
                "writes that it has acknowledged"
            )
            if not self.identity.observer:
                self._ahead.rows[RECOVERING] = self._pack(True)
        if not self._read_only:
            self._catch_up()
            self.end_write_ahead()

    def _catch_up(self) -> None:
        """Write to LMDB's transaction the entries and rows that it lacks."""
        entries, rows = self._ahead
        self._ahead = Record([], {})
        for entry in entries:
            self._put_entry(entry)
        for key, packed in rows.items():
            self.txn.put(key, seal(key, packed), db=self._meta)

    # -- rows of `meta` -------------------------------------------------------------------------------------------

    def _get_packed(self, key: bytes, default: Any) -> Any:
        if key in self._ahead.rows:
            return msgpack.unpackb(self._ahead.rows[key])
        row = self.txn.get(key, db=self._meta)
        return default if row is None else msgpack.unpackb(unseal(key, bytes(row)))

    def _put_packed(self, key: bytes, value: Any) -> None:
        packed = self._pack(value)
        if key in WRITTEN_AHEAD and self._unsynced is not None:
            self._ahead.rows[key] = packed
            self._unsynced.rows[key] = packed
            return
        self._ahead.rows.pop(key, None)
        self.txn.put(key, seal(key, packed), db=self._meta)
        self._unsynced = None

    def _delete_row(self, key: bytes) -> None:
        self.txn.delete(key, db=self._meta)
        self._unsynced = None

    def put_identity(self, identity: Identity) -> None:
        """Replace a stopped peer's identity, to change its voters or epoch. The change is durable with the next
        commit.
        """
        stored_format = FORMAT if self._file is None else FORMAT_WITH_WRITE_AHEAD
        self._put_packed(IDENTITY, asdict(identity) | {"format": stored_format})
        self.identity = identity

    # -- log ------------------------------------------------------------------------------------------------------

    def load_log(self) -> list[LogEntry]:
        """Return all log entries in order. Raises StoreError if the log is corrupt."""
        entries: list[LogEntry] = []
        previous = -1
        term = 0
        try:
            for entry in self.log_after(-1):
                if entries and entry.log_index != previous + 1:
                    raise self.damaged(f"the log jumps from index {previous} to {entry.log_index}")
                if entry.term < term:
                    raise self.damaged(f"the log goes back from term {term} to {entry.term} at index {entry.log_index}")
                _, previous, term = entry
                entries.append(entry)
        except (DamagedRecord, lmdb.CorruptedError, lmdb.PageNotFoundError) as error:
            raise self.damaged(str(error)) from error
        return entries

    def last_log_entry(self) -> LogEntry | None:
        """Return the newest log entry, or None if the log is empty, as before the peer's first start."""
        if self._ahead.entries:
            return self._ahead.entries[-1]
        with self.txn.cursor(db=self._log) as cursor:
            if not cursor.last():
                return None
            key, value = cursor.item()
            return log_entry(bytes(key), value)

    def log_after(self, index: int) -> Iterator[LogEntry]:
        """Yield the log entries after `index`, in order."""
        with self.txn.cursor(db=self._log) as cursor:
            found = cursor.set_range(log_key(index + 1))
            while found:
                key, value = cursor.item()
                yield log_entry(bytes(key), value)
                found = cursor.next()
        yield from (entry for entry in self._ahead.entries if entry.log_index > index)

    def log_back_from(self, index: int) -> Iterator[LogEntry]:
        """Yield the log entries from `index` backwards."""
        for entry in reversed(self._ahead.entries):
            if entry.log_index == index:
                yield entry
                index -= 1
        while index > 0 and (value := self.txn.get(log_key(index), db=self._log)) is not None:
            yield log_entry(log_key(index), value)
            index -= 1

    def put_log(self, index: int, term: int, command: bytes) -> None:
        entry = LogEntry(command, index, term)
        if self._unsynced is None:
            self._catch_up()
            self._put_entry(entry)
        else:
            self._ahead.entries.append(entry)
            self._unsynced.entries.append(entry)

    def _put_entry(self, entry: LogEntry) -> None:
        command, index, term = entry
        if not self.txn.put(log_key(index), log_record(index, term, command), db=self._log, append=True):
            raise StoreError(f"{self.path}: log entry {index} does not extend the log on disk")

    def delete_log(self, first: int, last: int) -> None:
        """Delete the entries first..last, both included; missing ones are fine. Only a checkpoint makes it durable."""
        self.compact_log(first, last)
        self._unsynced = None

    def compact_log(self, first: int, last: int) -> None:
        """Delete the applied entries first..last. A crash before the next checkpoint restores them, together with the
        older state that needs them.
        """
        self._catch_up()
        for index in range(first, last + 1):
            self.txn.delete(log_key(index), db=self._log)

    # -- snapshots: generations of the state ----------------------------------------------------------------------

    def begin_install(self) -> None:
        """Create a new state database (generation) to receive a snapshot. `reclaim` deletes it if it stays
        incomplete.
        """
        self.abandon_install()
        number = max([self.generation, *self._garbage_generations]) + 1
        # Listed as garbage until it is complete, so that it is deleted after a crash.
        self._put_garbage([*self._garbage_generations, number])
        self._installing = (number, self._open_db(b"state@%d" % number))

    def install_rows(self, rows: Sequence[tuple[bytes, bytes]]) -> None:
        """Append rows to the snapshot that is being installed. The caller decides when to commit them.

        Raises ValueError when they are not in key order, or a key is empty or too long.
        """
        assert self._installing is not None
        with self.txn.cursor(db=self._installing[1]) as cursor:
            try:
                added = cursor.putmulti(rows, append=True)
            except lmdb.BadValsizeError as error:
                raise ValueError(f"a snapshot row has an empty or overlong key: {error}") from error
            if added != (len(rows), len(rows)):
                raise ValueError("the snapshot's rows are out of order")

    def installing_view(self) -> View:
        assert self._installing is not None
        return View(self.txn, self._installing[1])

    def abandon_install(self) -> None:
        """Abandon the snapshot that is being installed. `reclaim` deletes its rows later."""
        self._installing = None

    def flip_generation(self) -> None:
        """Make the installed snapshot the current state. This is durable with the next commit, together with the log's
        new start.
        """
        assert self._installing is not None
        number, database = self._installing
        self._installing = None
        garbage = [g for g in self._garbage_generations if g != number] + [self.generation]
        self._put_garbage(garbage)
        self.generation = number
        self._state = database
        self._row_watch = None  # it was for the rows of the last generation
        self._put_packed(GENERATION, number)
        self.want_commit()

    @property
    def abandoned_generations(self) -> int:
        """The number of state databases (generations) listed for deletion. A snapshot that is still being installed
        counts too.
        """
        return len(self._garbage_generations)

    def _put_garbage(self, generations: list[int]) -> None:
        self._garbage_generations = generations
        self._put_packed(GARBAGE, generations)

    def _check_generation(self) -> None:
        if self.generation in self._garbage_generations:
            raise StoreError(f"{self.path}: the current state (generation {self.generation}) is marked for deletion")

    def reclaim(self, rows_max: int, whole_rows_max: int = 0) -> int:
        """Delete up to `rows_max` rows of an obsolete state database, or all of it if at most `whole_rows_max` are
        left.

        Return about how many rows were deleted, or 0 only if nothing can be deleted now. Dropping a whole database
        takes a hundredth of the time, but cannot be interrupted.
        """
        if not self._garbage_generations:
            return 0
        # A generation that is still being copied must keep its handle.
        busy = {*self._read_generations, *([self._installing[0]] if self._installing else [])}
        waiting = [g for g in self._garbage_generations if g not in busy]
        if not waiting:
            return 0
        name = b"state@%d" % waiting[0]
        database = self._open_db(name)
        deleted = left = int(self.txn.stat(database)["entries"])
        if left > whole_rows_max:
            deleted = self._delete_first(database, rows_max)
        if deleted == left:
            self.txn.drop(database, delete=True)
            self._put_garbage([g for g in self._garbage_generations if g != waiting[0]])
        self.want_commit()
        return max(deleted, 1)

    def _delete_first(self, database: Any, rows_max: int) -> int:
        deleted = 0
        with self.txn.cursor(db=database) as cursor:
            more = cursor.first()
            while more and deleted < rows_max:
                more = cursor.delete()
                deleted += 1
        return deleted

    # -- sizes ----------------------------------------------------------------------------------------------------

    def used_bytes(self) -> int:
        """Return the bytes in the pages of the log and of all state databases, including obsolete ones.
        `db_soft_limit_bytes` applies to this value.
        """
        pages = 0
        leftovers = [self._open_db(b"state@%d" % generation) for generation in self._garbage_generations]
        for database in (self._log, self._state, *leftovers):
            stat = self.txn.stat(database)
            pages += stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        return int(pages) * self._page_size

    def state_rows(self) -> int:
        """Return the number of rows in the current state."""
        return int(self.txn.stat(self._state)["entries"])

    def file_bytes(self) -> int:
        return (self.path / DATA).stat().st_size

    def free_disk_bytes(self) -> int:
        return shutil.disk_usage(self.path).free

    def begin_read(self) -> StateReader:
        """Return a reader of the last checkpoint, usable in any thread. Call it right after `commit`, and close the
        reader soon.
        """
        if self._read_only:
            return StateReader(self.txn, self._log, self._state, lambda: None)
        generation = self.generation
        self._read_generations.append(generation)
        return StateReader(self.env.begin(), self._log, self._state, lambda: self._read_generations.remove(generation))
