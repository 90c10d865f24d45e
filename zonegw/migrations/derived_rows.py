"""Migrations that complete the indexes and sums which older releases did not keep, or not in every case."""

from uuid import UUID

from zonegw.database import learnt_projects, schema, usage
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database

# Projects per step; a step takes some milliseconds.
STEP_PROJECTS = 1000


def index_parked(txn: Txn, _db: Database) -> bool:
    """Complete the index of parked writes by image. It takes one step, because every write of a client reads it."""
    if txn.count(schema.PARKED) != txn.count(schema.PARKED_IMAGES):
        for position, packed in txn.scan(schema.PARKED):
            with skip_bad_record(f"a row of {schema.PARKED}"):
                write = txn.decode(schema.PARKED, position, packed)["write"]
                txn.put(schema.PARKED_IMAGES, UUID(write["uuid"]).bytes + position, b"")
    return True


def count_usage(txn: Txn, db: Database) -> bool:
    """Count the usage of all projects, unless the database has it. It takes one step, because quotas depend on it.

    Running recounts begin again, since the releases 0.1.0 change images without adjusting them.
    """
    if txn.get(schema.USAGE_COUNTED) is None:
        for key, _ in list(txn.scan(schema.USAGE)):
            txn.delete(schema.USAGE, key)
        for image in db.catalogue.all(txn):
            usage.update(txn, None, image)
        txn.put(schema.USAGE_COUNTED, b"", b"")  # without it, release 0.6.0 would count again
    usage.restart_recounts(txn)
    return True


def match_project_uses(txn: Txn, _db: Database) -> bool:
    """Match the recorded uses to the learnt projects, which releases up to 0.5.0 add and remove without them.

    A project without a recorded use counts as used now.
    """
    requested = {key for key, _ in txn.scan(schema.LEARNT_PROJECTS)}
    used = {key for key, _ in txn.scan(schema.LEARNT_USES)}
    unmatched = sorted(requested ^ used)
    for key in unmatched[:STEP_PROJECTS]:
        if key in requested:
            txn.put_row(schema.LEARNT_USES, key, learnt_projects.clock_s(txn))
        else:
            txn.delete(schema.LEARNT_USES, key)
    return len(unmatched) <= STEP_PROJECTS
