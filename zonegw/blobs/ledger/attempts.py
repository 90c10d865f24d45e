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


def is_doubtful(txn: Txn, uuid: str) -> bool:
    """Return whether the zone may have missed the first attempt to upload the image's data."""
    attempt = get(txn, uuid)
    return attempt is not None and attempt.is_doubtful


def note(txn: Txn, uuid: str, attempt: UploadAttempt) -> None:
    """Record `attempt` in place of the image's earlier record. If that was doubtful, the new record is too."""
    if is_doubtful(txn, uuid):
        attempt = msgspec.structs.replace(attempt, is_doubtful=True)
    txn.put_row(schema.ATTEMPTS, uuid.encode(), attempt)


def mark_doubtful(txn: Txn, uuid: str) -> None:
    """Record that the zone may have missed an attempt before the one that was just noted."""
    if attempt := get(txn, uuid):
        note(txn, uuid, msgspec.structs.replace(attempt, is_doubtful=True))


def forget(txn: Txn, uuid: str) -> None:
    txn.delete(schema.ATTEMPTS, uuid.encode())
