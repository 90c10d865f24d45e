"""Records remote uploads: data that another zone has stored here, until an image in the catalogue refers to them."""

from collections.abc import Mapping
from typing import Any

from zonegw.database.store import Txn

TABLE = "deposits"


def hold(txn: Txn, key: str, arrival: Mapping[str, Any], size: int) -> None:
    """Record an upload from another zone, so that its data are kept for the sender. `size` is 0 if it was
    interrupted.
    """
    row = {name: arrival[name] for name in ("uuid", "from", "store", "since_us") if name in arrival}
    txn.put_row(TABLE, key.encode(), row | {"size": size})


def note_image(txn: Txn, key: str, number: int, gone_us: int | None, epoch: int | None) -> None:
    """Record that data uploaded by another zone belonged, in `epoch`, to the image `number`, which is not in this
    zone's catalogue.

    `gone_us` is the time at which this zone learned that the image was deleted or had lost this location, if so.
    """
    row = txn.row(TABLE, key.encode())
    changed = row | {"number": number, "gone_us": gone_us, "epoch": epoch}
    if changed != row:
        txn.put_row(TABLE, key.encode(), changed)


def settle(txn: Txn, key: str) -> None:
    """Delete the record of a remote upload, because an image in the catalogue now refers to its data."""
    txn.delete(TABLE, key.encode())
