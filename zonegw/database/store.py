"""The interface of the gateway's database: tables of rows, which are written through transactions.

- `schema` declares the tables. A transaction takes such a declaration, and never a table's name.
- Each use case runs in a transaction, which is atomic.
- What was written during one iteration of the event loop is committed together (group commit).
- A write is acknowledged after `durable()`, and clients read `committed()`, so a crash can't undo what a client has
  seen. The exception are *refetchable* transactions, which a single gateway shows before their commit.
- Work that must wait for the commit is registered with `after_commit` of its transaction.
- Tasks and requests that use `read` or `transaction` run as a `writer`, so that a slow commit suspends only them.
- Writes that need space are refused once the quota is used up. The changefeed may use a reserve. Deletes are exempt,
  and `ballast` reserves disk space for them.

A single gateway commits to its own disk (`local_store`), a group of gateways to its log (`zonegw.group.store`).
"""

import asyncio
import logging
import shutil
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter
from pathlib import Path
from typing import Any, TypeVar, TypeVarTuple, overload

import msgpack
import msgspec

from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.ballast import free_bytes as free_bytes
from zonegw.database.checksums import DECODED_TABLES, UNDECODABLE
from zonegw.database.table import AnyStoredTable, AnyTable, Empty, Key, MetaRow, NumberKey, Row, StoredTable, Table
from zonegw.errors import StorageFull, Unavailable

logger = logging.getLogger(__name__)

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")

TABLES = tuple(table.name for table in schema.STORED)
"""The names of the stored tables, for the implementations of `Store`. A group's log identifies each by its index."""


# The codec of msgspec is at least twice as fast as that of msgpack, and produces the same bytes.
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


def pack(row: Any) -> bytes:
    """Encode a row as MessagePack for storage."""
    try:
        return _encode(row)
    except TypeError:  # msgspec rejects subclasses of str, for example
        return bytes(msgpack.packb(row))


def unpack(data: bytes) -> Any:
    """Decode a stored MessagePack row. Raises ValueError or TypeError if it is corrupt."""
    try:
        return _decode(data)
    except (msgspec.DecodeError, RecursionError, OverflowError) as error:
        raise ValueError(str(error)) from None


def uuid_text(key: bytes) -> str:
    """Format 16 bytes as a UUID string, four times as fast as `uuid.UUID`."""
    if len(key) != 16:
        raise ValueError(f"a UUID must have 16 bytes, not {len(key)}")
    digits = key.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def u64(number: int) -> NumberKey:
    """Encode a number as an 8-byte big-endian key, so that keys sort in numeric order."""
    return NumberKey(number.to_bytes(8, "big"))


class DamagedRow(Unavailable):
    """A row of a table that many tasks share (`Table.shared_as`) is corrupt, and can't be corrected or decoded.

    The record being processed is not at fault, and can be retried once `zonegw.sync.damaged_rows` has handled the row.
    Clients see the message, so it names no image.
    """

    definite = False  # the row may be read for the response to a write

    def __init__(self, table: AnyTable, key: bytes, data: bytes) -> None:
        which = (
            f"the row {(table.prefix + key).decode(errors='replace')}" if table.name == schema.META.name else "a row"
        )
        super().__init__(f"{which} of the table {table.name} in this gateway's store is damaged", retry_after_s=1)
        self.table = table
        self.key = key
        self.data = data


class DamagedTable(Unavailable):
    """A key or a page of a table is corrupt on this machine's disk, so that a read may miss rows."""

    definite = False  # the table may be read for the response to a write

    def __init__(self, table: str, reason: str) -> None:
        super().__init__(f"the table {table} in this gateway's store is damaged: {reason}", retry_after_s=1)
        self.reason = reason


Callbacks = dict[Callable[[], None], None]
"""The functions to call after a commit, as a set in the order of registration."""
Tables = dict[str, dict[bytes, bytes | None]]
"""Uncommitted changes: the new values by stored table and stored key, with None for a deleted row."""


