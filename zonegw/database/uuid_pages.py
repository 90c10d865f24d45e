"""Pages through all images that have a row in any of several tables."""

import heapq
from collections.abc import Iterable
from itertools import groupby, islice

from zonegw.database.store import Txn, uuid_text
from zonegw.database.table import AnyTable

_UUID_BYTES = 16
# Sorts after whatever follows the UUID in a key, such as a position in the write queue.
_BEYOND = b"\xff" * 9


def uuids_after(read: Txn, tables: Iterable[AnyTable], after: bytes | None, count: int) -> list[str]:
    """Return the first `count` UUIDs after the key `after` that begin a key of any of the `tables`, in order.

    It decodes no row, so that the caller can read the images one by one, with pauses in between.
    """
    start = b"" if after is None else after + _BEYOND
    keys = heapq.merge(*((key[:_UUID_BYTES] for key, _ in read.scan(table, start)) for table in tables))
    return [uuid_text(key) for key, _ in islice(groupby(keys), count)]
