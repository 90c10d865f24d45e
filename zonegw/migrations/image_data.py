"""Migrations of the rows about image data: the trash, the manifests of deduplicated data, and required copies.

Each takes one step, because the workers that delete or copy data rely on the result from their start.
"""

from zonegw.blobs.ledger import manifests, trash
from zonegw.blobs.retention import Evidence, reasons
from zonegw.database import replicas, schema, usage
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, pack, uuid_text
from zonegw.database.subsystem import Database
from zonegw.stores.interface import is_key


def drop_stale_standings(txn: Txn, _db: Database) -> bool:
    """Remove each retention status in the trash that contradicts the row's retention period.

    After a downgrade, release 0.3.0 suspends and resumes periods without updating the status. The period is right, and
    decides alone in a row without a status (`trash.standing_of`).
    """
    field = pack("standing")
    for key in [key for key, packed in txn.scan(schema.GRAVES) if field in packed]:
        with skip_bad_record(f"a row of {schema.GRAVES}"):
            trashed = txn.required_row(schema.GRAVES, key)
            is_retained = bool(reasons(Evidence(trash.standing_of(trashed))))
            if is_retained != trash.is_last(trashed):
                del trashed["standing"]
                txn.put_row(schema.GRAVES, key, trashed)
    return True


def queue_manifests(txn: Txn, _db: Database) -> bool:
    """Queue the deleted and the unindexed manifests for garbage collection. Release 0.2.0 had no such queues.

    Garbage collection would delete the packs of a manifest that is neither indexed nor queued.
    """
    for stored_key in [key for key, _ in txn.scan(schema.MANIFESTS)]:
        with skip_bad_record(f"a row of {schema.MANIFESTS}"):
            key = stored_key.decode()
            row = manifests.get(txn, key) if is_key(key) else None
            if row is None:
                continue
            if row.is_deleted:
                manifests.DELETED.add(txn, row.store, bytes.fromhex(key))
            if row.size is not None and not row.is_indexed:
                manifests.UNINDEXED.add(txn, row.store, bytes.fromhex(key))
    return True


def fill_backlog(txn: Txn, db: Database) -> bool:
    """Add the copies that replication rules require to the backlog, unless an earlier release has done so.

    The releases 0.1.0 know no rules. Their gateways receive replicated images if they were unreachable when the feature
    level was raised. They also count the copies towards quotas, so the projects' usage is recounted.
    """
    if txn.get(schema.BACKLOG_SEARCHED) is not None:
        return True
    for uuid in [uuid_text(key) for key, packed in txn.scan(schema.CATALOGUE) if replicas.may_have_any(packed)]:
        with skip_bad_record("an image of the catalogue"):
            if key := replicas.backlog_key_if_missing(db.catalogue.registered(txn, uuid), db.config.zone):
                txn.put_row(schema.BACKLOG, key, True)
            image = db.catalogue.get(txn, uuid)
            usage.schedule_recount(txn, None if image is None else image["owner"])
    return True
