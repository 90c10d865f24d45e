"""The LMDB environment of a peer: identity, hard state, log and the replicated state, in one durable transaction.

A write transaction is always open, and the peer's ordinary reads go through it too. `commit()` makes everything
written since the last commit durable (LMDB syncs data pages, then the meta page) and opens the next transaction.

Named databases: `meta` (rows with fixed keys), `log` (index -> term + entry), `state@G` (the whole replicated state of
generation G; a table is a key prefix). A snapshot is installed into generation G+1 and becomes the current state by one
small change of `meta`. Rows of older generations are deleted in bounded steps.

Rows of `meta` and `log` carry checksums (`raftreg.storage.records`). All of them are verified when a peer starts,
and they must be consistent with each other: a peer never serves from a disk that contradicts itself.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, cast

import lmdb
import msgpack

from raftreg.service import mapped_file
from raftreg.storage.errors import DAMAGE, NeverStarted, StoreError, damaged
from raftreg.storage.identity import (
    DATA,
    IDENTITY,
    NAMED_DATABASES_MAX,
    RECOVERING,
    Identity,
    check_content,
    has_store,
    identity_from_row,
    store_path,
)
from raftreg.storage.program import REGISTRY, Program
from raftreg.storage.records import LogEntry, Position, log_entry, log_key, log_record, seal, unseal
from raftreg.storage.view import DamagedRecord, RowWatch, View

_READERS_MAX = 126

_HARD_STATE = b"hard_state"
_COMMIT_INDEX = b"commit_index"
_GENERATION = b"generation"
_GARBAGE = b"garbage"
_RECOVERED = b"recovered"
_POSITIONS = b"positions"
_DAMAGE = b"damage"
_VOTERS_MET = b"voters_met"
_MEMBERS = b"members"
_REMOVED = b"removed"


class StateReader:
    """A read-only view of the log and state at one LMDB commit. It pins pages of the file until it is closed."""

    def __init__(self, txn: lmdb.Transaction, log: Any, state: Any, closed: Callable[[], None]) -> None:
        self._txn = txn
        self._log = log
        self._state = state
        self._closed = closed

    def view(self) -> View:
        return View(self._txn, self._state)

    def log_entry(self, index: int) -> LogEntry:
        """Return the log entry at `index`. Raises StoreError if it is missing, and DamagedRecord if its checksum does
        not match.
        """
        stored = self._txn.get(log_key(index), db=self._log)
        if stored is None:
            raise StoreError(f"log entry {index} is not on disk although the state has applied it")
        return log_entry(log_key(index), stored)

    def rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Return an iterator over all rows of the state in key order. It is LMDB's own, for speed with millions of
        rows.
        """
        return cast("Iterator[tuple[bytes, bytes]]", self._txn.cursor(db=self._state).iternext())

    def close(self) -> None:
        self._txn.abort()
        self._closed()


@contextmanager
def committed_state(data_dir: Path) -> Iterator[StateReader]:
    """Yield a reader of a store's latest commit, for use outside the peer's process. It pins pages of the file until
    the block ends.
    """
    path = store_path(data_dir)
    with mapped_file.read_only(path, NAMED_DATABASES_MAX) as env, env.begin() as txn:
        meta, log = (env.open_db(name, txn=txn, create=False) for name in (b"meta", b"log"))
        row = txn.get(_GENERATION, db=meta)
        generation = 1 if row is None else int(msgpack.unpackb(unseal(_GENERATION, bytes(row))))
        state = env.open_db(b"state@%d" % generation, txn=txn, create=False)
        yield StateReader(txn, log, state, lambda: None)


