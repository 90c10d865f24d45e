"""Counts each project's use of the write queue: its pending writes, and the bytes of its pending and parked writes.

A write counts for the project of the client that made it. The sums change in the transaction that changes a row, so a
start needn't read the queue. Corrupt rows that were quarantined can make the sums inexact, until no write is left.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from hashlib import blake2b
from typing import Any

from zonegw.database import schema
from zonegw.database.store import Txn

Add = Callable[[Txn, Any, int, int], None]


def of(txn: Txn, project: str) -> tuple[int, int]:
    """Return a project's number of pending writes, and the bytes of its pending and parked writes."""
    writes, size_bytes = txn.row(schema.QUEUE_SHARES, _key(project)) or (0, 0)
    return min(writes, txn.count(schema.QUEUE)), size_bytes


def add(txn: Txn, command: Any, writes: int, size_bytes: int) -> None:
    """Add `writes` and `size_bytes`, which may be negative, to the queue usage of the project that sent `command`."""
    _add(txn, _project(command), writes, size_bytes)


@contextmanager
def summed(txn: Txn) -> Iterator[Add]:
    """Yield a batching replacement for `add`, which writes each project's sums once, when the block ends."""
    sums: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0])

    def count(_txn: Txn, command: Any, writes: int, size_bytes: int) -> None:
        own = sums[_project(command)]
        own[0] += writes
        own[1] += size_bytes

    yield count
    for project, (writes, size_bytes) in sums.items():
        _add(txn, project, writes, size_bytes)


def _project(command: Any) -> str:
    actor = command.get("actor") if isinstance(command, dict) else None
    return str(actor.get("project")) if isinstance(actor, dict) else ""


def _add(txn: Txn, project: str, writes: int, size_bytes: int) -> None:
    key = _key(project)
    had_writes, had_bytes = txn.row(schema.QUEUE_SHARES, key) or (0, 0)
    row = max(0, had_writes + writes), max(0, had_bytes + size_bytes)
    if any(row):
        txn.put_row(schema.QUEUE_SHARES, key, row)
    else:
        txn.delete(schema.QUEUE_SHARES, key)
    if size_bytes < 0 and not txn.count(schema.QUEUE) and not txn.count(schema.PARKED):
        for stale_key, _ in list(txn.scan(schema.QUEUE_SHARES)):
            txn.delete(schema.QUEUE_SHARES, stale_key)


@lru_cache(1024)
def _key(project: str) -> bytes:
    return blake2b(project.encode(), digest_size=16).digest()
