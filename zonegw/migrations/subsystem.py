"""The list of migrations, and the subsystem that runs those which the zone's database has not completed."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress

from raftreg.credentials.holder import CertificateHolder
from raftreg.service.workers import Worker, Workers
from zonegw.database import schema
from zonegw.database.store import DamagedRow, Store, Txn
from zonegw.database.subsystem import Database
from zonegw.migrations import derived_rows, image_data, owners, revocations, term_index
from zonegw.subsystem import Subsystem

Step = Callable[[Txn, Database], bool]
"""A function that takes the next step of a migration, and returns whether the migration is complete."""

MIGRATIONS: Mapping[str, Step] = {
    "parked index": derived_rows.index_parked,
    "usage": derived_rows.count_usage,
    "project uses": derived_rows.match_project_uses,
    "revocation buckets": revocations.step,
    "owners": owners.step,
    "trash standings": image_data.drop_stale_standings,
    "manifest queues": image_data.queue_manifests,
    "replication backlog": image_data.fill_backlog,
}
"""Every migration by its stored name, in the order of their steps. None waits for another to complete."""


def _completed(txn: Txn) -> list[str]:
    with suppress(DamagedRow):  # every migration can be repeated
        return txn.row(schema.MIGRATIONS) or []
    return []


def pending(txn: Txn) -> list[str]:
    """Return the names of the migrations that the database has not completed."""
    completed = _completed(txn)
    return [name for name in MIGRATIONS if name not in completed]


async def wait_until_complete(store: Store) -> None:
    """Wait until the last step of every migration is committed."""
    while pending(store.committed()):  # noqa: ASYNC110 - once in the life of a database
        await asyncio.sleep(0.1)


class Migrations(Subsystem):
    """The subsystem that runs the pending migrations at the zone's leader.

    The constructor puts unconverted revocations into force in `holder`, since a follower may serve without a leader.
    """

    def __init__(self, db: Database, holder: CertificateHolder | None) -> None:
        self._db = db
        if holder is not None:
            holder.add_revocations(revocations.unconverted(db.store.read()))

    def step(self, txn: Txn) -> None:
        """Take the next step of each pending migration, and record those that are complete then."""
        term_index.prepare(txn)
        for name in pending(txn):
            if MIGRATIONS[name](txn, self._db):
                txn.set_row(schema.MIGRATIONS, [*_completed(txn), name])

    def workers(self) -> Workers:
        return self._db.at_leader({"migrations": Worker(self._complete), "term index": term_index.worker(self._db)})

    async def _complete(self) -> None:
        store = self._db.store
        while pending(store.read()):
            with store.transaction() as txn:
                self.step(txn)
            await store.pause()
