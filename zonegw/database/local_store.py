"""The gateway's own LMDB environment: one process, one writer, one open write transaction.

Each use case runs in a child transaction. A group commit is one fsync at the end of an iteration of the event loop. A
failed commit stops the process at once: after a failed fsync the contents of the disk are unknown.

A thread makes the commits, and the event loop waits for it briefly. If the disk is slower, the loop goes on: clients
read the previous commit, and use cases write to memory, from where their rows go into the next write transaction.
"""

import asyncio
import fcntl
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import lmdb

from raftreg import mapped_file
from raftreg.process_end import end_process
from zonegw.config.limits import Limits
from zonegw.database import store_identity
from zonegw.database.ballast import Ballast
from zonegw.database.layers import PLACES, Layered, Tables
from zonegw.database.store import TABLES, Callbacks, DamagedRow, Store, Txn, call_back
from zonegw.errors import ConfigError, StorageFull

FORMAT = 1
EXIT_STORAGE = 74
# How long the event loop waits for a commit, unless the last one took longer. Going on beside a commit costs more
# processor time than it gains from a disk that is this fast.
COMMIT_WAIT_MAX_S = 0.02

T = TypeVar("T")
_Written = list[tuple[str, bytes, bytes | None]]
"""Table, key and new value of rows, in the order of writing; None for a deleted row."""


class InUse(ConfigError):
    """Another process has the store open."""


