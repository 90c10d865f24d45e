"""Deposits: complete data that another zone has put here, until the catalogue has an image with them."""

from collections.abc import Mapping
from typing import Any

from zonegw.database.store import Txn

TABLE = "deposits"


def hold(txn: Txn, key: str, arrival: Mapping[str, Any], size: int) -> None:
    """Keep data for their sender. The size of an interrupted upload is 0."""
    row = {name: arrival[name] for name in ("uuid", "from", "store", "since_us") if name in arrival}
    txn.put_row(TABLE, key.encode(), row | {"size": size})


def note_image(txn: Txn, key: str, number: int, gone_us: int | None, epoch: int | None) -> None:
    """An image that this zone doesn't see had the data in `epoch`. `gone_us`: when it was reported as deleted."""
    row = txn.row(TABLE, key.encode())
    if (changed := row | {"number": number, "gone_us": gone_us, "epoch": epoch}) != row:
        txn.put_row(TABLE, key.encode(), changed)


def settle(txn: Txn, key: str) -> None:
    """An image in the catalogue has the data."""
    txn.delete(TABLE, key.encode())
