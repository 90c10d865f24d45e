"""Records what this zone must still settle with the registry about deletions: images that may have been deleted (table
`unseen`), and removals of data to confirm (table `confirmations`).
"""

from uuid import UUID

from zonegw.database import schema
from zonegw.database.catalogue_reads import key_of
from zonegw.database.store import Txn, u64
from zonegw.database.table import NumberKey
from zonegw.records import UnseenRow


def note_unseen(txn: Txn, row: UnseenRow) -> None:
    """Record an image that a resync did not find. Its data stay until the registry reports it as deleted."""
    txn.put_row(schema.UNSEEN, key_of(row["image"]["uuid"]), row)


def forget_unseen(txn: Txn, uuid: str) -> None:
    txn.delete(schema.UNSEEN, key_of(uuid))


def queue_confirmation(txn: Txn, number: int, revocable: str | None = None) -> None:
    """Queue the confirmation to the registry that the data of the deleted image `number` are gone.

    `revocable` is the image's UUID if the data were removed only because they were not a last copy.
    """
    txn.put(schema.CONFIRMATIONS, u64(number), UUID(revocable).bytes if revocable else b"")


def note_undeleted(txn: Txn, number: int, uuid: str) -> None:
    """Delay the removal confirmation for the deleted image `number` until the registry has the new image `uuid`, which
    an undelete has created from it.
    """
    txn.put_row(schema.UNDELETED_AS, u64(number), uuid)


def undeleted_as(txn: Txn, row_key: NumberKey) -> str | None:
    """Return the UUID of the image that an undelete has created from a deleted one, or None.

    `row_key` is the deleted image's key in `confirmations`. Its confirmation waits until the registry has the new
    image.
    """
    return txn.row(schema.UNDELETED_AS, row_key)


def forget_confirmation(txn: Txn, row_key: NumberKey) -> None:
    txn.delete(schema.CONFIRMATIONS, row_key)
    if undeleted_as(txn, row_key):
        txn.delete(schema.UNDELETED_AS, row_key)
