"""The gateway's own LMDB environment: one process, one writer, one open write transaction.

Each use case runs in a child transaction. A group commit is one fsync at the end of an iteration of the event loop. A
failed commit stops the process at once: after a failed fsync the contents of the disk are unknown.

The event loop waits for a commit for `COMMIT_WAIT_MAX_S`. A slower one goes on in the background: clients read the
previous commit meanwhile, and writers are suspended. Other code that needs the write transaction blocks the event loop
until the commit has ended. So nothing is ever written on top of a commit that may still fail.

A *refetchable* transaction causes no commit of its own, and is shown to clients at once (`unsynced`).

Reads verify the rows' checksums (`local_txn`), and `local_scrub` finds the corruption that a read can't notice.
"""

import asyncio
import fcntl
import os
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import lmdb

from raftreg.service import mapped_file
from raftreg.service.failed_start import closed_on_failure
from raftreg.service.process_end import end_process
from zonegw.config.limits import Limits
from zonegw.database import local_format, schema, store_identity
from zonegw.database.ballast import Ballast
from zonegw.database.gate import gated
from zonegw.database.local_scrub import Scrub
from zonegw.database.local_txn import ALL_ROWS, NO_ROWS, Environment, LocalTxn, RecordingTxn, Snapshot
from zonegw.database.store import (
    TABLES,
    Arguments,
    Callbacks,
    Result,
    Store,
    Tables,
    Txn,
    Wait,
    next_iteration,
    run_callbacks,
)
from zonegw.database.unsynced import UNSYNCED_MAX_S, UnsyncedRows, UnsyncedView
from zonegw.errors import ConfigError, StorageFull, Unavailable

EXIT_STORAGE = 74
# A healthy disk commits within this time. Suspending the writers would cost more than waiting for it.
COMMIT_WAIT_MAX_S = 0.02
# A commit costs as much as several writes. While writers keep arriving, it is deferred up to this many times, by two
# loop iterations each.
COMMIT_DEFERRALS_MAX = 2
# A commit that takes longer means that the disk hangs. Clients with usual timeouts have given up their writes by then.
COMMIT_HEALTHY_MAX_S = 10.0

Convert = Callable[[lmdb.Environment, lmdb.Transaction, Txn], None]
"""A function that converts tables which `schema` doesn't declare. It gets one write transaction in two forms."""


class InUse(ConfigError):
    """Another process has locked the gateway's data directory."""


@dataclass(slots=True)
class _Commit:
    """A commit in progress, with the waiters, callbacks and deferred writes to run when it ends.

    `next_txn` resolves to the next write transaction.
    """

    next_txn: Future[Any]
    began: float
    waiters: list[asyncio.Future[None]]
    callbacks: Callbacks
    checked_below: bytes
    writes: list[Callable[[], object]] = field(default_factory=list)


