"""The migration that moves certificate revocations into buckets, from the single row of releases up to 0.5.0.

Release 0.6.0 reads both forms, and writes both once it has reached the registry.
"""

import msgspec

from raftreg.credentials.revocations import BUCKETS, Revocation, RevocationList
from zonegw.database import schema
from zonegw.database.store import Txn, u64
from zonegw.database.subsystem import Database
from zonegw.sync.revocations import as_rows, stored_revocations


def unconverted(txn: Txn) -> list[Revocation]:
    """Return the revocations in the single row. Their signatures are not verified."""
    return msgspec.convert(txn.row(schema.REVOCATIONS) or [], list[Revocation])


def step(txn: Txn, _db: Database) -> bool:
    """Add the revocations of the single row, at most 1,024, to their buckets, and delete the row."""
    if listed := unconverted(txn):
        known = RevocationList(stored_revocations(txn))
        for revocation in listed:
            if not known.covers(revocation):
                known.put(revocation)
        if known.digest() != txn.row(schema.REVOCATIONS_DIGEST):
            for bucket in filter(known.bucket, range(BUCKETS)):
                txn.put_row(schema.REVOCATION_BUCKETS, u64(bucket), as_rows(known.bucket(bucket)))
            txn.set_row(schema.REVOCATIONS_DIGEST, known.digest())
    txn.delete(schema.REVOCATIONS)
    return True
