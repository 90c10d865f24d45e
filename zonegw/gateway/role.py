"""Builds the subsystems of a gateway for one role: single gateway, leader of a group, or follower.

Nothing listens and nothing runs yet: `zonegw.main` adds the listeners and starts `background`, and the simulator of
`chaos` starts the workers that it needs.
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from uuid import UUID, uuid4

from raftreg.service.workers import Worker, Workers
from zonegw.background import Background
from zonegw.blobs.subsystem import Blobs
from zonegw.config.gateway import Config
from zonegw.copies.lifecycle import DataLifecycle
from zonegw.copies.subsystem import Copies
from zonegw.data.subsystem import DataUseCases
from zonegw.database import level, schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import DamagedRow, Store, Txn
from zonegw.database.subsystem import Database
from zonegw.database.table import AnyTable
from zonegw.errors import GatewayError
from zonegw.gateway.machine import Machine, wall_clock_us
from zonegw.gateway.status import Status
from zonegw.identity.subsystem import Identities
from zonegw.images.activity import Activity
from zonegw.images.import_jobs import ImportJobs
from zonegw.images.subsystem import Metadata
from zonegw.imports.subsystem import Importing
from zonegw.key_manager.subsystem import KeyManager
from zonegw.migrations.subsystem import Migrations
from zonegw.notifications.subsystem import Notifications
from zonegw.sync.damaged_rows import CorruptRowHandler
from zonegw.sync.subsystem import Sync
from zonegw.sync.uplink import StatusSource, Uplink
from zonegw.takeover.copies import GlanceCopies

logger = logging.getLogger(__name__)


class Role:
    """The subsystems of a gateway for one role (single, leader or follower), built on the zone's database `store`.

    `store` defaults to the machine's local database. The keyword arguments let simulations control time and randomness.
    """

    # The tables that subsystems mirror in memory. A follower of a group reports their changes to `row_changed`.
    FOLLOWED = (schema.STAGED, schema.IMPORTS, schema.UPLOADS, schema.CATALOGUE, schema.OVERLAY, schema.META)

    def __init__(
        self,
        config: Config,
        uplink: Uplink,
        machine: Machine,
        store: Store | None = None,
        *,
        now_us: Callable[[], int] = wall_clock_us,
        clock: Callable[[], float] = time.monotonic,
        new_uuid: Callable[[], UUID] = uuid4,
    ) -> None:
        self.config = config
        self.uplink = uplink
        self.machine = machine
        self.store = store or machine.store
        self.store.on_commit(machine.metrics.commits.observe)
        self.background = Background(config.limits, reaches_registry=lambda: uplink.up)
        self.db = db = Database(config, self.store, uplink.shows, now_us, clock)
        self.migrations = Migrations(db, machine.holder)
        self.identity = Identities(db, machine.authenticator, machine.keystone_tokens)
        jobs = ImportJobs(db.quarantine, config.limits)
        self.blobs = blobs = Blobs(db, machine.blobs, uplink, jobs, machine.ask)
        self.activity = activity = Activity(self.store, blobs.ledger, jobs)
        self.notifications = events = Notifications(db, blobs, activity, machine.reports)
        lifecycle = DataLifecycle(db, blobs, activity, uplink)
        self.sync = sync = Sync(db, blobs, uplink, lifecycle, machine.holder, machine.metrics, new_uuid)
        self.metadata = Metadata(
            db, sync, lifecycle, activity, self.identity.unified_limits, events.notifier, blobs.predecessors
        )
        self.images = images = self.metadata.images
        self.key_manager = KeyManager(db, sync, images, blobs.ledger.trash, machine.barbican)
        self.data = DataUseCases(
            db, blobs, images, sync.zones, lifecycle.reclaim.adopted, self.key_manager.certificates
        )
        self.copies = Copies(
            db, blobs, sync, images, lifecycle, machine.copying, machine.orders, self.identity.copy_owners
        )
        self.importing = Importing(db, blobs, images, self.data, self.copies.copier)
        self.glance_copies = GlanceCopies(self.store, blobs)
        self.subsystems = (
            machine,
            db,
            self.migrations,
            sync,
            self.identity,
            blobs,
            events,
            self.metadata,
            self.key_manager,
            self.data,
            self.copies,
            self.importing,
        )
        self.status = Status(db, sync, blobs.own_stores, self.background, self.subsystems, machine.expiries.problem)
        if self.store.is_writable:
            self._begin()

    def _begin(self) -> None:
        db = self.db
        damaged = CorruptRowHandler(self.store, db.catalogue, db.queue, db.quarantine, self.sync.feed.fetch_lost_soon)
        while True:
            try:
                with self.store.transaction() as txn:
                    return self._recover(txn)
            except DamagedRow as row:
                if not damaged.set_aside(row):
                    raise

    def _recover(self, txn: Txn) -> None:
        """Prepare the database for the first request: give up its ID blocks if it was copied, recover the leases of
        uploads, and take the first step of each pending migration.
        """
        if self.store.was_copied(txn):
            # The original of a copied or restored data directory may still issue numbers of the same blocks.
            lost = self.db.ids.seal(txn, "store identity changed")
            logger.error(
                "this gateway's database was copied, restored, or recovered from a group: %d unused image numbers "
                "are discarded, because another gateway may issue them",
                lost,
            )
        self.blobs.leases.recover(txn)
        self.migrations.step(txn)

    def row_changed(self, table: AnyTable, key: bytes) -> None:
        """Update a follower's in-memory state after the leader has changed a row of a table in FOLLOWED."""
        with suppress(GatewayError), skip_bad_record(f"a changed row of {table}"):
            if table is schema.META:
                if key in (schema.FEED_POSITION.prefix, schema.BEFORE_NEW_LIST.prefix):
                    self.sync.feed.position_moved()
                elif key == schema.CATALOGUE_RESTRICTION.prefix:
                    self.copies.prefetch.scan()
            elif table in (schema.CATALOGUE, schema.OVERLAY):
                self.copies.prefetch.follow(str(UUID(bytes=key)))
            else:
                self.activity.follow(self.store.read(), table, key)

    def workers(self, status: StatusSource | None = None) -> Workers:
        """Return the workers of all subsystems and, at the leader, that of the heartbeats, which reports `status`.

        The heartbeats don't run as a `Store.writer`, because a slow disk must not look like a lost link.
        """
        workers = {name: worker for subsystem in self.subsystems for name, worker in subsystem.workers().items()}
        if self.store.is_writable:
            self.uplink.expect_level(level.last_reported(self.store.committed()))
            workers["uplink"] = Worker(partial(self.uplink.run_heartbeats, status), is_endless=True)
            workers["witness"] = self.uplink.witness.worker()
        return workers

    def start_workers(self, workers: Workers, on_fatal: Callable[[BaseException], None]) -> None:
        """Run workers until the role ends or the zone is retired. `on_fatal` gets an error that ends the process."""
        retirement = self.sync.retirement
        if not retirement.is_retired():
            self.background.start(workers | {"retirement": retirement.worker(self.background.cancel)}, on_fatal)