def merge_rows(
    newer: Iterable[tuple[bytes, bytes | None]], older: Iterable[tuple[bytes, bytes]], *, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Lay changed rows over those of a scan, and leave out the deleted ones. Both are in the order of the scan."""
    for _, versions in groupby(merge(newer, older, key=itemgetter(0), reverse=reverse), itemgetter(0)):
        key, value = next(versions)
        if value is not None:
            yield key, value


class Txn(ABC):
    """A transaction or read view on the database's tables. Valid until its `with` ends, and never across an await."""

    __slots__ = ("_callbacks", "_on_damage")

    def __init__(self, on_damage: Callable[[DamagedRow], None], callbacks: Callbacks | None) -> None:
        self._on_damage = on_damage
        self._callbacks = callbacks

    @overload
    def get(self, table: MetaRow[Any]) -> bytes | None: ...

    @overload
    def get(self, table: Table[Key, Any], key: Key) -> bytes | None: ...

    @abstractmethod
    def get(self, table: AnyTable, key: bytes = b"") -> bytes | None:
        """Return a row's stored bytes, or None if it doesn't exist."""

    @abstractmethod
    def put(self, table: Table[Key, Any], key: Key, value: bytes) -> None:
        """Store `value` as the row's bytes. `put_row` takes a row that is not encoded yet."""

    @overload
    def delete(self, table: MetaRow[Any]) -> bool: ...

    @overload
    def delete(self, table: Table[Key, Any], key: Key) -> bool: ...

    @abstractmethod
    def delete(self, table: AnyTable, key: bytes = b"") -> bool:
        """Delete a row, and return whether it existed."""

    @abstractmethod
    def scan(
        self, table: Table[Key, Any], start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[Key, bytes]]:
        """Yield (key, value) for start <= key < end, in key order or reversed. Don't write to the table while
        iterating.
        """

    def scan_after(self, table: Table[Key, Any], after: bytes, end: bytes | None = None) -> Iterator[tuple[Key, bytes]]:
        """Yield (key, value) for after < key < end, in key order. With `after=b""`, start at the table's beginning."""
        return self.scan(table, after + b"\x00", end)

    def page(
        self, table: Table[Key, Any], after: bytes, rows_max: int, end: bytes | None = None
    ) -> tuple[list[tuple[Key, bytes]], Key | None]:
        """Return up to `rows_max` rows of `scan_after`, and the `after` of the next page or None at the end.

        The caller may write to the table or await between two pages. The last page may be empty.
        """
        rows = list(islice(self.scan_after(table, after, end), rows_max))
        return rows, rows[-1][0] if len(rows) == rows_max else None

    @abstractmethod
    def count(self, table: AnyStoredTable) -> int: ...

    def put_keys(self, table: StoredTable[Key, Empty], keys: Iterable[Key]) -> None:
        """Store each key with an empty value, as for an index."""
        for key in keys:
            self.put(table, key, b"")

    def append(self, table: AnyStoredTable, rows: list[tuple[bytes, bytes]]) -> None:
        """Bulk-insert rows that are sorted by key and belong at or near the end of the table.

        If a key occurs twice, or exists already, its values must be equal.
        """
        for key, value in rows:
            self.put(table, key, value)

    def after_commit(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the rows of this transaction are on the disk.

        It is called once per commit, however often it was registered, and may write to the database. It is not called
        if the transaction fails, or if this gateway loses leadership first, even if the next leader commits the rows.
        """
        if self._callbacks is None:
            raise AssertionError("after_commit needs a write transaction, but this is a read view")
        self._callbacks[callback] = None

    @overload
    def row(self, table: MetaRow[Row]) -> Row | None: ...

    @overload
    def row(self, table: Table[Key, Row], key: Key) -> Row | None: ...

    def row(self, table: AnyTable, key: bytes = b"") -> Any:
        """Read and decode a row; return None if it doesn't exist. A corrupt row raises the errors of `decode`."""
        data = self.get(table, key)
        return None if data is None else self.decode(table, key, data)

    def required_row(self, table: Table[Key, Row], key: Key) -> Row:
        """Read and decode a row that must exist. Raises LookupError if it doesn't, and the errors of `decode`."""
        data = self.get(table, key)
        if data is None:
            raise LookupError(f"the table {table} has no row {key.hex()}")
        return self.decode(table, key, data)

    def decode(self, table: Table[Key, Row], key: Key, data: bytes) -> Row:
        """Decode a row's bytes. A corrupt row raises DamagedRow in a table with `shared_as`, and ValueError elsewhere.

        A row that doesn't match its table's `convert_to` raises msgspec.ValidationError.
        """
        try:
            row: Row = unpack(data)
        except (ValueError, TypeError):
            if table.shared_as is None:
                raise
            raise self.report_corrupt(table, key, data) from None
        if table.shared_as is not None and not isinstance(row, table.shared_as):
            raise self.report_corrupt(table, key, data)
        if table.convert_to is not None and row is not None:
            row = msgspec.convert(row, table.convert_to)
        return row

    def report_corrupt(self, table: Table[Key, Any], key: Key, data: bytes) -> DamagedRow:
        """Report a corrupt row to the `Store.on_corruption` listeners, and return the error for the caller to raise."""
        error = DamagedRow(table, key, data)
        self._on_damage(error)
        return error

    def _corrupt_value(self, name: str, key: bytes, row: bytes, original: tuple[bytes, bytes] | None) -> bytes:
        """Return what a reader gets of a stored row that fails its checksum, and of which no other peer has a copy.

        That is its value according to `checksums.corrected`, or else a value that can't be decoded. Raises if readers
        would use the row without decoding it.
        """
        if original is not None:
            if original[0][1:] != key:
                raise DamagedTable(name, "a key is corrupt")
            return original[1]
        if name in DECODED_TABLES:
            return UNDECODABLE + row
        if name == schema.META.name:
            raise self.report_corrupt(schema.META, key, row)
        raise DamagedTable(name, "a row fails its checksum")

    def put_row(self, table: Table[Key, Row], key: Key, row: Row) -> None:
        self.put(table, key, pack(row))

    def set_row(self, table: MetaRow[Row], row: Row) -> None:
        """Encode and store a single row of `meta`."""
        self.put(table, b"", pack(row))


def pages(
    view: Callable[[], Txn], table: Table[Key, Any], rows_max: int, after: bytes = b"", end: bytes | None = None
) -> Iterator[list[tuple[Key, bytes]]]:
    """Yield a table's pages (`Txn.page`) until one is empty, each from a new `view`, such as `Store.read`.

    It never waits. The caller may write or await between two pages, and decides on pauses.
    """
    while rows := view().page(table, after, rows_max, end)[0]:
        yield rows
        after = rows[-1][0]


Wait = Callable[[], Awaitable[None]]


async def next_iteration() -> None:
    await asyncio.sleep(0)


class Store(ABC):
    """The gateway's database in `directory`, local or replicated. Use it only from the thread of the event loop."""

    def __init__(self, directory: Path, limits: Limits) -> None:
        self.directory = directory
        self.limits = limits
        self._damage_listeners: list[Callable[[DamagedRow], None]] = []
        # Whether so little space is free that projects with many images must leave it to others.
        self.is_scarce = False
        # The free space within both the quota and the disk, at the last check.
        self.room_bytes = limits.store_soft_limit_bytes
        part_bytes = min(limits.scarce_part * shutil.disk_usage(directory).total, limits.scarce_disk_max_bytes)
        self._scarce_below_bytes = limits.disk_reserve_bytes + part_bytes
        self._make_room: Callable[[Path, int], None] = lambda _directory, _size: None
        self._commit_listeners: list[Callable[[float], None]] = []
        self._is_full = False
        self._spare_bytes = 0

    @property
    def is_writable(self) -> bool:
        """Whether this gateway may write. False if it doesn't lead its group: `transaction` then raises NotLeader."""
        return True

    @abstractmethod
    def read(self) -> Txn:
        """Return a view of everything written so far, committed or not, for code that goes on to write.

        The view is valid until the next await. Outside a `writer`, this may block the event loop until a commit has
        ended, as `transaction` does.
        """

    @abstractmethod
    def committed(self) -> Txn:
        """Return a view of the committed rows, for serving clients. It never waits, and is valid until the next
        await.
        """

    @abstractmethod
    def version(self) -> object:
        """Return a token for validating caches, which changes whenever `committed` shows other rows. It is never
        None.
        """

    @abstractmethod
    def transaction(
        self, *, grows: bool = False, reserved: bool = False, refetchable: bool = False
    ) -> AbstractContextManager[Txn]:
        """Open an atomic write transaction, which is rolled back if the block raises.

        `grows` first checks the metadata quota and the free disk space. `reserved` does too but may use the reserve
        above the quota; it is for essential writes, such as the changefeed's. Neither is needed for writes that free
        space: deletes, acks, and the removal of data. Raises StorageFull.

        A `refetchable` transaction holds only what the changefeed would deliver again. It may count as committed, for
        `committed` and `after_commit`, some seconds before it is on the disk. `durable` waits for the disk. It needs a
        running event loop.
        """

    async def writer(self, run: Callable[[*Arguments], Coroutine[Any, Any, Result]], *arguments: *Arguments) -> Result:
        """Await `run(*arguments)`, and suspend it whenever `read` or `transaction` would block the event loop.

        Tasks that `run` creates are not covered.
        """
        return await run(*arguments)

    async def ready(self) -> None:  # noqa: B027 - a group's store is always ready
        """Wait until `read` and `transaction` don't block. That holds until the next await."""

    def when_ready(self, write: Callable[[], object]) -> None:
        """Call `write` as soon as `transaction` doesn't block, usually at once; for callers that must not wait. Calls
        keep their order, and `durable` covers them. An error of a call that had to wait is only logged."""
        write()

    def commit_age_s(self) -> float:
        """Return for how many seconds a slow commit has been suspending writers; 0 without such a commit."""
        return 0.0

    def hanging_problem(self) -> str | None:
        """Return a status message if the current commit has taken so long that the disk counts as hanging, else
        None.
        """
        return None

    async def check_commits(self) -> None:
        """Check that the database can commit, and raise a GatewayError if it can't."""
        await self.durable()

    @abstractmethod
    async def pause(self, wait: Wait = next_iteration) -> None:
        """Yield to the event loop in the middle of long work. A request passes the `wait` for its next time slice."""

    @abstractmethod
    def durable(self) -> asyncio.Future[None]:
        """Return a future that resolves once everything written so far is on the disk."""

    @abstractmethod
    def used_bytes(self) -> int:
        """Return the size of the pages that hold rows, excluding the free pages of the file."""

    @abstractmethod
    def was_copied(self, txn: Txn) -> bool:
        """Return whether the database is detected to be a copy or a restored backup, whose original may still issue
        image numbers. A restored snapshot of the whole disk is not detected (`store_identity`).

        Call this at start. The next start won't report the copy again, so act on the result in `txn`.
        """

    def on_commit(self, listener: Callable[[float], None]) -> None:
        """Call `listener(seconds)` after each commit, with the time that it took."""
        self._commit_listeners.append(listener)

    def _note_commit(self, seconds: float) -> None:
        for listener in self._commit_listeners:
            listener(seconds)

    def on_corruption(self, listener: Callable[[DamagedRow], None]) -> None:
        """Call `listener` with each corrupt row that a reader finds. The reader may be in a transaction."""
        self._damage_listeners.append(listener)

    def _report(self, row: DamagedRow) -> None:
        for listener in self._damage_listeners:
            listener(row)

    def set_evictable_bytes(self, size: int) -> None:
        """Record how many bytes on this disk hold prefetched copies. They can be evicted, so `is_scarce` counts them as
        free.
        """
        self._spare_bytes = size

    @property
    def scarce_below_bytes(self) -> float:
        """The free bytes of the disk below which the largest project's writes are refused, to leave room for others.

        Prefetched copies lower it, since they can be evicted.
        """
        return max(0, self._scarce_below_bytes - self._spare_bytes)

    def on_low_space(self, make_room: Callable[[Path, int], None]) -> None:
        """Set the callback that frees disk space when little is left. It receives the directory and the bytes
        wanted.
        """
        self._make_room = make_room

    def check_free_space(self, reserve_bytes: int = 0) -> None:
        """Raise StorageFull if the database exceeds its size quota plus `reserve_bytes`, or the disk is nearly full."""
        problem = self._space_problem(reserve_bytes)
        if not reserve_bytes and (problem is not None) != self._is_full:
            self._is_full = problem is not None
            logger.warning("%s", problem or "there is free space for new metadata again")
        if problem is not None:
            raise StorageFull(problem)

    def _free_bytes(self) -> int:
        """Return the free disk space that the database can grow into. If little is left, have the data cache free
        some.
        """
        free = free_bytes(self.directory)
        wanted = 2 * self.limits.disk_reserve_bytes
        if free < wanted:
            with suppress(RuntimeError):  # no event loop: a command
                asyncio.get_running_loop().call_soon(self._make_room, self.directory, wanted)
        return free

    def _space_problem(self, reserve_bytes: int) -> str | None:
        """Return why there is no space for new metadata, or None. Also update `is_scarce` and `room_bytes`."""
        limits = self.limits
        used = self.used_bytes()
        free = self._free_bytes()
        scarce_above_bytes = (1 - limits.scarce_part) * limits.store_soft_limit_bytes
        self.is_scarce = used > scarce_above_bytes or free < self.scarce_below_bytes
        self.room_bytes = max(0, min(limits.store_soft_limit_bytes - used, free - limits.disk_reserve_bytes))
        if used > limits.store_soft_limit_bytes + reserve_bytes:
            return "the gateway's metadata quota is used up (limits.store_soft_limit_bytes); delete images"
        if free < limits.disk_reserve_bytes // (4 if reserve_bytes else 1):
            return "the gateway's disk is nearly full; delete images, or free space"
        return None

    def describe_problem(self) -> str | None:
        """Return why writes that add metadata are currently refused (quota or disk full), or None if they are
        accepted.
        """
        return self._space_problem(0)


def run_callbacks(callbacks: Iterable[Callable[[], object]]) -> None:
    """Run the callbacks that waited for a commit. An exception in one is logged, and the others still run."""
    for callback in callbacks:
        try:
            callback()
        except Exception:  # the others wait for this commit too
            logger.exception("callback %r failed after a commit", callback)
