"""Records remote uploads: data that another zone has stored here, until an image in the catalogue refers to them."""

from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import RemoteUploadRow, UploadRow


def hold(txn: Txn, key: str, arrival: UploadRow, size: int) -> None:
    """Record an upload from another zone, so that its data are kept for the sender. `size` is 0 if it was
    interrupted.
    """
    row: RemoteUploadRow = {"uuid": arrival["uuid"], "from": arrival["from"]}
    if "store" in arrival:
        row["store"] = arrival["store"]
    if "since_us" in arrival:
        row["since_us"] = arrival["since_us"]
    txn.put_row(schema.DEPOSITS, key.encode(), row | {"size": size})


def note_image(txn: Txn, key: str, number: int | None, gone_us: int | None, epoch: int | None) -> None:
    """Record that data uploaded by another zone belonged, in `epoch`, to the image `number`, which is not in this
    zone's catalogue.

    `gone_us` is the time at which this zone learned that the image was deleted or had lost this location, if so.
    """
    row = txn.required_row(schema.DEPOSITS, key.encode())
    changed = row | {"number": number, "gone_us": gone_us, "epoch": epoch}
    if changed != row:
        txn.put_row(schema.DEPOSITS, key.encode(), changed)


def settle(txn: Txn, key: str) -> None:
    """Delete the record of a remote upload, because an image in the catalogue now refers to its data."""
    txn.delete(schema.DEPOSITS, key.encode())
