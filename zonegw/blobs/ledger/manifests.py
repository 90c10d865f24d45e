"""Manifests: a row for each piece of data that is deduplicated, and the totals of each store, in the table `meta`.

    writing ─► written ─► deleted ─► no row

While data are being written, their parents' manifests stay. `deleted` is final: nothing builds on such a manifest, and
the next sweep removes it. Sweeps also restore the rows that a lost or older database lacks.
"""

from collections.abc import Iterator, Sequence

import msgspec

from zonegw.blobs.ledger import series
from zonegw.database.store import Txn

_ROWS, _TOTALS, _DAMAGED = b"dedup.key.", b"dedup.store.", b"dedup.damaged."


class Row(msgspec.Struct):
    """`size` is None until the manifest is durable. `serial` orders the writes of a store. `entries`: see `series`.

    `added_bytes` is what the write has added to the store, if that is known.
    """

    store: str
    parents: list[str] = []
    size: int | None = None
    serial: int = 0
    is_deleted: bool = False
    entries: list[str] = []
    added_bytes: int | None = None


class Usage(msgspec.Struct):
    """`stored_bytes` counts one copy. `serial` grows with each write, `chores` with each reason for a sweep."""

    images: int = 0
    uploaded_bytes: int = 0
    stored_bytes: int = 0
    serial: int = 0
    chores: int = 0


def _below(txn: Txn, prefix: bytes, after: str = "") -> Iterator[str]:
    rows = txn.scan("meta", prefix + after.encode() + b"\x00", prefix + b"\xff")
    return (key.removeprefix(prefix).decode() for key, _ in rows)


def get(txn: Txn, key: str) -> Row | None:
    row = txn.row("meta", _ROWS + key.encode())
    return None if row is None else msgspec.convert(row, Row)


def _put(txn: Txn, key: str, row: Row) -> None:
    txn.put_row("meta", _ROWS + key.encode(), msgspec.to_builtins(row))


def keys(txn: Txn, after: str) -> Iterator[str]:
    return _below(txn, _ROWS, after)


def is_written(txn: Txn, store: str, key: str) -> bool:
    row = get(txn, key)
    return row is not None and row.store == store and row.size is not None and not row.is_deleted


def is_writing(txn: Txn, key: str, row: Row) -> bool:
    """Whether the upload can still finish."""
    return row.size is None and not row.is_deleted and txn.get("uploads", key.encode()) is not None


def pinned(txn: Txn) -> set[str]:
    """The keys on which running uploads build."""
    rows = (get(txn, key.decode(errors="replace")) for key, _ in txn.scan("uploads"))
    return {parent for row in rows if row is not None for parent in row.parents}


def begin(txn: Txn, store: str, key: str, parents: list[str], entries: Sequence[str] = ()) -> Row:
    """Before the first pack of an arrival. It may build on the parents in the result."""
    row = Row(store, [parent for parent in parents if is_written(txn, store, parent)], entries=list(entries))
    _put(txn, key, row)
    count(txn, store)
    return row


def add_parent(txn: Txn, key: str, parent: str) -> bool:
    """Returns whether the running arrival may build on it from now on."""
    row = get(txn, key)
    if row is None or not is_writing(txn, key, row) or not is_written(txn, row.store, parent):
        return False
    if parent not in row.parents:
        _put(txn, key, msgspec.structs.replace(row, parents=[*row.parents, parent]))
    return True


def written(txn: Txn, store: str, key: str, size: int, stored_bytes: int | None, entries: Sequence[str] = ()) -> None:
    """The manifest is durable. Without `stored_bytes` a sweep has found it, counts them, and gives its `entries`."""
    row = get(txn, key) or Row(store, entries=list(entries))
    if row.size is None and not row.is_deleted:
        totals = count(txn, store, images=1, uploaded_bytes=size, stored_bytes=stored_bytes or 0, serial=1)
        serial = 0 if stored_bytes is None else totals.serial
        _put(txn, key, Row(store, size=size, serial=serial, entries=row.entries, added_bytes=stored_bytes))
        series.add(txn, row.entries)


def delete(txn: Txn, store: str, key: str) -> None:
    """The data are garbage, or are stored whole now."""
    row = get(txn, key) or Row(store)
    if not row.is_deleted:
        _put(txn, key, msgspec.structs.replace(row, is_deleted=True))
        series.remove(txn, row.entries)
        count(txn, row.store, images=-(row.size is not None), uploaded_bytes=-(row.size or 0), chores=1)


def removed(txn: Txn, key: str) -> None:
    txn.delete("meta", _ROWS + key.encode())


# Totals.


def usage(txn: Txn) -> dict[str, Usage]:
    """Of the stores that have or had deduplicated data."""
    return {store: msgspec.convert(txn.row("meta", _TOTALS + store.encode()), Usage) for store in _below(txn, _TOTALS)}


def count(txn: Txn, store: str, **changes: int) -> Usage:
    """Add to fields of the store's `Usage`."""
    before = msgspec.structs.asdict(usage(txn).get(store) or Usage())
    after = {name: max(0, value + changes.get(name, 0)) for name, value in before.items()}
    txn.put_row("meta", _TOTALS + store.encode(), after)
    return Usage(**after)


# Packs and manifests that a gateway has found damaged or missing, by their IDs.


def suspects(txn: Txn, store: str) -> list[bytes]:
    return list(map(bytes.fromhex, _below(txn, _DAMAGED + f"{store}.".encode())))


def suspect(txn: Txn, store: str, container: bytes) -> None:
    if txn.get("meta", key := _DAMAGED + f"{store}.{container.hex()}".encode()) is None:
        txn.put_row("meta", key, True)
        count(txn, store, chores=1)


def acquit(txn: Txn, store: str, container: bytes) -> None:
    txn.delete("meta", _DAMAGED + f"{store}.{container.hex()}".encode())
