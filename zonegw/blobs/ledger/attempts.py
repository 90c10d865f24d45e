"""Attempts: what is known of the uploads to an image whose clients gave no size or checksum of their whole file.

The row outlives the failure of such an upload, because its client may come again with only the rest of the file
(`zonegw.data.completeness`). It goes when the image gets data from an upload, or is deleted.
"""

import msgspec

from zonegw.database.store import Txn

_PREFIX = b"attempt."


class Attempt(msgspec.Struct, frozen=True):
    """A later upload must have at least `size` bytes, or else first `head_bytes` with the digest `head`. With neither,
    none passes. `key` is that of the arrival which has noted this."""

    key: str
    size: int | None = None
    head_bytes: int = 0
    head: str = ""


def get(txn: Txn, uuid: str) -> Attempt | None:
    try:
        return msgspec.convert(txn.row("meta", _PREFIX + uuid.encode()), Attempt | None)
    except msgspec.ValidationError:
        return Attempt("")


def note(txn: Txn, uuid: str, attempt: Attempt) -> None:
    txn.put_row("meta", _PREFIX + uuid.encode(), attempt)


def forget(txn: Txn, uuid: str) -> None:
    txn.delete("meta", _PREFIX + uuid.encode())
