"""Key-value access to the replicated state in an LMDB database. This module does not interpret the rows."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import repeat, takewhile
from typing import Any

import lmdb


class DamagedRecord(Exception):
    """A stored record is corrupt; the message names it."""


class UnknownLevel(Exception):
    """A state or a committed entry has a feature level that this release can't read. The peer stops."""


class RowWatch:
    """The partial digest of a running scrub: the sum of the hashes of the rows before the key `position`. Derived rows,
    such as indexes, don't count.

    Apply updates it when those rows change, so a scrub in many small steps needs no read transaction across them.
    """

    __slots__ = ("position", "total")

    def __init__(self) -> None:
        self.position = b""
        self.total = 0


class View:
    """Key-value access to the state within one LMDB transaction. It is cheap to create; never keep it across an await.

    Apply keeps `watch` up to date, if there is one. `env` is needed only for `nested`.
    """

    __slots__ = ("db", "env", "txn", "watch")

    def __init__(
        self,
        txn: lmdb.Transaction,
        db: lmdb._Database,
        watch: RowWatch | None = None,
        env: lmdb.Environment | None = None,
    ) -> None:
        self.txn = txn
        self.db = db
        self.watch = watch
        self.env = env

    @contextmanager
    def nested(self) -> Iterator[View]:
        """Yield a view in a nested transaction. Its writes join this view when the block ends; an exception undoes
        them.

        It takes about 10 µs. Don't use this view within the block. Needs a write transaction.
        """
        assert self.env is not None, "this view is for reading"
        total = 0 if self.watch is None else self.watch.total
        try:
            with self.env.begin(parent=self.txn, write=True) as txn:
                yield View(txn, self.db, self.watch, self.env)
        except BaseException:
            if self.watch is not None:
                self.watch.total = total
            raise

    def get(self, key: bytes) -> bytes | None:
        value: Any = self.txn.get(key, None, self.db)
        return value  # type: ignore[no-any-return]

    def put(self, key: bytes, value: bytes) -> None:
        """Insert or overwrite a row. Needs a write transaction."""
        self.txn.put(key, value, True, True, False, self.db)

    def put_keys(self, keys: Iterable[bytes]) -> None:
        """Write rows without a value, in one call of LMDB. Needs a write transaction."""
        with self.txn.cursor(self.db) as cursor:
            cursor.putmulti(zip(keys, repeat(b"")))

    def delete(self, key: bytes) -> bool:
        """Delete a row, and return whether it existed. Needs a write transaction."""
        deleted: bool = self.txn.delete(key, b"", self.db)
        return deleted

    def delete_range(self, start: bytes, end: bytes, rows_max: float = math.inf) -> None:
        """Delete the first `rows_max` rows with start <= key < end. Needs a write transaction."""
        cursor: Any
        with self.txn.cursor(self.db) as cursor:
            while rows_max > 0 and cursor.set_range(start) and cursor.key() < end:
                cursor.delete()
                rows_max -= 1

    def first_key(self, start: bytes) -> bytes:
        """Return the lowest key that is at least `start`, or empty bytes if there is none."""
        with self.txn.cursor(self.db) as cursor:
            return bytes(cursor.key()) if cursor.set_range(start) else b""

    def count(self, start: bytes, end: bytes) -> int:
        """Return the number of rows with start <= key < end, without reading their values."""
        cursor: Any
        with self.txn.cursor(self.db) as cursor:
            keys = cursor.iternext(values=False) if cursor.set_range(start) else ()
            return sum(1 for _ in takewhile(lambda key: key < end, keys))

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with start <= key < end, in key order or backwards. Don't write while a scan is open."""
        cursor: Any
        with self.txn.cursor(self.db) as cursor:
            found = cursor.set_range(end if reverse else start)
            if reverse:
                found = cursor.prev() if found else cursor.last()
            step = cursor.prev if reverse else cursor.next
            while found:
                row: tuple[bytes, bytes] = cursor.item()
                if not start <= row[0] < end:
                    return
                yield row
                found = step()

    def rows_from(self, bound: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield rows for a reader that checks their keys itself. Unlike `scan`, this doesn't stop at a corrupt key.

        The rows begin at the key `bound`, or with `reverse` just before it.
        """
        cursor: Any
        with self.txn.cursor(self.db) as cursor:
            found = cursor.set_range(bound)
            if reverse:
                found = cursor.prev() if found else cursor.last()
            if found:
                yield from cursor.iterprev() if reverse else cursor.iternext()
