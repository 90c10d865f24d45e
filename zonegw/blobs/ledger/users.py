"""Users: which manifests may refer to the packs of an upload. Keys in the table `meta`.

Manifests form *families*: the backups of one server, or the copies of one image. A row says that a family uses packs of
an upload, so a further backup adds two rows, however many packs it uses. A row too many costs a sweep some reading.
"""

from collections.abc import Iterable, Iterator

from zonegw.database.store import Txn

_USES = b"dedup.used."
_MEMBERS = b"dedup.family."


def below(txn: Txn, prefix: bytes, after: str = "") -> Iterator[str]:
    """The rest of each key with this prefix."""
    rows = txn.scan("meta", prefix + after.encode() + b"\x00", prefix + b"\xff")
    return (key.removeprefix(prefix).decode() for key, _ in rows)


def _use(upload: bytes, family: str) -> bytes:
    return _USES + f"{upload.hex()}.{family}".encode()


def _member(family: str, key: str) -> bytes:
    return _MEMBERS + f"{family}.{key}".encode()


def lacking(txn: Txn, family: str, key: str, uploads: Iterable[bytes]) -> list[bytes]:
    """The rows that `add` would write."""
    rows = _member(family, key), *(_use(upload, family) for upload in uploads)
    return [row for row in rows if txn.get("meta", row) is None]


def add(txn: Txn, family: str, key: str, uploads: Iterable[bytes]) -> None:
    """The manifest with this key refers to packs of these uploads."""
    for row in lacking(txn, family, key, uploads):
        txn.put_row("meta", row, True)


def remove_member(txn: Txn, family: str, key: str) -> None:
    txn.delete("meta", _member(family, key))


def remove_use(txn: Txn, upload: bytes, family: str) -> None:
    txn.delete("meta", _use(upload, family))


def families(txn: Txn, upload: bytes) -> Iterator[str]:
    return below(txn, _use(upload, ""))


def members(txn: Txn, family: str) -> list[str]:
    """Their keys. A leader of release 0.2.0 leaves those of removed manifests."""
    return list(below(txn, _member(family, "")))


def all_uses(txn: Txn, after: str) -> Iterator[str]:
    """As UPLOAD.FAMILY."""
    return below(txn, _USES, after)


def all_members(txn: Txn, after: str) -> Iterator[str]:
    """As FAMILY.KEY."""
    return below(txn, _MEMBERS, after)
