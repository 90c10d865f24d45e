"""Remembers the sort values of images that have left the catalogue, so that they still work as pagination markers.

A client may delete a page of images and then request the next page, at any gateway of a group. A ring buffer
holds the markers, and two indexes lead to its slots.
"""

from collections.abc import Callable
from typing import Any, cast

from zonegw.database import schema
from zonegw.database.listing import SORT_CODES
from zonegw.database.store import Txn, u64, unpack
from zonegw.database.table import Key, MetaTable, Row, Table
from zonegw.records import Image, Marker

# Ten pages of the largest size; some MiB.
MARKERS_MAX = 10_000
_MARKER_FIELDS = ("uuid", "number", "owner", "visibility", *(key for key in SORT_CODES if key != "id"))


def remember(txn: Txn, image: Image) -> None:
    """Store the pagination marker of an image that leaves the catalogue. Beyond MARKERS_MAX, the oldest is replaced."""
    count = _row(txn, schema.MARKER_COUNT, b"", int) or 0
    slot = count % MARKERS_MAX
    if (oldest := _row(txn, schema.MARKERS, u64(slot), dict)) is not None:
        _unlink(txn, oldest, slot)
    fields = cast("dict[str, Any]", image)
    kept = {name: fields[name] for name in _MARKER_FIELDS} | {"members": dict.fromkeys(image["members"])}
    txn.put_row(schema.MARKERS, u64(slot), cast("Marker", kept))
    for index, key in _keys(image):
        txn.put_row(index, key, slot)
    txn.set_row(schema.MARKER_COUNT, count + 1)


def forget_others(txn: Txn, is_kept: Callable[[Marker], bool], after: bytes, rows: int) -> bytes | None:
    """Delete those of the next `rows` markers that `is_kept` rejects. Return where to continue, or None at the end."""
    page, next_key = txn.page(schema.MARKERS, after, rows)
    for key, _ in page:
        if (marker := _row(txn, schema.MARKERS, key, dict)) is not None and not is_kept(marker):
            _unlink(txn, marker, int.from_bytes(key))
            txn.delete(schema.MARKERS, key)
    return next_key


def _unlink(txn: Txn, marker: Marker, slot: int) -> None:
    """Delete the rows that lead from the marker's UUID and number to its slot."""
    for index, key in _keys(marker):
        if _row(txn, index, key, int) == slot:
            txn.delete(index, key)


def find(txn: Txn, name: str | int) -> Marker | None:
    """Return the pagination marker of the removed image with this UUID or image number, if it is still stored."""
    index, key = _key(name)
    slot = _row(txn, index, key, int)
    return None if slot is None else _row(txn, schema.MARKERS, u64(slot), dict)


def _keys(image: Marker) -> list[tuple[MetaTable[Any, int], bytes]]:
    return [_key(name) for name in (image["uuid"], image["number"]) if name is not None]


def _key(name: str | int) -> tuple[MetaTable[Any, int], bytes]:
    """Return the index and the key under which an image's UUID or number leads to its slot."""
    return (schema.MARKERS_BY_UUID, name.encode()) if isinstance(name, str) else (schema.MARKERS_BY_NUMBER, u64(name))


def _row(txn: Txn, table: Table[Key, Row], key: Key, form: type) -> Row | None:
    """Return a decoded row, or None if it is missing, corrupt or not of type `form`.

    Unlike other rows of `meta`, a corrupt marker is no reason to fail.
    """
    try:
        row: Row = unpack(txn.get(table, key) or b"")
    except (ValueError, TypeError):
        return None
    return row if isinstance(row, form) else None
