"""The transactions of the gateway's own LMDB environment, which verify what they read.

Each row that is read must match its checksum. A corrupt key would also hide rows, since LMDB finds them by comparing
keys. So a range is taken as complete, and a row as missing, only if the rows on both sides are intact and in order.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice, repeat
from operator import itemgetter
from typing import Any, NoReturn
from zlib import crc32

from zonegw.database import schema
from zonegw.database.checksums import CHECKSUM_BYTES, CODES, SEEDS, corrected, is_intact, pack_checksum, with_checksum
from zonegw.database.schema import LOCATIONS
from zonegw.database.store import Callbacks, DamagedRow, DamagedTable, Tables, Txn
from zonegw.database.table import AnyStoredTable, AnyTable

NO_ROWS = b""
ALL_ROWS = b"\xff"
"""The extreme values of `LocalTxn.checked_below`."""
FORMAT_KEY = CODES[schema.META.name] + schema.FORMAT.prefix
"""The coded key of the only row that never has a checksum: each release must be able to read it."""
# A list has about three. All of them take about 50 KiB.
_EMPTY_RANGES_MAX = 256
_NO_GAP = (b"", b"")
_AFTER_ALL_KEYS = b"\xff" * 512

Gaps = dict[AnyTable, tuple[bytes, bytes]]
"""For each table, the two stored keys between which the latest search has verified that there is no row."""


@dataclass(slots=True)
class Environment:
    """What the transactions of one LMDB environment share: its named databases, and the corruption that they found.

    `flipped` has the table and the original key of each row with one flipped bit, and `found` is set when it grows.
    `broken` has the reason for each table that may hide rows. `watched` is the table that the scrub is counting, and
    the key below which it has counted. `gaps` are those of the write transactions, which narrow them as they add rows.
    """

    dbs: dict[str, Any]
    on_damage: Callable[[DamagedRow], None] = lambda _row: None
    flipped: set[tuple[str, bytes]] = field(default_factory=set)
    found: asyncio.Event = field(default_factory=asyncio.Event)
    broken: dict[str, str] = field(default_factory=dict)
    watched: tuple[str, bytes] = ("", b"")
    gaps: Gaps = field(default_factory=dict)


class LocalTxn(Txn):
    """A transaction of LMDB, in which each table is a named database.

    The rows whose coded key is below `checked_below` have a checksum. `added` is the number of rows that this
    transaction has added below `Environment.watched`, less those that it has deleted there.
    """

    __slots__ = ("_dbs", "_env", "_gaps", "added", "checked_below", "raw")

    def __init__(self, raw: Any, env: Environment, checked_below: bytes, callbacks: Callbacks | None = None) -> None:
        super().__init__(env.on_damage, callbacks)
        self.raw = raw
        self.checked_below = checked_below
        self.added = 0
        self._env = env
        self._dbs = env.dbs
        self._gaps = env.gaps

    # Reading.

    def get(self, table: AnyTable, key: bytes = b"") -> bytes | None:
        name, prefix, _ = LOCATIONS[table]
        key = prefix + key
        row: bytes | None = self.raw.get(key, None, self._dbs[name])
        if row is not None:
            return self._value(name, key, row)
        below, above = self._gaps.get(table, _NO_GAP)
        if not below < key < above:
            self._check_missing(table, name, key)
        return None

    def scan(
        self, table: AnyTable, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[Any, bytes]]:
        name, prefix, table_end = LOCATIONS[table]
        first = prefix + start
        last = table_end if end is None else prefix + end
        skipped = len(prefix)
        with self.raw.cursor(self._dbs[name]) as cursor:
            below, above = self._seek(cursor, name, last if reverse else first)
            if reverse:
                rows = cursor.iterprev() if below else ()
            else:
                rows = cursor.iternext() if above and (cursor.next() if below else cursor.first()) else ()
            previous = None
            seed = SEEDS[name]
            is_checked = self.checked_below == ALL_ROWS
            for key, row in rows:
                is_intact_index_row = is_checked and row == pack_checksum(crc32(key, seed))  # saves lists a call
                value = b"" if is_intact_index_row else self._value(name, key, row)
                if previous is not None and (key >= previous if reverse else key <= previous):
                    self._break(name, "its rows are out of order")
                if key < first or (last is not None and key >= last):
                    return
                previous = key
                yield key[skipped:], value

    def count(self, table: AnyStoredTable) -> int:
        return int(self.raw.stat(self._dbs[LOCATIONS[table][0]])["entries"])

    def pages(self) -> int:
        """Return how many LMDB pages all tables occupy."""
        stats = (self.raw.stat(db) for db in self._dbs.values())
        return sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)

    # Verifying.

    def _value(self, name: str, key: bytes, row: bytes) -> bytes:
        """Return the value in a stored row, after verifying its checksum."""
        value = row[CHECKSUM_BYTES:]
        has_checksum = self.checked_below == ALL_ROWS or CODES[name] + key < self.checked_below
        if has_checksum and row.startswith(pack_checksum(crc32(value, crc32(key, SEEDS[name])))):
            return value
        coded_key = CODES[name] + key
        if not has_checksum or coded_key == FORMAT_KEY:
            return row
        original = corrected(coded_key, row)
        if original is not None:
            self._env.flipped.add((name, original[0][1:]))
            self._env.found.set()
        return self._corrupt_value(name, key, row, original)

    def _check_missing(self, table: AnyTable, name: str, key: bytes) -> None:
        """Raise DamagedTable unless the row that LMDB did not find is really missing."""
        below, above = self._seek(self.raw.cursor(self._dbs[name]), name, key)
        self._gaps[table] = below, above or _AFTER_ALL_KEYS

    def _seek(self, cursor: Any, name: str, key: bytes | None) -> tuple[bytes, bytes]:
        """Verify the last row below `key` and the row after that, and return their keys, or b"" without such a row.

        `cursor` is left at the former. None stands for a key after the end of the table.
        """
        if name in self._env.broken:
            raise DamagedTable(name, self._env.broken[name])
        below = above = b""
        if key is not None and cursor.set_range(key):
            above, row = cursor.item()
            self._value(name, above, row)
        if cursor.prev() if above else cursor.last():
            below, row = cursor.item()
            self._value(name, below, row)
        if key is not None and (b"" < above < key or (below and below >= key)):
            self._break(name, "its rows are out of order")
        return below, above

    def _break(self, name: str, reason: str) -> NoReturn:
        self._env.broken[name] = reason
        raise DamagedTable(name, reason)

    # Writing.

    def put(self, table: AnyTable, key: bytes, value: bytes) -> None:
        name, prefix, _ = LOCATIONS[table]
        key = prefix + key
        if name == self._env.watched[0]:
            self._count_new(name, [key])
        gap = self._gaps.get(table)
        if gap is not None and gap[0] < key < gap[1]:
            self._gaps[table] = key, gap[1]
        self.raw.put(key, self._row(name, key, value), db=self._dbs[name])

    def _row(self, name: str, key: bytes, value: bytes) -> bytes:
        """Return `value` as it is stored."""
        coded_key = CODES[name] + key
        return with_checksum(coded_key, value) if FORMAT_KEY != coded_key < self.checked_below else value

    def put_keys(self, table: AnyStoredTable, keys: Iterable[bytes]) -> None:
        keys = list(keys)
        self._put_all(table, keys, self._empty_rows(LOCATIONS[table][0], keys), append=False)

    def _empty_rows(self, name: str, keys: list[bytes]) -> Iterable[bytes]:
        """Return the empty values of these keys as they are stored, if possible without a Python call for each."""
        if self.checked_below == ALL_ROWS:
            return map(pack_checksum, map(crc32, keys, repeat(SEEDS[name])))
        if self.checked_below == NO_ROWS:
            return repeat(b"", len(keys))
        return map(self._row, repeat(name), keys, repeat(b""))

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
        name = LOCATIONS[table][0]
        keys = list(map(itemgetter(0), rows))
        values = list(map(itemgetter(1), rows))
        stored = map(self._row, repeat(name), keys, values) if any(values) else self._empty_rows(name, keys)
        self._put_all(table, keys, stored, append=are_few)

    def _put_all(self, table: AnyTable, keys: list[bytes], rows: Iterable[bytes], *, append: bool) -> None:
        name = LOCATIONS[table][0]
        self._gaps.pop(table, None)
        if name == self._env.watched[0]:
            self._count_new(name, set(keys))
        with self.raw.cursor(self._dbs[name]) as cursor:
            cursor.putmulti(zip(keys, rows, strict=True), append=append)

    def delete(self, table: AnyTable, key: bytes = b"") -> bool:
        name, prefix, _ = LOCATIONS[table]
        key = prefix + key
        if not self.raw.delete(key, db=self._dbs[name]):
            below, above = self._gaps.get(table, _NO_GAP)
            if not below < key < above:
                self._check_missing(table, name, key)
            return False
        self._count_deleted(name, key)
        return True

    def _count_deleted(self, name: str, key: bytes) -> None:
        if name == self._env.watched[0] and key < self._env.watched[1]:
            self.added -= 1

    def _count_new(self, name: str, keys: Iterable[bytes]) -> None:
        counted_below = self._env.watched[1]
        self.added += sum(key < counted_below and self.raw.get(key, None, self._dbs[name]) is None for key in keys)

    def repair(self, name: str, original_key: bytes) -> bool:
        """Rewrite the row in which one bit has flipped, and return whether it was found.

        A search for its original key ends at the row or just after it, whichever bit of the key has flipped.
        """
        coded_key = CODES[name] + original_key
        with self.raw.cursor(self._dbs[name]) as cursor:
            is_at_row = cursor.set_range(original_key) or cursor.last()
            for _ in range(2):
                found = CODES[name] + cursor.key(), cursor.value()
                original = corrected(*found) if is_at_row and not is_intact(*found) else None
                if original is not None and original[0] == coded_key:
                    cursor.delete()
                    is_replaced = not cursor.put(original_key, with_checksum(*original), overwrite=False)
                    if is_replaced:
                        self._count_deleted(name, original_key)
                    return True
                is_at_row = cursor.prev()
        return False


class Snapshot(LocalTxn):
    """A read transaction. Its rows never change, so it needn't search again where it has found none."""

    __slots__ = ("_empty_ranges", "_empty_tables")

    def __init__(self, raw: Any, env: Environment, checked_below: bytes) -> None:
        super().__init__(raw, env, checked_below)
        self._gaps = {}
        self._empty_ranges: set[object] = set()
        self._empty_tables: set[AnyTable] = set()

    def get(self, table: AnyTable, key: bytes = b"") -> bytes | None:
        if table in self._empty_tables:  # as the overlay and the access caps usually are
            return None
        name, prefix, end = LOCATIONS[table]
        key = prefix + key
        gap = self._gaps.get(table)
        if gap is not None and gap[0] < key < gap[1]:
            return None
        row: bytes | None = self.raw.get(key, None, self._dbs[name])
        if row is not None:
            return self._value(name, key, row)
        self._check_missing(table, name, key)
        below, above = self._gaps[table]
        if (not below or below < prefix) and above >= (end or _AFTER_ALL_KEYS):
            self._empty_tables.add(table)
        return None

    def scan(
        self, table: AnyTable, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[Any, bytes]]:
        if (table, start, end) in self._empty_ranges:
            return iter(())
        rows = super().scan(table, start, end, reverse=reverse)
        if (first := next(rows, None)) is not None:
            return chain([first], rows)
        if len(self._empty_ranges) < _EMPTY_RANGES_MAX:
            self._empty_ranges.add((table, start, end))
        return rows

    def end(self) -> None:
        """Abort the LMDB transaction and drop the reference to it. Only then does py-lmdb free its scarce reader
        slot.
        """
        self.raw.abort()
        self.raw = None


class RecordingTxn(LocalTxn):
    """A write transaction that also collects its changed rows in `written`."""

    __slots__ = ("written",)

    def __init__(self, raw: Any, env: Environment, checked_below: bytes, callbacks: Callbacks) -> None:
        super().__init__(raw, env, checked_below, callbacks)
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
