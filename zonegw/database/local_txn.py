"""The transactions of the gateway's own LMDB environment."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice, repeat
from typing import Any

from zonegw.database.store import Callbacks, DamagedRow, Tables, Txn


class LocalTxn(Txn):
    """A transaction of LMDB, in which each table is a named database."""

    __slots__ = ("_dbs", "_txn")

    def __init__(
        self, txn: Any, dbs: dict[str, Any], on_damage: Callable[[DamagedRow], None], callbacks: Callbacks | None = None
    ) -> None:
        super().__init__(on_damage, callbacks)
        self._txn = txn
        self._dbs = dbs

    def end(self) -> None:
        """Abort the LMDB transaction and drop the reference to it. Only then does py-lmdb free its scarce reader
        slot.
        """
        self._txn.abort()
        self._txn = None

    def get(self, table: str, key: bytes) -> bytes | None:
        value: bytes | None = self._txn.get(key, None, self._dbs[table])
        return value

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self._txn.put(key, value, db=self._dbs[table])

    def put_keys(self, table: str, keys: Iterable[bytes]) -> None:
        with self._txn.cursor(self._dbs[table]) as cursor:
            cursor.putmulti(zip(keys, repeat(b"")))

    def delete(self, table: str, key: bytes) -> bool:
        return bool(self._txn.delete(key, db=self._dbs[table]))

    def scan(
        self, table: str, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        with self._txn.cursor(db=self._dbs[table]) as cursor:
            if reverse:
                found = cursor.last() if end is None or not cursor.set_range(end) else cursor.prev()
                for key, value in cursor.iterprev() if found else ():
                    if key < start:
                        return
                    yield key, value
            elif cursor.set_range(start):
                for key, value in cursor.iternext():
                    if end is not None and key >= end:
                        return
                    yield key, value

    def count(self, table: str) -> int:
        return int(self._txn.stat(self._dbs[table])["entries"])

    def append(self, table: str, rows: list[tuple[bytes, bytes]]) -> None:
        """Insert rows that are sorted by key, packing them into full pages if few existing rows follow them.

        LMDB fills pages only at the end of a table, so the following rows are removed and appended again.
        """
        following = list(islice(self.scan(table, rows[0][0]), len(rows))) if rows else []
        are_few = len(following) < len(rows)
        if following and are_few:
            for key, _ in following:
                self.delete(table, key)
            rows = sorted(dict(following + rows).items())
        with self._txn.cursor(db=self._dbs[table]) as cursor:
            cursor.putmulti(rows, append=are_few)

    def pages(self) -> int:
        """Return how many LMDB pages all tables occupy."""
        stats = (self._txn.stat(db) for db in self._dbs.values())
        return sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)


class RecordingTxn(LocalTxn):
    """A write transaction that also collects its changed rows in `written`."""

    __slots__ = ("written",)

    def __init__(
        self, txn: Any, dbs: dict[str, Any], on_damage: Callable[[DamagedRow], None], callbacks: Callbacks
    ) -> None:
        super().__init__(txn, dbs, on_damage, callbacks)
        self.written: Tables = {}

    def put(self, table: str, key: bytes, value: bytes) -> None:
        super().put(table, key, value)
        self.written.setdefault(table, {})[key] = value

    def put_keys(self, table: str, keys: Iterable[bytes]) -> None:
        rows = dict.fromkeys(keys, b"")
        super().put_keys(table, rows)
        self.written.setdefault(table, {}).update(rows)

    def delete(self, table: str, key: bytes) -> bool:
        existed = super().delete(table, key)
        if existed:
            self.written.setdefault(table, {})[key] = None
        return existed

    def append(self, table: str, rows: list[tuple[bytes, bytes]]) -> None:
        for key, value in rows:
            self.put(table, key, value)
