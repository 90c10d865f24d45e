"""Converts the table `undeleted`, in which release 32406e3 names the undeleted image that owns a data key.

That release had no groups, so the table is only in a machine's own LMDB environment. It is converted when that is
opened, and so before `zonegw group init` moves the rows of the other tables into a group.
"""

import lmdb

from zonegw.database import schema
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, unpack
from zonegw.records import OwnerRow

_TABLE = b"undeleted"
_TABLES_OF_IMAGES = (schema.CATALOGUE, schema.OVERLAY, schema.GRAVES, schema.UNSEEN)


def convert(env: lmdb.Environment, raw: lmdb.Transaction, txn: Txn) -> None:
    """Move the rows of the table, if it exists, to `schema.OWNERS`, and drop it. `txn` wraps the transaction `raw`.

    All migrations then begin again: the release creates the table at each start, and may have run since they did.
    """
    try:
        table = env.open_db(_TABLE, raw, create=False)
    except lmdb.NotFoundError:
        return
    with raw.cursor(table) as cursor:
        rows = [(bytes(key), bytes(packed)) for key, packed in cursor]
    for key, packed in rows:
        with skip_bad_record("a row of undeleted"):
            _set_owner(txn, key, unpack(packed)["uuid"])
    txn.delete(schema.ADOPTION)
    txn.delete(schema.MIGRATIONS)
    raw.drop(table, delete=True)


def _set_owner(txn: Txn, key: bytes, uuid: str) -> None:
    """Make the image the owner of the data, unless the image or the data are gone, or it has owned them before."""
    if all(txn.get(table, key_of(uuid)) is None for table in _TABLES_OF_IMAGES):
        return
    row = txn.row(schema.OWNERS, key)
    owners = [*row.get("before", ()), row["uuid"]] if row else []
    if uuid not in owners and txn.get(schema.GARBAGE, key) is None:
        txn.put_row(schema.OWNERS, key, OwnerRow(uuid=uuid, sha512=row["sha512"] if row else None, before=owners))
