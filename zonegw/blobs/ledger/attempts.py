"""Records uploads whose headers don't prove that they are complete, so that a truncated retry can be detected.

The row outlives the failure of such an upload, because its client may retry with only the rest of the file
(`zonegw.data.completeness`). The row is deleted when the image gets data from an upload, or is deleted.
"""

import msgspec

from zonegw.database.store import Txn

_PREFIX = b"attempt."


class Attempt(msgspec.Struct, frozen=True):
    """The facts about an upload that are needed to recognize a truncated retry of it.

    A later upload must have at least `size` bytes, or else its first `head_bytes` must have the digest `head`. If
    neither is recorded, no retry passes. `key` is the data key of the recorded upload.
    """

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
