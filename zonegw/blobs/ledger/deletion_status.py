"""Records what this zone must still settle with the registry about deletions: images that may have been deleted (table
`unseen`), and removals of data to confirm (table `confirmations`).
"""

from uuid import UUID

from zonegw.database.store import Txn, u64
from zonegw.records import UnseenRow

_UNDELETED = b"undeleted_as."


def note_unseen(txn: Txn, row: UnseenRow) -> None:
    """Record an image that a resync did not find. Its data stay until the registry reports it as deleted."""
    txn.put_row("unseen", UUID(row["image"]["uuid"]).bytes, row)


def forget_unseen(txn: Txn, uuid: str) -> None:
    txn.delete("unseen", UUID(uuid).bytes)


def queue_confirmation(txn: Txn, number: int, revocable: str | None = None) -> None:
    """Queue the confirmation to the registry that the data of the deleted image `number` are gone.

    `revocable` is the image's UUID if the data were removed only because they were not a last copy.
    """
    txn.put("confirmations", u64(number), UUID(revocable).bytes if revocable else b"")


def note_undeleted(txn: Txn, number: int, uuid: str) -> None:
    """Delay the removal confirmation for the deleted image `number` until the registry has the new image `uuid`, which
    an undelete has created from it.
    """
    txn.put_row("meta", _UNDELETED + u64(number), uuid)


def undeleted_as(txn: Txn, row_key: bytes) -> str | None:
    """Return the UUID of the image that an undelete has created from a deleted one, or None.

    `row_key` is the deleted image's key in `confirmations`. Its confirmation waits until the registry has the new
    image.
    """
    uuid: str | None = txn.row("meta", _UNDELETED + row_key)
    return uuid


def forget_confirmation(txn: Txn, row_key: bytes) -> None:
    txn.delete("confirmations", row_key)
    if undeleted_as(txn, row_key):
        txn.delete("meta", _UNDELETED + row_key)
