"""The transactions of the gateway's own LMDB environment."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice, repeat
from typing import Any

from zonegw.database.schema import LOCATIONS
from zonegw.database.store import Callbacks, DamagedRow, Tables, Txn
from zonegw.database.table import AnyStoredTable, AnyTable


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

    def get(self, table: AnyTable, key: bytes = b"") -> bytes | None:
        name, prefix, _ = LOCATIONS[table]
        value: bytes | None = self._txn.get(prefix + key, None, self._dbs[name])
        return value

    def put(self, table: AnyTable, key: bytes, value: bytes) -> None:
        name, prefix, _ = LOCATIONS[table]
        self._txn.put(prefix + key, value, db=self._dbs[name])

    def put_keys(self, table: AnyStoredTable, keys: Iterable[bytes]) -> None:
        with self._txn.cursor(self._dbs[LOCATIONS[table][0]]) as cursor:
            cursor.putmulti(zip(keys, repeat(b"")))

    def delete(self, table: AnyTable, key: bytes = b"") -> bool:
        name, prefix, _ = LOCATIONS[table]
        return bool(self._txn.delete(prefix + key, db=self._dbs[name]))

    def scan(
        self, table: AnyTable, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[Any, bytes]]:
        name, prefix, table_end = LOCATIONS[table]
        first = prefix + start
        last = table_end if end is None else prefix + end
        skipped = len(prefix)
        with self._txn.cursor(db=self._dbs[name]) as cursor:
            if reverse:
                found = cursor.last() if last is None or not cursor.set_range(last) else cursor.prev()
                for key, value in cursor.iterprev() if found else ():
                    if key < first:
                        return
                    yield key[skipped:], value
            elif cursor.set_range(first):
                for key, value in cursor.iternext():
                    if last is not None and key >= last:
                        return
                    yield key[skipped:], value

    def count(self, table: AnyStoredTable) -> int:
        return int(self._txn.stat(self._dbs[LOCATIONS[table][0]])["entries"])

    def append(self, table: AnyStoredTable, rows: list[tuple[bytes, bytes]]) -> None:
        """Insert rows that are sorted by key, packing them into full pages if few existing rows follow them.

        LMDB fills pages only at the end of a table, so the following rows are removed and appended again.
        """
        following = list(islice(self.scan(table, rows[0][0]), len(rows))) if rows else []
        are_few = len(following) < len(rows)
        if following and are_few:
            for key, _ in following:
                self.delete(table, key)
            rows = sorted(dict(following + rows).items())
        with self._txn.cursor(db=self._dbs[LOCATIONS[table][0]]) as cursor:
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

    def put(self, table: AnyTable, key: bytes, value: bytes) -> None:
        super().put(table, key, value)
        name, prefix, _ = LOCATIONS[table]
        self.written.setdefault(name, {})[prefix + key] = value

    def put_keys(self, table: AnyStoredTable, keys: Iterable[bytes]) -> None:
        rows = dict.fromkeys(keys, b"")
        super().put_keys(table, rows)
        self.written.setdefault(LOCATIONS[table][0], {}).update(rows)

    def delete(self, table: AnyTable, key: bytes = b"") -> bool:
        existed = super().delete(table, key)
        if existed:
            name, prefix, _ = LOCATIONS[table]
            self.written.setdefault(name, {})[prefix + key] = None
        return existed

    def append(self, table: AnyStoredTable, rows: list[tuple[bytes, bytes]]) -> None:
        for key, value in rows:
            self.put(table, key, value)
