"""Remembers the sort values of images that have left the catalogue, so that they still work as pagination markers.

A client may delete a page of images and then request the next page, at any gateway of a group. The markers are rows of
`meta`, which earlier releases ignore:

marker.count          -> how many images have left
marker.s, slot        -> Marker; the slots form a ring buffer
marker.u, UUID        -> slot
marker.n, number      -> slot
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, cast

from zonegw.database.listing import SORT_CODES
from zonegw.database.store import Txn, u64, unpack
from zonegw.records import Image

# Ten pages of the largest size; some MiB.
MARKERS_MAX = 10_000
_COUNT = b"marker.count"
_SLOT = b"marker.s"
_UUID = b"marker.u"
_NUMBER = b"marker.n"
_MARKER_FIELDS = ("uuid", "number", "owner", "visibility", *(key for key in SORT_CODES if key != "id"))

Marker = Image
"""A removed image, reduced to the fields that determine its sort position and who could see it."""


def remember(txn: Txn, image: Image) -> None:
    """Store the pagination marker of an image that leaves the catalogue. Beyond MARKERS_MAX, the oldest is replaced."""
    count = _row(txn, _COUNT, int) or 0
    slot = count % MARKERS_MAX
    if (oldest := _row(txn, _SLOT + u64(slot), dict)) is not None:
        _unlink(txn, oldest, slot)
    kept = {name: cast("dict[str, Any]", image)[name] for name in _MARKER_FIELDS}
    txn.put_row("meta", _SLOT + u64(slot), kept | {"members": dict.fromkeys(image["members"])})
    for key in _keys(image):
        txn.put_row("meta", key, slot)
    txn.put_row("meta", _COUNT, count + 1)


def forget_others(txn: Txn, is_kept: Callable[[Marker], bool], after: bytes, rows: int) -> bytes | None:
    """Delete those of the next `rows` markers that `is_kept` rejects. Return where to continue, or None at the end."""
    keys = [key for key, _ in islice(txn.scan("meta", after or _SLOT, _SLOT + u64(MARKERS_MAX)), rows)]
    for key in keys:
        if (marker := _row(txn, key, dict)) is not None and not is_kept(marker):
            _unlink(txn, marker, int.from_bytes(key.removeprefix(_SLOT)))
            txn.delete("meta", key)
    return keys[-1] + b"\x00" if len(keys) == rows else None


def _unlink(txn: Txn, marker: Marker, slot: int) -> None:
    """Delete the rows that lead from the marker's UUID and number to its slot."""
    for key in _keys(marker):
        if _row(txn, key, int) == slot:
            txn.delete("meta", key)


def find(txn: Txn, name: str | int) -> Marker | None:
    """Return the pagination marker of the removed image with this UUID or image number, if it is still stored."""
    slot = _row(txn, _key(name), int)
    marker: Marker | None = None if slot is None else _row(txn, _SLOT + u64(slot), dict)
    return marker


def _keys(image: Marker) -> list[bytes]:
    return [_key(name) for name in (image["uuid"], image["number"]) if name is not None]


def _key(name: str | int) -> bytes:
    return _UUID + name.encode() if isinstance(name, str) else _NUMBER + u64(name)


def _row(txn: Txn, key: bytes, form: type) -> Any:
    """Return a decoded row of `meta`, or None if it is missing, corrupt or not of type `form`.

    Unlike other rows of `meta`, a corrupt marker is no reason to fail.
    """
    try:
        row = unpack(txn.get("meta", key) or b"")
    except (ValueError, TypeError):
        return None
    return row if isinstance(row, form) else None
