"""An index of which manifests may refer to the packs that an upload has written.

Manifests form *families*: the backups of one server's disk, or the copies of one image. A row states that a family uses
packs of an upload, so a further backup usually adds two rows, however many packs it uses. A surplus row only makes
garbage collection read more.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.database.table import CompoundKey, MetaTable


def keys_below(txn: Txn, table: MetaTable[bytes, Any], prefix: bytes, after: str = "") -> Iterator[str]:
    """Iterate over the keys of `table` that start with `prefix`, without that prefix, after the suffix `after`."""
    rows = txn.scan_after(table, prefix + after.encode(), prefix + b"\xff")
    return (key.removeprefix(prefix).decode() for key, _ in rows)


def _use(upload: bytes, family: str) -> bytes:
    return f"{upload.hex()}.{family}".encode()


def _member(family: str, key: str) -> bytes:
    return f"{family}.{key}".encode()


def missing_rows(
    txn: Txn, family: str, key: str, uploads: Iterable[bytes]
) -> list[tuple[MetaTable[CompoundKey, bool], bytes]]:
    """Return table and key of the index rows that are still missing for this manifest, and that `add` would write."""
    rows = [(schema.FAMILY_MEMBERS, _member(family, key))]
    rows += [(schema.PACK_USES, _use(upload, family)) for upload in uploads]
    return [(table, row_key) for table, row_key in rows if txn.get(table, row_key) is None]


def add(txn: Txn, family: str, key: str, uploads: Iterable[bytes]) -> None:
    """Record that the manifest `key` refers to packs that these `uploads` have written, and belongs to `family`: the
    backups of one server's disk, or the copies of one image.
    """
    for table, row_key in missing_rows(txn, family, key, uploads):
        txn.put_row(table, row_key, True)


def remove_member(txn: Txn, family: str, key: str) -> None:
    txn.delete(schema.FAMILY_MEMBERS, _member(family, key))


def remove_use(txn: Txn, upload: bytes, family: str) -> None:
    txn.delete(schema.PACK_USES, _use(upload, family))


def families(txn: Txn, upload: bytes) -> Iterator[str]:
    return keys_below(txn, schema.PACK_USES, _use(upload, ""))


def members(txn: Txn, family: str) -> list[str]:
    """Return the manifest keys of a family: the backups of one server's disk, or the copies of one image.

    The list may include removed manifests, because a manifest's row need not name its family.
    """
    return list(keys_below(txn, schema.FAMILY_MEMBERS, _member(family, "")))


def all_uses(txn: Txn, after: str) -> Iterator[str]:
    """Iterate over the index rows "UPLOAD.FAMILY" after `after`. Each means that a group of manifests (a family) uses
    packs of that upload.
    """
    return keys_below(txn, schema.PACK_USES, b"", after)


def all_members(txn: Txn, after: str) -> Iterator[str]:
    """Iterate over the index rows "FAMILY.KEY" after `after`. Each assigns a manifest to its group (its family)."""
    return keys_below(txn, schema.FAMILY_MEMBERS, b"", after)