class _LocalTxn(Txn):
    """A transaction of LMDB, in which each table is a named database. Its changes are noted in `written`."""

    __slots__ = ("_dbs", "_txn", "_written")

    def __init__(
        self, txn: Any, dbs: dict[str, Any], on_damage: Callable[[DamagedRow], None], written: _Written,
        callbacks: Callbacks | None = None,
    ) -> None:  # fmt: skip
        super().__init__(on_damage, callbacks)
        self._txn = txn
        self._dbs = dbs
        self._written = written

    def end(self) -> None:
        """End the transaction and drop the reference to it: py-lmdb frees a reader slot, of which LMDB has few, only
        then."""
        self._txn.abort()
        self._txn = None

    def get(self, table: str, key: bytes) -> bytes | None:
        value: bytes | None = self._txn.get(key, None, self._dbs[table])
        return value

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self._txn.put(key, value, True, True, False, self._dbs[table])  # named arguments would be slower
        self._written.append((table, key, value))

    def delete(self, table: str, key: bytes) -> bool:
        was_there = bool(self._txn.delete(key, b"", self._dbs[table]))
        self._written.append((table, key, None))
        return was_there

    def scan(
        self, table: str, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        with self._txn.cursor(db=self._dbs[table]) as cursor:
            if reverse:
                yield from self._backwards(cursor, start, end)
            elif cursor.set_range(start):
                for key, value in cursor.iternext():
                    if end is not None and key >= end:
                        return
                    yield key, value

    @staticmethod
    def _backwards(cursor: Any, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        found = cursor.last() if end is None or not cursor.set_range(end) else cursor.prev()
        if not found:
            return
        for key, value in cursor.iterprev():
            if key < start:
                return
            yield key, value

    def count(self, table: str) -> int:
        return int(self._txn.stat(self._dbs[table])["entries"])

    def pages(self) -> int:
        """The pages that hold rows."""
        stats = (self._txn.stat(db) for db in self._dbs.values())
        return sum(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats)


@dataclass(frozen=True, slots=True)
class _Commit:
    """A commit that has begun. `result` is that of `LocalStore._write_out`."""

    result: Future[tuple[Any, float]]
    written: _Written
    waiters: list[asyncio.Future[None]]
    callbacks: Callbacks


class _Slow:
    """The rows while the disk works on a commit: those of the commit and later ones, over the view from `before`."""

    def __init__(self, commit: _Commit, before: Txn) -> None:
        self.commit, self._before = commit, before
        self._later: Tables = {}
        self._committing: Tables = {}
        for table, key, value in commit.written:
            self._committing.setdefault(table, {})[key] = value
        self._counts = [before.count(table) for table in TABLES]
        for table, rows in self._committing.items():
            for key, value in rows.items():
                self._counts[PLACES[table]] += (value is not None) - (before.get(table, key) is not None)

    def read(self, on_damage: Callable[[DamagedRow], None]) -> Txn:
        return Layered(self._before, on_damage, [self._later, self._committing], self._counts)

    @contextmanager
    def transaction(self, on_damage: Callable[[DamagedRow], None], callbacks: Callbacks) -> Iterator[Txn]:
        own: Tables = {}
        counts = self._counts.copy()
        yield Layered(self._before, on_damage, [own, self._later, self._committing], counts, callbacks)
        self._counts[:] = counts
        for table, rows in own.items():
            self._later.setdefault(table, {}).update(rows)

    def write_to(self, txn: Txn) -> None:
        """Write the rows that are later than the commit."""
        for table, rows in self._later.items():
            for key, value in rows.items():
                if value is None:
                    txn.delete(table, key)
                else:
                    txn.put(table, key, value)


class LocalStore(Store):
    """The environment in `directory`. `sync=False` is for simulations: commits are not fsynced, and there is no
    thread."""

    def __init__(self, directory: Path, limits: Limits, *, sync: bool = True) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        super().__init__(directory, limits)
        self._lock = _lock(directory)
        self._ballast = Ballast(directory, limits.disk_ballast_bytes if sync else 0)
        refuse_empty(directory)
        self.env = lmdb.open(
            str(directory), map_size=limits.store_map_size_bytes, max_dbs=len(TABLES), max_readers=16, mode=0o600,
            sync=sync,
        )  # fmt: skip
        mapped_file.complete(self.env, directory)
        self._dbs = {name: self.env.open_db(name.encode()) for name in TABLES}
        self._page = int(self.env.stat()["psize"])
        # LMDB's lock belongs to the thread that has begun a write transaction, so the same one must end it.
        self._writer = ThreadPoolExecutor(1, "commits") if sync else None
        self._txn = self._in_writer(lambda: self.env.begin(write=True)).result()
        self._written: _Written = []
        self._slow: _Slow | None = None
        self._last_commit_s = 0.0
        self._committed: _LocalTxn | None = None
        self._used: int | None = None
        self._after_commit: Callbacks = {}
        self._waiters: list[asyncio.Future[None]] = []
        self._dirty = False
        self._commit_due = False
        self._pauses = self._postponed = 0
        self._closed = False
        self._check_format()

    def _check_format(self) -> None:
        txn = self.read()
        found = txn.row("meta", b"format")
        if found is None:
            txn.put_row("meta", b"format", FORMAT)
            self.commit()
        elif found > FORMAT:
            raise ConfigError(
                f"{self.directory} was written by a newer release (format {found}, this one reads {FORMAT}): "
                "run that release"
            )

    def read(self) -> Txn:
        if self._slow is not None:
            return self._slow.read(self._report)
        return _LocalTxn(self._txn, self._dbs, self._report, self._written)

    def committed(self) -> _LocalTxn:
        if self._committed is None:
            self._committed = _LocalTxn(self.env.begin(), self._dbs, self._report, [])
        return self._committed

    @contextmanager
    def transaction(self, *, grows: bool = False, reserved: bool = False) -> Iterator[Txn]:
        if grows or reserved:
            self.check_room(self.limits.store_reserve_bytes if reserved else 0)
        callbacks: Callbacks = {}
        if self._slow is not None:
            with self._slow.transaction(self._report, callbacks) as txn:
                yield txn
        else:
            child = self.env.begin(parent=self._txn, write=True)
            written: _Written = []
            try:
                yield _LocalTxn(child, self._dbs, self._report, written, callbacks)
            except lmdb.MapFullError as error:
                child.abort()
                raise StorageFull("the metadata store is full; delete images to make room") from error
            except BaseException:
                child.abort()
                raise
            child.commit()
            self._written += written
        self._after_commit.update(callbacks)
        self._schedule()

    def _schedule(self) -> None:
        self._dirty = True
        if self._commit_due:
            return
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            self.commit()
            return
        self._commit_due = True
        # After all callbacks that are ready now, so that one fsync covers their writes too.
        loop.call_soon(loop.call_soon, self._commit_unless_postponed)

    def _commit_unless_postponed(self) -> None:
        self._commit_due = False
        if self._pauses and not self._waiters and self._postponed < self.limits.commit_postponed_turns_max:
            self._postponed += 1
        else:
            self._commit_beside_reads()

    async def pause(self) -> None:
        """What was written so far is committed only if a caller waits for `durable`, since an fsync blocks the loop;
        otherwise it is committed later, together with the rest. Long work waits for a slow disk, so that it doesn't
        fill the memory."""
        if self._slow is not None:
            await self.durable()
        self._pauses += 1
        try:
            await asyncio.sleep(0)
        finally:
            self._pauses -= 1
            if self._dirty:
                self._schedule()

    def durable(self) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._dirty:
            self._waiters.append(future)
            self._schedule()
        elif self._slow is not None:
            self._slow.commit.waiters.append(future)
        else:
            future.set_result(None)
        return future

    def commit(self) -> None:
        """Write and fsync what is pending, however long that takes. A failure ends the process."""
        if self._slow is not None:
            self._finish(self._slow.commit)
        if not self._closed:
            self._finish(self._begin())

    def _commit_beside_reads(self) -> None:
        """As `commit`, but the event loop goes on if the disk is slow."""
        if self._closed or self._slow is not None:
            return
        commit, loop = self._begin(), asyncio.get_running_loop()
        with suppress(TimeoutError):
            commit.result.exception(0 if self._last_commit_s > COMMIT_WAIT_MAX_S else COMMIT_WAIT_MAX_S)
        if commit.result.done():
            self._finish(commit)
            return
        self._slow = _Slow(commit, self.committed())

        def finish() -> None:
            if self._slow is not None and self._slow.commit is commit:
                self._finish(commit)

        def report(_result: object) -> None:
            with suppress(RuntimeError):  # the event loop has ended
                loop.call_soon_threadsafe(finish)

        commit.result.add_done_callback(report)

    def _begin(self) -> _Commit:
        self.adjust_ballast()
        self.committed()  # what readers see until `_finish`
        commit = _Commit(self._in_writer(self._write_out), self._written, self._waiters, self._after_commit)
        self._written, self._waiters, self._after_commit = [], [], {}
        self._dirty, self._postponed = False, 0
        return commit

    def _in_writer(self, work: Callable[[], T]) -> Future[T]:
        if self._writer is not None:
            return self._writer.submit(work)
        result: Future[T] = Future()
        try:
            result.set_result(work())
        except Exception as error:
            result.set_exception(error)
        return result

    def _write_out(self) -> tuple[Any, float]:
        """Commit; returns the next write transaction, and the seconds that it took."""
        started = time.perf_counter()
        self._txn.commit()
        return self.env.begin(write=True), time.perf_counter() - started

    def _finish(self, commit: _Commit) -> None:
        """Wait for the disk, give the next transaction what was written meanwhile, and answer those who wait."""
        slow, self._slow = self._slow, None
        try:
            self._txn, self._last_commit_s = commit.result.result()
            if slow is not None:
                slow.write_to(self.read())
        except BaseException as error:
            end_process(f"the metadata store can't be written: {error}", EXIT_STORAGE)
        self._end_committed()
        self._used = None
        for waiter in commit.waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._note_commit(self._last_commit_s)
        call_back(commit.callbacks)
        if slow is not None and self._dirty:
            self._schedule()

    def adjust_ballast(self) -> None:
        """Give the ballast up if the disk is full, or make it again."""
        with suppress(OSError):  # only commits must succeed
            self._ballast.adjust()

    def _end_committed(self) -> None:
        """End the view of the previous commit, which keeps LMDB from reusing pages."""
        if self._committed is not None:
            self._committed.end()
            self._committed = None

    def used_bytes(self) -> int:
        """It is counted once after each commit."""
        if self._used is None:
            rows = self.read()
            self._used = self._page * (rows if isinstance(rows, _LocalTxn) else self.committed()).pages()
        return self._used

    def was_copied(self, txn: Txn) -> bool:
        is_copy = not store_identity.unchanged(txn, self.directory)
        if is_copy:
            store_identity.record(txn, self.directory)
        return is_copy

    def close(self, *, commit: bool = True) -> None:
        """Commit and close; the store can't be used afterwards. Without `commit`, close as a crash would."""
        if commit:
            self.commit()
        while commit and self._dirty:  # callbacks wrote
            self.commit()
        self._closed = True
        if self._slow is not None:
            (self._txn, _), self._slow = self._slow.commit.result.result(), None
        self._end_committed()
        self._in_writer(self._txn.abort).result()
        if self._writer is not None:
            self._writer.shutdown()
        self.env.close()
        os.close(self._lock)


def refuse_empty(directory: Path) -> None:
    """Raise ConfigError if the store's file lost its content. LMDB would take it for a new one."""
    file = directory / "data.mdb"
    if file.exists() and not file.stat().st_size:
        raise ConfigError(
            f"{file} is empty: this gateway's metadata and the writes that it had not sent are lost. Restore the "
            "file, or delete it: the gateway then reads all images from the registry again"
        )


def _lock(directory: Path) -> int:
    """Lock the data directory: a second gateway on it would issue the same image numbers."""
    handle = os.open(directory / "owner.lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(handle)
        raise InUse(f"another gateway uses {directory}: stop it, or configure another data_dir") from error
    return handle
