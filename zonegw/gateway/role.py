"""The parts of a gateway and what each of them needs, from the database up.

Every part is complete when its constructor returns. Nothing listens and nothing runs yet: `zonegw.main` adds the
listeners and starts `background`, and the simulator of `chaos` starts the tasks that it needs.
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from uuid import UUID, uuid4

from raftreg.service.age_clock import age_now
from zonegw.background import Background, Run
from zonegw.blobs.audit import Audit
from zonegw.blobs.checks import Checks
from zonegw.blobs.collector import Collector
from zonegw.blobs.dedup.steps import ManifestSteps
from zonegw.blobs.dedup.upkeep import Upkeep
from zonegw.blobs.deletions import Deletions
from zonegw.blobs.ingest import Ingest
from zonegw.blobs.leases import Leases
from zonegw.blobs.ledger import Ledger
from zonegw.blobs.ledger.arrivals import Arrivals
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.ledger.reclaim import Reclaim
from zonegw.blobs.ledger.staged import StagedData
from zonegw.blobs.ledger.trash import Trash
from zonegw.blobs.reader import Reader
from zonegw.blobs.scrub import Scrub
from zonegw.blobs.steps import Result, Step, Steps
from zonegw.blobs.unconfirmed_deletes import UnconfirmedDeletes
from zonegw.config.gateway import Config
from zonegw.copies.cache_management import CacheManagement
from zonegw.copies.conversion import Conversion
from zonegw.copies.copier import Copier
from zonegw.copies.lifecycle import DataLifecycle
from zonegw.copies.lost_data import LostData
from zonegw.copies.prefetch import Prefetch
from zonegw.copies.remote_uploads import RemoteUploads
from zonegw.copies.replicator import Replicator
from zonegw.copies.steps import CopySteps
from zonegw.data.image_data import ImageData
from zonegw.data.late_hashes import LateHashes
from zonegw.data.store_names import StoreNames
from zonegw.data.undelete import Undelete
from zonegw.data.upload_steps import UploadSteps
from zonegw.database import adoption, level, repair, usage
from zonegw.database.catalogue import POSITION_ROW, Catalogue
from zonegw.database.id_pool import IdPool
from zonegw.database.quarantine import Quarantine, skipped
from zonegw.database.running_clock import RunningClock
from zonegw.database.store import DamagedRow, Store, Txn
from zonegw.database.write_queue import WriteQueue
from zonegw.errors import GatewayError
from zonegw.gateway.process import Machine, wall_clock_us
from zonegw.gateway.status import Status
from zonegw.identity.copy_owners import CopyOwners
from zonegw.identity.unified_limits import UnifiedLimits
from zonegw.images.activity import Activity
from zonegw.images.images import Images
from zonegw.images.import_jobs import ImportJobs
from zonegw.images.metadefs import Metadefs
from zonegw.images.quotas import Quotas
from zonegw.images.remapping import Remapping
from zonegw.imports.imports import Imports
from zonegw.imports.job_steps import JobSteps
from zonegw.imports.runner import Runner
from zonegw.imports.web_download import WebDownload
from zonegw.imports.workspace import ImportEnvironment
from zonegw.notifications.notifier import CorrectingCatalogue, Notifier
from zonegw.sync.bulk_copy import BulkCopy
from zonegw.sync.catch_up import CatchUp
from zonegw.sync.damaged_rows import DamagedRows
from zonegw.sync.drainer import Drainer
from zonegw.sync.feed_consumer import FeedConsumer
from zonegw.sync.held_projects import HeldProjects
from zonegw.sync.history import History
from zonegw.sync.intake import Intake
from zonegw.sync.learning import Learning
from zonegw.sync.own_changes import OwnChanges
from zonegw.sync.pauses import Pauses
from zonegw.sync.retirement import Retirement
from zonegw.sync.retries import Retries
from zonegw.sync.revocations import Revocations
from zonegw.sync.sessions import Sessions
from zonegw.sync.tenant_set import TenantSet
from zonegw.sync.uplink import StatusSource, Uplink, renewed_certificate
from zonegw.sync.zones import Zones
from zonegw.takeover.copies import GlanceCopies

logger = logging.getLogger(__name__)


class Core:
    """One gateway without listeners, on the zone's database `store`; by default that is the machine's own. The keyword
    arguments are for simulations: time and randomness."""

    # The tables of which parts keep something in memory. A follower of a group reports their changes (`row_changed`).
    FOLLOWED = ("staged", "imports", "uploads", "catalogue", "overlay", "meta")

    def __init__(
        self, config: Config, uplink: Uplink, machine: Machine, store: Store | None = None, *,
        now_us: Callable[[], int] = wall_clock_us, clock: Callable[[], float] = time.monotonic,
        new_uuid: Callable[[], UUID] = uuid4,
    ) -> None:  # fmt: skip
        self.config = config
        self.uplink = uplink
        self.machine = machine
        limits, zone = config.limits, config.zone
        self.metrics = machine.metrics
        self.background = Background(limits)

        # Database.
        self.store = store or machine.store
        self.store.on_commit(self.metrics.commits.observe)
        self.store.on_lack(machine.cache.give_way)
        self.quarantine = Quarantine(self.store, limits, now_us)
        self.queue = WriteQueue(limits, now_us=now_us, clock=clock)
        reports = machine.reports
        notifier = Notifier(self.store, self.queue, reports, lambda: self.activity, now_us) if reports else None
        self.notifier = notifier
        catalogue = partial(CorrectingCatalogue, notifier) if notifier else Catalogue
        self.catalogue: Catalogue = catalogue(zone=zone, shows=uplink.shows, now_us=now_us)
        self.ids = IdPool(limits, clock=clock)
        self.garbage = Garbage(zone, now_us, lambda: self.feed.has_caught_up)

        # Clients.
        keystone, self.keystone_tokens = config.auth.keystone, machine.keystone_tokens
        asked = self.keystone_tokens.keystone if self.keystone_tokens else None
        self.unified_limits = UnifiedLimits(
            config.quotas, asked, keystone.service_type if keystone else "", self.store, config.projects
        )
        self.copy_owners = CopyOwners(self.store, self.catalogue, asked, config.projects, zone)

        # Image data: this zone's data stores, those of other zones, and the cache of their data.
        self.own_stores, self.interzone = machine.own_stores, machine.interzone
        self.cache, self.cached = machine.cache, machine.cached
        self.zones = Zones(self.store, uplink, limits, config.gateway)
        uplink.expect_zones(self.zones.count())
        self.stores = StoreNames(self.own_stores, self.zones.with_endpoints, self.interzone, limits)
        self.prefetch = Prefetch(self.store, self.catalogue, self.cache, self.cached, config, self._bring)

        # The ledger, and the ways in and out.
        self.trash = Trash(RunningClock(self.store, clock=clock), config.deletion)
        self.ledger = ledger = Ledger(
            Arrivals(zone, self.garbage, self.quarantine), StagedData(self.quarantine, self.garbage, limits),
            self.trash, self.garbage,
        )  # fmt: skip
        jobs = ImportJobs(self.quarantine, limits, notifier.import_changed if notifier else None)
        ask = machine.ask or self._take
        self.activity: Activity = Activity(self.store, ledger, jobs)
        self.leases = Leases(self.store, ledger.arrivals, jobs, machine.transfers.name)
        self.ingest = Ingest(machine.transfers, ask, lambda: self.leases.holders(self.store.committed()))
        self.checks = Checks(self.store, self.catalogue, self.own_stores, self.cache, machine.findings, ask)
        self.reader = Reader(self.store, self.own_stores, self.cache, self.checks)
        self.scrub = Scrub(self.store, machine.store, self.own_stores, self.checks, ask, config.scrub, now_us)
        self.upkeep = Upkeep(
            self.store, self.own_stores, machine.findings, ask, lambda: len(self.zones.endpoints(zone)) > 1
        )

        # What happens to image data when their metadata change.
        self.deletions = Deletions(
            self.store, self.catalogue, self.garbage, self.trash, uplink, self.quarantine, zone, limits,
            lambda: self.feed.current,
        )  # fmt: skip
        self.collector = Collector(
            self.store, self.garbage, self.own_stores, self.interzone, uplink, self.deletions, self.quarantine, limits
        )
        self.held = UnconfirmedDeletes(
            self.store, self.catalogue, self.queue, ledger, self.deletions, self.own_stores, uplink, ask,
            config.deletion,
        )  # fmt: skip
        reclaim = Reclaim(zone, self.catalogue, self.garbage, self.activity.staged)
        self.replicator = Replicator(self.store, self.catalogue, uplink, zone, self._bring)
        lifecycle = DataLifecycle(
            zone, self.garbage, self.deletions, reclaim, self.activity, self.cache, self.prefetch, self.replicator
        )  # fmt: skip

        # The registry: writes go up through the drainer, changes come down through the feed.
        self.retirement = Retirement(self.store, uplink, limits, now_us)
        self.revocations = Revocations(self.store, uplink, machine.holder, limits) if machine.holder else None
        self.level = level.Keeper(self.store, uplink)
        history = History(self.store, self.catalogue, uplink, clock=clock)
        uplink.on_position(history.compare)
        self.sessions = Sessions(
            self.store, self.queue, self.ids, self.catalogue, history, uplink, config, clock=clock, new_uuid=new_uuid
        )
        self.intake = Intake(self.store, self.catalogue, lifecycle, self.quarantine, limits)
        pauses = Pauses(self.store, clock)
        own = OwnChanges(self.store, self.queue, self.catalogue, self.intake, history, limits, pauses)
        self.drainer = Drainer(
            self.store, self.queue, self.ids, self.catalogue, uplink, self.sessions, lifecycle, self.quarantine,
            limits, self.metrics, own, pauses,
        )  # fmt: skip
        self.retries = Retries(
            self.store, self.queue, self.catalogue, self.quarantine, limits, on_queued=self.drainer.wake
        )
        tenants = TenantSet(frozenset(config.tenants), query_max_bytes=limits.tenants_query_max_bytes)
        learning = Learning(config, self.store, uplink, self.intake, tenants)
        self.held_projects = HeldProjects(self.store, self._take, ask)
        self.feed = FeedConsumer(
            self.store, self.catalogue, uplink, self.drainer, lifecycle, self.zones, tenants, self.intake, history,
            limits, own=own, pauses=pauses, clock=age_now if clock is time.monotonic else clock,
            copy=BulkCopy(
                self.store, self.catalogue, uplink.bulk, self.intake, lifecycle, zone, config.data_dir / "bulk-copy"
            ),
            learning=learning,
            catch_up=CatchUp(self.store, self.catalogue, uplink, self.intake, lifecycle.image_missing),
        )  # fmt: skip

        # Use cases.
        quotas = Quotas(self.unified_limits, self.catalogue, self.activity, self.store)
        self.images = Images(
            self.store, self.queue, self.ids, self.catalogue, self.drainer, lifecycle, self.activity, quotas,
            zone=zone, gateway=config.gateway, limits=limits, policy=config.policy, protections=config.protections,
            disk_formats=config.disk_formats, events=notifier, container_formats=config.container_formats,
            projects=config.projects, list_new_here=config.list_new == "here",
        )  # fmt: skip
        self.remapping = Remapping(self.images, config.auth.projects)
        self.cache_management = CacheManagement(self.images, self.cache, self.cached, self.prefetch)
        self.metadefs = Metadefs(
            self.store, self.catalogue, uplink, self.feed.reached, self.images.turns, config.policy, limits, notifier
        )  # fmt: skip
        self.image_data = ImageData(
            self.images, self.own_stores, self.ingest, self.reader, self.cache, self.stores, config.inspection
        )
        self.copier = Copier(self.images, self.ingest, self.reader, machine.copying)
        web = WebDownload(config.imports.web, limits)
        self.imports = Imports(
            self.images, self.activity, self.image_data, self.ingest, self.stores, web, config.imports, limits
        )
        self.runner = Runner(
            self.store, self.images, jobs, self.ingest, self.reader, self.image_data, web, limits, self.copier,
            ImportEnvironment(config.imports, config.inspection, limits, config.data_dir, self.cache.give_way),
        )  # fmt: skip
        self.remote_uploads = RemoteUploads(
            self.store, self.catalogue, self.own_stores, self.ingest, ledger, self.quarantine, limits, uplink,
            config.deletion,
        )  # fmt: skip
        self.glance_copies = GlanceCopies(self.store, self.ingest, ledger)
        self.steps = Steps(
            self.store, zone, self.leases, self.checks, self.scrub, self.held, self.imports, self.remote_uploads,
            self.image_data,
            UploadSteps(self.store, self.images, quotas, ledger, self.leases, self.stores, config.inspection),
            CopySteps(self.images, ledger.arrivals), self.glance_copies, learning,
            ManifestSteps(self.store, self.catalogue, zone),
            JobSteps(self.store, self.images, quotas, ledger, jobs, self.stores, config.imports),
            *([notifier] if notifier else []),
        )  # fmt: skip
        self.undelete = Undelete(self.images, self.trash, self.deletions, self.own_stores, self.garbage)
        self.orphans = Audit(self.store, self.catalogue, self.own_stores.listing(), self.garbage, limits)
        self.conversion = Conversion(self.images, self.ingest, ledger.arrivals, self.reader)
        self.lost_data = LostData(
            self.images, self.own_stores, machine.mounts, self.interzone, self.zones, limits, lambda: self.feed.current,
            self.conversion.after_repair,
        )  # fmt: skip
        self.late_hashes = LateHashes(self.images, self.own_stores, machine.findings, reclaim.adopted)
        self.status = Status(
            config, self.store, self.queue, self.ids, self.catalogue, self.feed, uplink, self.sessions,
            self.drainer, self.own_stores, self.cache, machine.authenticator, self.quarantine, self.background,
            self.lost_data, self.unified_limits, machine.holder, self.revocations, self.scrub, self.collector,
            self.held, self.upkeep, self.replicator, self.remapping, self.copy_owners,
            publisher=notifier.publisher if notifier else None,
        )  # fmt: skip

        if self.store.is_writable:
            self._begin()

    async def _take(self, step: Step[Result], /) -> Result:
        """A single gateway is its own leader."""
        return await self.steps.take(step)

    async def _bring(self, uuid: str, store: str | None) -> None:
        await self.copier.bring(uuid, store)

    def _begin(self) -> None:
        if not self.queue.is_parked_indexed(self.store.read()):
            self.quarantine.sweep("parked", self.retries.check)
        damaged = DamagedRows(self.store, self.catalogue, self.queue, self.quarantine, self.feed.fetch_lost_soon)
        self._recover_despite(damaged)

    def _recover_despite(self, damaged: DamagedRows) -> None:
        while True:
            try:
                with self.store.transaction() as txn:
                    return self._recover(txn)
            except DamagedRow as row:
                if not damaged.set_aside(row):
                    raise

    def _recover(self, txn: Txn) -> None:
        """Bring what earlier processes left behind into order, before the first request."""
        if self.store.was_copied(txn):
            # The original of a copied or restored data directory may still issue numbers of the same blocks.
            lost = self.ids.seal(txn, "store identity changed")
            logger.error("this store is a copy, or the rest of a group: %d IDs sealed, which others may issue", lost)
        self.queue.index_parked(txn)
        self.leases.recover(txn)
        usage.begin(txn, self.catalogue.all(txn))
        adoption.step(txn, self.catalogue, self.config.zone)

    def row_changed(self, table: str, key: bytes) -> None:
        """The leader of the group has changed a row of a table in FOLLOWED."""
        with suppress(GatewayError), skipped(f"a changed row of {table}"):
            if table == "meta":
                if key == POSITION_ROW:
                    self.feed.position_moved()
            elif table in ("catalogue", "overlay"):
                self.prefetch.follow(str(UUID(bytes=key)))
            else:
                self.activity.follow(self.store.read(), table, key)

    def tasks(self, status: StatusSource | None = None) -> dict[str, Run]:
        """The gateway's background tasks by name; none of them ever returns. Heartbeats report the `status`."""
        writer = self.store.writer
        tasks: dict[str, Run] = {"data stores": self.own_stores.watch, "prefetch": partial(writer, self.prefetch.run)}
        tasks |= {
            "lease": self.ingest.run,
            "absent stores": self.machine.mounts.await_returns,
            "imports": self.runner.run,
            "journals": self.copier.sweep,
            "deduplication": self.upkeep.run,
            "scrub": self.scrub.run,
            "forecast": self.status.forecast.run,
            "room": self.held.watch,
            "bulk copy": self.feed.remove_copied_files,
        }
        if self.keystone_tokens is not None:
            tasks["keystone"] = self.keystone_tokens.keystone.keep_logged_in
        if self.revocations is not None and (holder := self.machine.holder) is not None:
            tasks["renewal"] = partial(holder.run, partial(renewed_certificate, self.config, holder))
            revocations = self.revocations.run if self.store.is_writable else self.revocations.follow
            tasks["revocation list"] = partial(writer, revocations)
        if self.notifier is not None:
            tasks["reports of events"] = partial(self.notifier.reports.run, self.ingest.ask)
            if self.store.is_writable:
                tasks["notifications"] = partial(writer, self.notifier.publisher.run)
        if not self.store.is_writable:
            return tasks | {"mounts": self.machine.mounts.watch}
        if self.config.quotas.keystone:
            tasks["unified limits"] = partial(writer, self.unified_limits.run)
        if self.config.auth.projects:
            tasks["remapping"] = partial(writer, self.remapping.run)
        if self.config.auth.keystone is not None and self.config.auth.keystone.check_owners:
            tasks["check of owners"] = self.copy_owners.run
        tasks["uplink"] = partial(self.uplink.probe, status)  # no writer: a slow disk must not look like a lost link
        writers: dict[str, Run] = {
            "feed": self.feed.run,
            "feature level": self.level.run,
            "drainer": self.drainer.run,
            "zones": partial(self.zones.run, lambda: self.feed.current),
            "remote uploads": self.remote_uploads.run,
            "garbage": self.collector.remove,
            "far garbage": self.collector.withdraw,
            "staged data": self.imports.sweep,
            "leases": self.leases.run,
            "receipts": self.leases.drop_receipts,
            "held data": self.held.run,
            "deletions": self.deletions.run,
            "replicator": self.replicator.run,
            "retries": self.retries.run,
            "late hashes": self.late_hashes.run,
            "conversion": self.conversion.run,
            "lost data": self.lost_data.run,
            "lost data in remote stores": self.lost_data.run_remote,
            "adoption": partial(adoption.run, self.store, self.catalogue, self.config.zone),
            "repair of the index": partial(repair.run, self.store, self.catalogue.get, self.config.zone),
        }
        return tasks | {name: partial(writer, run) for name, run in writers.items()}
