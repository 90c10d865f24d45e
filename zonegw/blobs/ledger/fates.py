"""What this zone and the registry have yet to tell each other about images that had data here."""

from uuid import UUID

from zonegw.database.store import Txn, u64
from zonegw.records import UnseenRow


def note_unseen(txn: Txn, row: UnseenRow) -> None:
    """A resync did not find the image. Its data stay until the registry reports it as deleted."""
    txn.put_row("unseen", UUID(row["image"]["uuid"]).bytes, row)


def forget_unseen(txn: Txn, uuid: str) -> None:
    txn.delete("unseen", UUID(uuid).bytes)


def owe_confirmation(txn: Txn, number: int, revocable: str | None = None) -> None:
    """The data of the deleted image with this number are gone, which the registry has yet to learn. `revocable` is the
    image's UUID if they were removed only because they were no last copy."""
    txn.put("confirmations", u64(number), UUID(revocable).bytes if revocable else b"")


def confirmed(txn: Txn, row_key: bytes) -> None:
    txn.delete("confirmations", row_key)
