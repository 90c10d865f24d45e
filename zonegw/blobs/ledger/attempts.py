"""Records uploads whose headers don't prove that they are complete, so that a truncated retry can be detected.

The row outlives the failure of such an upload, because its client may retry with only the rest of the file
(`zonegw.data.completeness`). The row is deleted when the image gets data from an upload, or is deleted.
"""

import msgspec

from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import UploadAttempt


def get(txn: Txn, uuid: str) -> UploadAttempt | None:
    try:
        return txn.row(schema.ATTEMPTS, uuid.encode())
    except msgspec.ValidationError:
        return UploadAttempt("")


def note(txn: Txn, uuid: str, attempt: UploadAttempt) -> None:
    txn.put_row(schema.ATTEMPTS, uuid.encode(), attempt)


def forget(txn: Txn, uuid: str) -> None:
    txn.delete(schema.ATTEMPTS, uuid.encode())
