"""Rows that are written to memory, and laid over a view of the disk until they are there too."""

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import groupby
from operator import itemgetter

import lmdb

from zonegw.database.store import TABLES, Callbacks, DamagedRow, Txn

# LMDB's limit, less the byte with which a group names the table.
KEY_BYTES_MAX = 510
PLACES = {table: place for place, table in enumerate(TABLES)}

Tables = dict[str, dict[bytes, bytes | None]]
"""New values by table and key; None for a deleted row."""


class Layered(Txn):
    """`base` with `layers` of changes over it, the newest first. A transaction writes to the first. `counts` are the
    rows of each table with all layers, in the order of TABLES."""

    __slots__ = ("_base", "_counts", "_layers")

    def __init__(
        self, base: Txn, on_damage: Callable[[DamagedRow], None], layers: list[Tables], counts: list[int],
        callbacks: Callbacks | None = None,
    ) -> None:  # fmt: skip
        super().__init__(on_damage, callbacks)
        self._base, self._layers, self._counts = base, layers, counts

    def get(self, table: str, key: bytes) -> bytes | None:
        for layer in self._layers:
            rows = layer.get(table)
            if rows is not None and key in rows:
                return rows[key]
        return self._base.get(table, key)

    def put(self, table: str, key: bytes, value: bytes) -> None:
        # Refused now, as LMDB does. Later, such a key would stop the process, and in a group every gateway.
        if not 0 < len(key) <= KEY_BYTES_MAX:
            raise lmdb.BadValsizeError(f"a key of {len(key)} bytes")
        self._counts[PLACES[table]] += self.get(table, key) is None
        self._written(table)[key] = bytes(value)

    def delete(self, table: str, key: bytes) -> bool:
        if self.get(table, key) is None:
            return False
        self._written(table)[key] = None
        self._counts[PLACES[table]] -= 1
        return True

    def _written(self, table: str) -> dict[bytes, bytes | None]:
        if self._callbacks is None:
            raise AssertionError("a view is for reading")
        return self._layers[0].setdefault(table, {})

    def scan(
        self, table: str, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        changed: dict[bytes, bytes | None] = {}
        for layer in reversed(self._layers):
            changed |= layer.get(table, {})
        newer = [row for row in changed.items() if start <= row[0] and (end is None or row[0] < end)]
        older = self._base.scan(table, start, end, reverse=reverse)
        if not newer:
            yield from older
            return
        newer.sort(key=itemgetter(0), reverse=reverse)
        for _, versions in groupby(merge(newer, older, key=itemgetter(0), reverse=reverse), itemgetter(0)):
            key, value = next(versions)
            if value is not None:
                yield key, value

    def count(self, table: str) -> int:
        return self._counts[PLACES[table]]
