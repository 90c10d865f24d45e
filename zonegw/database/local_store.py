"""The gateway's own LMDB environment: one process, one writer, one open write transaction.

Each use case runs in a child transaction. A group commit is one fsync at the end of an iteration of the event loop. A
failed commit stops the process at once: after a failed fsync the contents of the disk are unknown.
"""

import asyncio
import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import lmdb

from raftreg import mapped_file
from raftreg.process_end import end_process
from zonegw.config.limits import Limits
from zonegw.database import store_identity
from zonegw.database.ballast import Ballast
from zonegw.database.store import TABLES, Callbacks, DamagedRow, Store, Txn, call_back
from zonegw.errors import ConfigError, StorageFull

FORMAT = 1
EXIT_STORAGE = 74


class InUse(ConfigError):
    """Another process has the store open."""


class _LocalTxn(Txn):
    """A transaction of LMDB, in which each table is a named database."""

    __slots__ = ("_dbs", "_txn")

    def __init__(
        self, txn: Any, dbs: dict[str, Any], on_damage: Callable[[DamagedRow], None], callbacks: Callbacks | None = None
    ) -> None:
        super().__init__(on_damage, callbacks)
        self._txn = txn
        self._dbs = dbs

    def end(self) -> None:
        """End the transaction and drop the reference to it: py-lmdb frees a reader slot, of which LMDB has few, only
        then."""
        self._txn.abort()
        self._txn = None

    def get(self, table: str, key: bytes) -> bytes | None:
        value: bytes | None = self._txn.get(key, db=self._dbs[table])
        return value

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self._txn.put(key, value, db=self._dbs[table])

    def delete(self, table: str, key: bytes) -> bool:
        return bool(self._txn.delete(key, db=self._dbs[table]))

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


class LocalStore(Store):
    """The environment in `directory`. `sync=False` is for simulations: commits are not fsynced."""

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
        self._txn = self.env.begin(write=True)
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
        return _LocalTxn(self._txn, self._dbs, self._report)

    def committed(self) -> Txn:
        if self._committed is None:
            self._committed = _LocalTxn(self.env.begin(), self._dbs, self._report)
        return self._committed

    @contextmanager
    def transaction(self, *, grows: bool = False, reserved: bool = False) -> Iterator[Txn]:
        if grows or reserved:
            self.check_room(self.limits.store_reserve_bytes if reserved else 0)
        child = self.env.begin(parent=self._txn, write=True)
        callbacks: Callbacks = {}
        try:
            yield _LocalTxn(child, self._dbs, self._report, callbacks)
        except lmdb.MapFullError as error:
            child.abort()
            raise StorageFull("the metadata store is full; delete images to make room") from error
        except BaseException:
            child.abort()
            raise
        child.commit()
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
            self.commit()

    async def pause(self) -> None:
        """What was written so far is committed only if a caller waits for `durable`, since an fsync blocks the loop;
        otherwise it is committed later, together with the rest."""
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
        else:
            future.set_result(None)
        return future

    def commit(self) -> None:
        """Write and fsync what is pending. A failure ends the process."""
        if self._closed:
            return
        started = time.perf_counter()
        self.adjust_ballast()
        self._end_committed()
        try:
            self._txn.commit()
            self._txn = self.env.begin(write=True)
        except BaseException as error:
            end_process(f"the metadata store can't be written: {error}", EXIT_STORAGE)
        self._dirty = False
        self._used = None
        self._postponed = 0
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._note_commit(time.perf_counter() - started)
        callbacks, self._after_commit = self._after_commit, {}
        call_back(callbacks)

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
            stats = (self._txn.stat(db) for db in self._dbs.values())
            self._used = self._page * sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)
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
        self._end_committed()
        self._txn.abort()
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
