"""The gateway's LMDB environment: one process, one writer, one open write transaction.

- Each use case runs in a child transaction, which is atomic.
- What was written during one iteration of the event loop is committed with one fsync at its end (group commit).
- A write is acknowledged after `durable()`, and clients read `committed()`, so a crash can't undo what a client has
  seen.
- Work that must wait for the commit is registered with `after_commit` of its transaction.
- A failed commit stops the process at once: after a failed fsync the contents of the disk are unknown.
- Writes that need room are refused before the quota is reached. The changefeed may use a reserve, and deletes always
  work, also on a full disk (`ballast`).
"""

import asyncio
import fcntl
import logging
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import lmdb
import msgpack

from raftreg import mapped_file
from raftreg.process_end import end_process
from zonegw.config.limits import Limits
from zonegw.database.ballast import Ballast
from zonegw.database.ballast import free_bytes as free_bytes
from zonegw.errors import ConfigError, StorageFull, Unavailable

logger = logging.getLogger(__name__)

FORMAT = 1
EXIT_STORAGE = 74
TABLES = (
    "meta", "catalogue", "numbers", "overlay", "listing", "queue", "retained", "parked", "uploads", "garbage", "cache",
    "far_garbage", "deposits", "staged", "imports", "deleted", "outside", "folded", "parked_images", "renumbered",
    "usage", "unseen", "confirmations", "graves", "graves_due", "owners",
    "tokens", "tokens_due", "quarantine", "metadefs",
)  # fmt: skip


def pack(value: Any) -> bytes:
    """The stored form of a row."""
    data: bytes = msgpack.packb(value, use_bin_type=True)
    return data


def unpack(data: bytes) -> Any:
    return msgpack.unpackb(data, raw=False, strict_map_key=False)


def u64(number: int) -> bytes:
    """A key that sorts as the number does."""
    return number.to_bytes(8, "big")


# Tables whose rows many use cases and tasks read, with the type of a row. See `DamagedRow`.
SHARED_TABLES = {"meta": object, "catalogue": list, "overlay": dict, "usage": list, "retained": dict}


class DamagedRow(Unavailable):
    """A row of a shared table can't be decoded. The record that was being processed is not at fault, and can be tried
    again when `zonegw.sync.damaged_rows` has dealt with the row. Clients see the text, so it names no image."""

    definite = False  # the row may be read for the answer to a write

    def __init__(self, table: str, key: bytes, data: bytes) -> None:
        which = f"the row {key.decode(errors='replace')}" if table == "meta" else "a row"
        super().__init__(f"{which} of the table {table} in this gateway's store is damaged", retry_after_s=1)
        self.table, self.key, self.data = table, key, data