class Store:
    """A peer's open LMDB environment, and its only writer. It stores rows and has no Raft logic.

    `sync=False` is for simulations: nothing is flushed to the disk. With `read_only`, the store may be that of a
    running peer; it then shows one commit, whose pages are pinned until `close`. A store that is marked as corrupt can
    only be opened read-only.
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
        self._pack = msgpack.Packer().pack  # `packb` allocates a large buffer for each call
        self.program = program
        self.path = store_path(data_dir)
        self.data_dir = Path(data_dir)
        if not has_store(data_dir):
            raise StoreError(
                f"{self.path} holds no registry store. Run `raftreg init` once for a new cluster, "
                "or `raftreg rejoin` on a peer whose disk was replaced."
            )
        check_content(self.path, program)
        self._row_watch: RowWatch | None = None
        self._installing: tuple[int, Any] | None = None
        self._read_generations: list[int] = []
        self._commit_wanted = False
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
        self._meta = self._open_db(b"meta")
        self._log = self._open_db(b"log")
        self.identity = self._check_identity(peer, peers, cluster_id)
        self._check_meta()
        self.generation = int(self._get_packed(_GENERATION, 1))
        self._state = self._open_db(b"state@%d" % self.generation)
        self._garbage_generations: list[int] = self._get_packed(_GARBAGE, [])
        self._page_size = int(self.txn.stat(self._meta)["psize"])
        self._check_generation()
        if not self._read_only:
            self.upgrade()
            if (reason := self.damage()) is not None:
                raise self.damaged(f"this peer stopped for good because {reason}")

    def upgrade(self) -> None:
        """Let a subclass migrate the stored rows. This hook is called when the store is opened for writing, even if it
        is marked as corrupt.
        """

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
        """Make everything written so far durable. After any exception the process must stop."""
        self.txn.commit()
        self.txn = self.env.begin(write=True)
        self._commit_wanted = False

    def want_commit(self) -> None:
        """Request a commit soon, by setting `commit_wanted`, which the Raft node checks in every tick."""
        self._commit_wanted = True

    @property
    def commit_wanted(self) -> bool:
        return self._commit_wanted

    def watch_rows(self, watch: RowWatch | None) -> None:
        """Attach the partial digest of a running scrub to all later views, so that applied commands keep it up to date.
        None detaches it, and so does the installation of a snapshot.
        """
        self._row_watch = watch

    def close(self) -> None:
        """Drop what is not committed and close the environment."""
        self.txn.abort()
        self.env.close()

    # -- hard state -----------------------------------------------------------------------------------------------

    def _get_packed(self, key: bytes, default: Any) -> Any:
        row = self.txn.get(key, db=self._meta)
        return default if row is None else msgpack.unpackb(unseal(key, bytes(row)))

    def _put_packed(self, key: bytes, value: Any) -> None:
        self.txn.put(key, seal(key, self._pack(value)), db=self._meta)

    def hard_state(self) -> tuple[int, str | None]:
        """Return the current term, and the name of the peer voted for in it or None."""
        term, vote = self._get_packed(_HARD_STATE, (0, None))
        return int(term), cast("str | None", vote)

    def put_hard_state(self, term: int, vote: str | None) -> None:
        self._put_packed(_HARD_STATE, (term, vote))

    def commit_index(self) -> int:
        return int(self._get_packed(_COMMIT_INDEX, 1))

    def put_commit_index(self, index: int) -> None:
        self._put_packed(_COMMIT_INDEX, index)

    def recovering(self) -> bool:
        return self.txn.get(RECOVERING, db=self._meta) is not None

    def put_recovering(self, recovering: bool) -> None:
        if recovering:
            self._put_packed(RECOVERING, True)
        else:
            self.txn.delete(RECOVERING, db=self._meta)
        self.want_commit()

    def put_identity(self, identity: Identity) -> None:
        """Replace a stopped peer's identity, to change its voters or epoch. The change is durable with the next
        commit.
        """
        self._put_packed(IDENTITY, asdict(identity))
        self.identity = identity

    def voters_met(self) -> tuple[int, int, int] | None:
        """Return the (term, log term, log index) that limits this voter's votes after an offline change of voters.

        Return None if none is stored for the current epoch and generation; see `raftreg.raft.voter_set`.
        """
        row = self._get_packed(_VOTERS_MET, None)
        if row is None or tuple(row[0]) != (self.identity.epoch, self.identity.membership_generation):
            return None
        return int(row[1]), int(row[2]), int(row[3])

    def put_voters_met(self, term: int, log_term: int, log_index: int) -> None:
        epoch_and_generation = (self.identity.epoch, self.identity.membership_generation)
        self._put_packed(_VOTERS_MET, (epoch_and_generation, term, log_term, log_index))
        self.want_commit()

    def members(self) -> bytes | None:
        """Return the last committed membership in encoded form, or None if no log entry has ever changed it. It is
        outdated if an offline change of voters or a new epoch has followed.
        """
        return cast("bytes | None", self._get_packed(_MEMBERS, None))

    def put_members(self, encoded: bytes) -> None:
        self._put_packed(_MEMBERS, encoded)
        self.want_commit()

    def removed(self) -> dict[str, int]:
        """Return the peers that were removed up to the last offline change of voters or new epoch. Each name maps to
        the highest incarnation that counts as removed; see `raftreg.raft.membership`.
        """
        return cast("dict[str, int]", self._get_packed(_REMOVED, {}))

    def put_removed(self, removed: Mapping[str, int]) -> None:
        self._put_packed(_REMOVED, removed)

    def recovered(self) -> tuple[int, int] | None:
        """Return the (term, index) at which this voter last resumed voting after a possible loss of data, or None."""
        row = self._get_packed(_RECOVERED, None)
        return None if row is None else (int(row[0]), int(row[1]))

    def put_recovered(self, term: int, index: int) -> None:
        self._put_packed(_RECOVERED, (term, index))

    def positions(self) -> dict[str, Position]:
        """Return the log position that each other voter is known to have on disk."""
        return {name: Position(*position) for name, position in self._get_packed(_POSITIONS, {}).items()}

    def put_positions(self, positions: dict[str, Position]) -> None:
        self._put_packed(_POSITIONS, positions)

    def damage(self) -> str | None:
        """Return why this store is marked as corrupt, or None if it isn't."""
        return cast("str | None", self._get_packed(_DAMAGE, None))

    def put_damage(self, reason: str) -> None:
        """Mark the store as corrupt. After the next commit, opening it for writing is refused."""
        self._put_packed(_DAMAGE, reason)
        self.want_commit()

    def clear_damage(self) -> None:
        self.txn.delete(_DAMAGE, db=self._meta)

    # -- log ------------------------------------------------------------------------------------------------------

    def load_log(self) -> list[LogEntry]:
        """Return all log entries in order. Raises StoreError if the log is corrupt."""
        entries: list[LogEntry] = []
        previous = -1
        term = 0
        try:
            for key, value in self.txn.cursor(db=self._log):
                entry = log_entry(bytes(key), value)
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

    def log_back_from(self, index: int) -> Iterator[LogEntry]:
        """Yield the log entries from `index` backwards."""
        while index > 0 and (value := self.txn.get(log_key(index), db=self._log)) is not None:
            yield log_entry(log_key(index), value)
            index -= 1

    def put_log(self, index: int, term: int, command: bytes) -> None:
        if not self.txn.put(log_key(index), log_record(index, term, command), db=self._log, append=True):
            raise StoreError(f"{self.path}: log entry {index} does not extend the log on disk")

    def delete_log(self, first: int, last: int) -> None:
        """Delete the entries first..last, both included; missing ones are fine."""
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
        self._put_packed(_GENERATION, number)
        self.want_commit()

    @property
    def abandoned_generations(self) -> int:
        """The number of state databases (generations) listed for deletion. A snapshot that is still being installed
        counts too.
        """
        return len(self._garbage_generations)

    def _put_garbage(self, generations: list[int]) -> None:
        self._garbage_generations = generations
        self._put_packed(_GARBAGE, generations)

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
        """Return a reader of the last commit, usable in any thread. Call it right after `commit`, and close the reader
        soon.
        """
        if self._read_only:
            return StateReader(self.txn, self._log, self._state, lambda: None)
        generation = self.generation
        self._read_generations.append(generation)
        return StateReader(self.env.begin(), self._log, self._state, lambda: self._read_generations.remove(generation))