class LocalStore(Store):
    """A machine's local database: an LMDB environment in `directory`. At a single gateway it is the zone's database
    too.

    `sync=False` is for simulations: commits are then not fsynced, and use no thread. `convert` may change the
    environment before its first use. `checksums` chooses the format of a new database. The rows whose coded key is
    below `checked_below` have a checksum.
    """

    def __init__(
        self,
        directory: Path,
        limits: Limits,
        *,
        sync: bool = True,
        convert: Convert | None = None,
        checksums: bool = True,
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        super().__init__(directory, limits)
        self._lock = _lock(directory)
        self._ballast = Ballast(directory, limits.disk_ballast_bytes if sync else 0)
        refuse_empty(directory)
        self.env = lmdb.open(
            str(directory),
            map_size=limits.store_map_size_bytes,
            max_dbs=len(TABLES) + 1,
            max_readers=16,
            mode=0o600,
            sync=sync,
            readahead=False,
        )
        with closed_on_failure(self._close_files):
            mapped_file.pad_truncated(self.env, directory)
            self._open_tables(convert, ALL_ROWS if checksums else NO_ROWS)
        self._committed_below = self.checked_below
        self.scrub = Scrub(self._shared, self._rewriting, self._schedule)
        self._page = int(self.env.stat()["psize"])
        # LMDB's write lock belongs to the thread that took it, so this one begins and ends every write transaction. The
        # thread of the event loop uses the transaction in between, never at the same time.
        self._thread = ThreadPoolExecutor(1, "commit") if sync else None
        self._txn = self._in_thread(lambda: self.env.begin(write=True)).result()  # None while the thread has it
        self._under_way: _Commit | None = None
        self._committed: Snapshot | None = None
        self._unsynced = UnsyncedRows()
        self._unsynced_view: UnsyncedView | None = None
        self._unsynced_timer: asyncio.TimerHandle | None = None
        self._child: lmdb.Transaction | None = None
        self._used: int | None = None
        self._after_commit: Callbacks = {}
        self._waiters: list[asyncio.Future[None]] = []
        self._dirty = False
        self._commit_due = False
        self._pauses = 0
        self._postponed = 0
        self._closed = False
        with closed_on_failure(self.abandon):
            self.scrub.at_start()

    def _open_tables(self, convert: Convert | None, checked_below_if_new: bytes) -> None:
        local_format.check_headers(self.env, self.directory)
        with self.env.begin() as raw:
            local_format.stored_tables(self.env, raw)
        self._shared = Environment({name: self.env.open_db(name.encode()) for name in TABLES}, self._report)
        self._meta = self._shared.dbs[schema.META.name]
        with self.env.begin(write=True) as raw:
            if local_format.is_new(raw, self._meta):
                local_format.write(raw, self._meta, checked_below_if_new)
            self.checked_below = local_format.checked_below(raw, self._meta, self.directory)
            if convert is not None:
                convert(self.env, raw, LocalTxn(raw, self._shared, self.checked_below))

    def _in_thread(self, work: Callable[[], Any]) -> Future[Any]:
        if self._thread is not None:
            return self._thread.submit(work)
        done: Future[Any] = Future()
        done.set_result(work())
        return done

    def _write_txn(self) -> Any:
        """Return the open write transaction, blocking until a commit in the background has ended.

        This doesn't call `_finish`, because the caller may hold the `committed` view and expects no callbacks.
        """
        if self._txn is None and self._under_way is not None:
            self._txn = self._under_way.next_txn.result()
            self._used = None
        return self._txn

    def read(self) -> Txn:
        # LMDB refuses to read a transaction while it has a child.
        return LocalTxn(self._child or self._write_txn(), self._shared, self.checked_below)

    def committed(self) -> Txn:
        return self._unsynced_view or self._committed or self._last_commit()

    def _last_commit(self) -> LocalTxn:
        if self._committed is None:
            self._committed = Snapshot(self.env.begin(), self._shared, self._committed_below)
        return self._committed

    def version(self) -> object:
        return self._unsynced_view or self._committed or self._last_commit()  # each change has a view of its own

    @contextmanager
    def transaction(self, *, grows: bool = False, reserved: bool = False, refetchable: bool = False) -> Iterator[Txn]:
        parent = self._write_txn()
        if grows or reserved:
            self.check_free_space(self.limits.store_reserve_bytes if reserved else 0)
        child = self._child = self.env.begin(parent=parent, write=True)
        callbacks: Callbacks = {}
        # Rows that build on other uncommitted writes must not be shown before those.
        may_wait = refetchable and not self._dirty and self._under_way is None
        txn = (RecordingTxn if may_wait else LocalTxn)(child, self._shared, self.checked_below, callbacks)
        try:
            yield txn
        except lmdb.MapFullError as error:
            child.abort()
            raise StorageFull("the metadata store is full; delete images to free space") from error
        except BaseException:
            child.abort()
            raise
        finally:
            self._child = None
        child.commit()
        self.scrub.counted += txn.added
        if isinstance(txn, RecordingTxn) and self._unsynced.accepts(txn.written):
            self._show_unsynced(txn.written)
            run_callbacks(callbacks)
        else:
            self._after_commit.update(callbacks)
            self._schedule()

    @contextmanager
    def _rewriting(self) -> Iterator[LocalTxn]:
        """Open a transaction that changes only how rows are stored. It causes no commit."""
        with self.env.begin(parent=self._write_txn(), write=True) as child:
            txn = LocalTxn(child, self._shared, self.checked_below)
            yield txn
        self.scrub.counted += txn.added

    @contextmanager
    def converting(self) -> Iterator[LocalTxn]:
        """Open a transaction that moves its `checked_below`, and rewrites the rows which that passes."""
        with self._rewriting() as txn:
            yield txn
            local_format.write(txn.raw, self._meta, txn.checked_below)
        self.checked_below = txn.checked_below
        self._shared.watched = "", b""  # the rows of the format were not counted
        self._schedule()

    def _show_unsynced(self, written: Tables) -> None:
        """Let clients see the rows of a refetchable transaction, and make sure that a commit follows in time."""
        self._unsynced.add(written, self.read())
        self._unsynced_view = UnsyncedView(self._last_commit(), self._unsynced, self._report)
        if self._unsynced_timer is None:
            self._unsynced_timer = asyncio.get_running_loop().call_later(UNSYNCED_MAX_S, self._schedule)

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
        loop.call_soon(loop.call_soon, self._commit_unless_postponed, 1, COMMIT_DEFERRALS_MAX)

    def _commit_unless_postponed(self, waiters_before: int, deferrals_left: int) -> None:
        if deferrals_left and waiters_before < len(
            self._waiters
        ):  # new waiters have arrived since the last check, so more may follow
            loop = asyncio.get_running_loop()
            loop.call_soon(loop.call_soon, self._commit_unless_postponed, len(self._waiters), deferrals_left - 1)
            return
        self._commit_due = False
        if self._under_way is not None:
            return  # its end schedules the next one
        if self._pauses and not self._waiters and self._postponed < self.limits.commit_postponed_turns_max:
            self._postponed += 1
        else:
            self._commit_without_blocking()

    async def writer(self, run: Callable[[*Arguments], Coroutine[Any, Any, Result]], *arguments: *Arguments) -> Result:
        work = run(*arguments)
        return await (work if self._thread is None else gated(work, self._commit_end))

    async def ready(self) -> None:
        while (ended := self._commit_end()) is not None:
            await ended

    def when_ready(self, write: Callable[[], object]) -> None:
        if self._under_way is None:
            write()
        else:
            self._under_way.writes.append(write)
            self._dirty = True

    def _commit_end(self) -> asyncio.Future[None] | None:
        """Return a future that resolves when the background commit ends; None if no commit is in progress."""
        if self._under_way is None:
            return None
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._under_way.waiters.append(future)
        return future

    def commit_age_s(self) -> float:
        return 0.0 if self._under_way is None else time.perf_counter() - self._under_way.began

    def hanging_problem(self) -> str | None:
        if (age_s := self.commit_age_s()) <= COMMIT_HEALTHY_MAX_S:
            return None
        return f"this gateway's disk has not finished a commit for {age_s:.0f} s"

    async def check_commits(self) -> None:
        """Raise Unavailable if a commit is hanging. Failed commits need no check, because they end the process."""
        if (problem := self.hanging_problem()) is not None:
            raise Unavailable(problem, retry_after_s=1)

    async def pause(self, wait: Wait = next_iteration) -> None:
        """Yield to the event loop in the middle of long work, without forcing a commit.

        A commit suspends all writers. So it is postponed, up to `commit_postponed_turns_max` times, unless a caller
        waits for `durable`.
        """
        self._pauses += 1
        try:
            await wait()
        finally:
            self._pauses -= 1
            if self._dirty:
                self._schedule()

    def durable(self) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._dirty or self._unsynced_timer is not None:
            self._waiters.append(future)
            self._schedule()
        elif self._under_way is not None:
            self._under_way.waiters.append(future)
        else:
            future.set_result(None)
        return future

    def commit(self) -> None:
        """Commit and fsync all uncommitted writes, and block until that is done. A failure ends the process."""
        while self._under_way is not None:
            self._finish(self._under_way)
        if not self._closed:
            self._finish(self._begin_commit())

    def _commit_without_blocking(self) -> None:
        if self._closed:
            return
        loop = asyncio.get_running_loop()
        commit = self._begin_commit()

        def ended(_: Future[Any]) -> None:
            with suppress(RuntimeError):  # the loop is closed: `close` finishes the commit
                loop.call_soon_threadsafe(self._finish, commit)

        try:
            commit.next_txn.result(COMMIT_WAIT_MAX_S)
        except TimeoutError:
            commit.next_txn.add_done_callback(ended)
        else:
            self._finish(commit)

    def _begin_commit(self) -> _Commit:
        began = time.perf_counter()
        self.adjust_ballast()
        self._last_commit()  # a view that began later might show rows before their callbacks have run
        self._cancel_unsynced_timer()
        txn = self._txn
        self._txn = None
        next_txn = self._in_thread(lambda: self._write_out(txn))
        commit = _Commit(next_txn, began, self._waiters, self._after_commit, self.checked_below)
        self._under_way = commit
        self._waiters = []
        self._after_commit = {}
        self._dirty = False
        self._postponed = 0
        return commit

    def _cancel_unsynced_timer(self) -> None:
        if self._unsynced_timer is not None:
            self._unsynced_timer.cancel()
            self._unsynced_timer = None

    def _write_out(self, txn: Any) -> Any:
        """Commit `txn` and return the next write transaction. Runs in the commit thread; a failure ends the process."""
        try:
            txn.commit()
            # A command that was killed while `reading` keeps its reader slot, which stops LMDB from reusing pages.
            self.env.reader_check()
            return self.env.begin(write=True)
        except BaseException as error:
            end_process(f"the metadata store can't be written: {error}", EXIT_STORAGE)

    def _finish(self, commit: _Commit) -> None:
        """Block until the commit has ended, then make it visible to clients and run its waiters and callbacks in one
        step.
        """
        if commit is not self._under_way:
            return
        self._write_txn()
        self._under_way = None
        self._end_committed()
        self._committed_below = commit.checked_below
        # Beginning a view writes to LMDB's mapped lock file, which stops the whole process if the file system hangs.
        # It has just completed a commit, so this is the safest moment.
        self._last_commit()
        for waiter in commit.waiters:
            if not waiter.done():
                waiter.set_result(None)
        run_callbacks(commit.writes)
        self._note_commit(time.perf_counter() - commit.began)
        run_callbacks(commit.callbacks)
        if self._dirty:
            self._schedule()

    def adjust_ballast(self) -> None:
        """Delete the ballast file if the disk is nearly full, or create it again once there is free space."""
        with suppress(OSError):  # only commits must succeed
            self._ballast.adjust()

    def _end_committed(self) -> None:
        """Close the read view of the previous commit, because an open view keeps LMDB from reusing pages."""
        if self._unsynced_view is not None:
            self._unsynced_view = None
            self._unsynced = UnsyncedRows()
        if self._committed is not None:
            self._committed.end()
            self._committed = None

    def used_bytes(self) -> int:
        """Return the size of the LMDB pages in use. The value is computed once after each commit, and never blocks."""
        if self._used is None:
            view = self._last_commit() if self._txn is None else LocalTxn(self._txn, self._shared, self.checked_below)
            self._used = self._page * view.pages()
        return self._used

    def was_copied(self, txn: Txn) -> bool:
        is_copy = not store_identity.unchanged(txn, self.directory)
        if is_copy:
            store_identity.record(txn, self.directory)
        return is_copy

    def close(self, *, commit: bool = True) -> None:
        """Commit and close the database for good. With `commit=False`, discard uncommitted writes as a crash would."""
        if commit:
            self.commit()
        while commit and self._dirty:  # callbacks wrote
            self.commit()
        self._closed = True
        self._cancel_unsynced_timer()
        txn = self._write_txn()
        self._under_way = None
        self._end_committed()
        self._in_thread(txn.abort).result()
        if self._thread is not None:
            self._thread.shutdown()
        self._close_files()

    def _close_files(self) -> None:
        self.env.close()
        os.close(self._lock)

    def abandon(self) -> None:
        """Close the database after a failed start, discarding uncommitted writes."""
        self.close(commit=False)


@contextmanager
def reading(directory: Path) -> Iterator[Txn]:
    """Open a read-only view of the latest commit in `directory`, for a process other than the gateway.

    Raises ConfigError or lmdb.Error if the database can't be opened. Reading a table that the database lacks
    raises KeyError.
    """
    refuse_empty(directory)
    with mapped_file.read_only(directory, len(TABLES)) as env, env.begin() as txn:
        dbs = {name: env.open_db(name.encode(), txn=txn, create=False) for name in local_format.stored_tables(env, txn)}
        yield Snapshot(txn, Environment(dbs), local_format.checked_below(txn, dbs[schema.META.name], directory))


def refuse_empty(directory: Path) -> None:
    """Raise ConfigError if the LMDB file exists but is empty, because LMDB would treat it as a new database."""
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