class Txn:
    """Reads and writes of one use case on named tables. Valid until its `with` ends, and never across an await."""

    __slots__ = ("_callbacks", "_dbs", "_on_damage", "_txn")

    def __init__(
        self, txn: Any, dbs: dict[str, Any], on_damage: Callable[[DamagedRow], None],
        callbacks: dict[Callable[[], None], None] | None = None,
    ) -> None:  # fmt: skip
        self._on_damage = on_damage
        self._txn = txn
        self._dbs = dbs
        self._callbacks = callbacks

    def after_commit(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the rows of this transaction are on the disk; never if the transaction fails. It is
        called once per commit, however often it was registered, and may write to the store."""
        if self._callbacks is None:
            raise AssertionError("a view has no commit of its own")
        self._callbacks[callback] = None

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

    def row(self, table: str, key: bytes) -> Any:
        """The decoded row, or None. Raises as `decode` does."""
        data = self.get(table, key)
        return None if data is None else self.decode(table, key, data)

    def decode(self, table: str, key: bytes, data: bytes) -> Any:
        """A row that `scan` has found. Raises DamagedRow for a shared table, ValueError for another."""
        try:
            row = unpack(data)
        except (ValueError, TypeError):
            if table not in SHARED_TABLES:
                raise
            raise self.damaged(table, key, data) from None
        if not isinstance(row, SHARED_TABLES.get(table, object)):
            raise self.damaged(table, key, data)
        return row

    def damaged(self, table: str, key: bytes, data: bytes) -> DamagedRow:
        """Report a row of a shared table to `Store.on_damage`; returns the error to raise."""
        error = DamagedRow(table, key, data)
        self._on_damage(error)
        return error

    def put_row(self, table: str, key: bytes, row: Any) -> None:
        self.put(table, key, pack(row))

    def scan(
        self, table: str, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Rows with start <= key < end, in the order of keys or in reverse. Don't write to the table meanwhile."""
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


class Store:
    """The environment in `directory`. Use it only from the thread of the event loop.

    `sync=False` is for simulations: commits are not fsynced.
    """

    def __init__(
        self, directory: Path, limits: Limits, *, on_commit: Callable[[float], None] | None = None, sync: bool = True
    ) -> None:
        self.directory = directory
        self.limits = limits
        self.on_commit = on_commit
        self._damage_listeners: list[Callable[[DamagedRow], None]] = []
        directory.mkdir(parents=True, exist_ok=True)
        # Whether so little room is left that projects with many images must leave it to others.
        self.is_scarce = False
        # What was left of the quota and the disk when a transaction that grows last began.
        self.room_bytes = limits.store_soft_limit_bytes
        part_bytes = min(limits.scarce_part * shutil.disk_usage(directory).total, limits.scarce_disk_max_bytes)
        self._scarce_below_bytes = limits.disk_reserve_bytes + part_bytes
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
        self._committed: Txn | None = None
        self._used: int | None = None
        self._make_room: Callable[[Path, int], None] = lambda _directory, _size: None
        # In the order of registration.
        self._after_commit: dict[Callable[[], None], None] = {}
        self._waiters: list[asyncio.Future[None]] = []
        self._dirty = False
        self._commit_due = False
        self._pauses = self._postponed = 0
        self._closed = self._is_full = False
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

    def on_damage(self, listener: Callable[[DamagedRow], None]) -> None:
        """Call `listener` with each damaged row that a reader finds. The reader may be in a transaction."""
        self._damage_listeners.append(listener)

    def _report(self, row: DamagedRow) -> None:
        for listener in self._damage_listeners:
            listener(row)

    def read(self) -> Txn:
        """A view of everything written so far, committed or not, for use cases that write. Valid until the next
        await."""
        return Txn(self._txn, self._dbs, self._report)

    def committed(self) -> Txn:
        """A view of what is on the disk, for clients. Valid until the next await; it never waits for a commit."""
        if self._committed is None:
            self._committed = Txn(self.env.begin(), self._dbs, self._report)
        return self._committed

    @contextmanager
    def transaction(self, *, grows: bool = False, reserved: bool = False) -> Iterator[Txn]:
        """The atomic transaction of one use case; nothing of it is kept if the body raises.

        `grows` checks the quota first. `reserved` does too but may use the reserve; it is for the changefeed. Neither
        is needed for what makes room: deletes, acks, and the removal of data. Raises StorageFull.
        """
        if grows or reserved:
            self.check_room(self.limits.store_reserve_bytes if reserved else 0)
        child = self.env.begin(parent=self._txn, write=True)
        callbacks: dict[Callable[[], None], None] = {}
        try:
            yield Txn(child, self._dbs, self._report, callbacks)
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
        """Yield to the event loop in the middle of long work. What was written so far is committed only if a caller
        waits for `durable`, since an fsync blocks the loop; otherwise it is committed later, together with the rest."""
        self._pauses += 1
        try:
            await asyncio.sleep(0)
        finally:
            self._pauses -= 1
            if self._dirty:
                self._schedule()

    def durable(self) -> asyncio.Future[None]:
        """A future that is done once everything written so far is on the disk."""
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
        with suppress(OSError):  # only the commit itself must succeed
            self._ballast.adjust()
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
        if self.on_commit is not None:
            self.on_commit(time.perf_counter() - started)
        self._call_back()

    def _call_back(self) -> None:
        callbacks, self._after_commit = self._after_commit, {}
        for callback in callbacks:
            try:
                callback()
            except Exception:  # the others wait for this commit too
                logger.exception("%r failed after a commit", callback)

    def _end_committed(self) -> None:
        """End the view of the previous commit, which keeps LMDB from reusing pages."""
        if self._committed is not None:
            self._committed.end()
            self._committed = None

    def on_lack(self, make_room: Callable[[Path, int], None]) -> None:
        """`make_room(directory, size)` frees so many bytes on the file system of this store, if it can."""
        self._make_room = make_room

    def used_bytes(self) -> int:
        """Size of the pages that hold rows, without free pages of the file. It is counted once after each commit."""
        if self._used is None:
            stats = (self._txn.stat(db) for db in self._dbs.values())
            self._used = self._page * sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)
        return self._used

    def check_room(self, reserve_bytes: int = 0) -> None:
        """Raise StorageFull if the quota plus `reserve_bytes` is used up, or the disk nearly full."""
        problem = self._lack(reserve_bytes)
        if not reserve_bytes and (problem is not None) != self._is_full:
            self._is_full = problem is not None
            logger.warning("%s", problem or "there is room for new metadata again")
        if problem is not None:
            raise StorageFull(problem)

    def _lack(self, reserve_bytes: int) -> str | None:
        limits, used, free = self.limits, self.used_bytes(), free_bytes(self.directory)
        scarce_above_bytes = (1 - limits.scarce_part) * limits.store_soft_limit_bytes
        self.is_scarce = used > scarce_above_bytes or free < self._scarce_below_bytes
        self.room_bytes = max(0, min(limits.store_soft_limit_bytes - used, free - limits.disk_reserve_bytes))
        if used > limits.store_soft_limit_bytes + reserve_bytes:
            return "the gateway's metadata quota is used up (limits.store_soft_limit_bytes); delete images"
        if free < 2 * limits.disk_reserve_bytes:
            with suppress(RuntimeError):  # no event loop: a command
                asyncio.get_running_loop().call_soon(self._make_room, self.directory, 2 * limits.disk_reserve_bytes)
        if free < limits.disk_reserve_bytes // (4 if reserve_bytes else 1):
            return "the gateway's disk is nearly full; delete images, or free space"
        return None

    def problem(self) -> str | None:
        """Why writes that add metadata are refused now."""
        return self._lack(0)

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
        raise ConfigError(f"another gateway uses {directory}: stop it, or configure another data_dir") from error
    return handle
