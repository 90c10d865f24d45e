"""The changefeed's rows that clients already see, although a single gateway has not committed them yet.

A commit of LMDB writes about 100 KiB, however little has changed. So changes that the gateway can fetch again wait for
a common commit in the open write transaction. Meanwhile a copy of their rows is laid over the last commit.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Any

from zonegw.database import schema
from zonegw.database.schema import LOCATIONS
from zonegw.database.store import DamagedRow, Tables, Txn, merge_rows
from zonegw.database.table import AnyStoredTable, AnyTable

UNSYNCED_MAX_S = 5.0
"""How long a row waits for its commit. A crash undoes what the changefeed has delivered in this time."""
# The rows of about 300 changes. Their commit is short, and they take about a megabyte of memory.
_ROWS_MAX = 5000
# The copy of the registry's images, with its indexes and the feed position. A change of any other table, such as those
# that say which image data to keep, is committed at once.
_TABLES = {
    table.name: table
    for table in (schema.META, schema.CATALOGUE, schema.NUMBERS, schema.LISTING, schema.USAGE, schema.DELETED)
}


class UnsyncedRows:
    """The rows that were changed since the last commit, and that clients may see."""

    def __init__(self) -> None:
        self.tables: Tables = {}
        self.counts: dict[str, int] = {}  # the total number of rows in each changed table
        self._keys: dict[str, list[bytes]] = {}
        self._unsorted: set[str] = set()  # the tables that have new keys since their last scan

    def accepts(self, written: Tables) -> bool:
        """Return whether these rows may be shown without a commit."""
        rows = sum(map(len, (*self.tables.values(), *written.values())))
        return rows <= _ROWS_MAX and written.keys() <= _TABLES.keys()

    def add(self, written: Tables, txn: Txn) -> None:
        """Add the rows that a transaction has written. `txn` shows the database after that transaction."""
        for table, rows in written.items():
            known = self.tables.setdefault(table, {})
            if new_keys := rows.keys() - known.keys():
                self._keys.setdefault(table, []).extend(new_keys)
                self._unsorted.add(table)
            known.update(rows)
            self.counts[table] = txn.count(_TABLES[table])

    def keys(self, table: str, start: bytes, end: bytes | None) -> list[bytes]:
        """Return the keys of a table's changed rows with start <= key < end, in order."""
        keys = self._keys.get(table, [])
        if table in self._unsorted:
            keys.sort()
            self._unsorted.remove(table)
        return keys[bisect_left(keys, start) : None if end is None else bisect_left(keys, end)]


class UnsyncedView(Txn):
    """A read-only view of the last commit, `committed`, with the `unsynced` rows laid over it."""

    __slots__ = ("_committed", "_unsynced")

    def __init__(self, committed: Txn, unsynced: UnsyncedRows, on_damage: Callable[[DamagedRow], None]) -> None:
        super().__init__(on_damage, None)
        self._committed = committed
        self._unsynced = unsynced

    def get(self, table: AnyTable, key: bytes = b"") -> bytes | None:
        name, prefix, _ = LOCATIONS[table]
        rows = self._unsynced.tables.get(name)
        if rows is not None and prefix + key in rows:
            return rows[prefix + key]
        return self._committed.get(table, key)

    def put(self, table: AnyTable, key: bytes, value: bytes) -> None:
        raise AssertionError("a read view can't be written to; open a transaction")

    def delete(self, table: AnyTable, key: bytes = b"") -> bool:
        raise AssertionError("a read view can't be written to; open a transaction")

    def scan(
        self, table: AnyTable, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[Any, bytes]]:
        older = self._committed.scan(table, start, end, reverse=reverse)
        name, prefix, table_end = LOCATIONS[table]
        first = prefix + start
        last = table_end if end is None else prefix + end
        keys = self._unsynced.keys(name, first, last)
        if not keys:
            return older
        rows = self._unsynced.tables[name]
        newer = ((key.removeprefix(prefix), rows[key]) for key in (reversed(keys) if reverse else keys))
        return merge_rows(newer, older, reverse=reverse)

    def count(self, table: AnyStoredTable) -> int:
        counts = self._unsynced.counts
        name = LOCATIONS[table][0]
        return counts[name] if name in counts else self._committed.count(table)
