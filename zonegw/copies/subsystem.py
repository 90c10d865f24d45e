"""Builds the copier and the components that use it, such as prefetch, replication and repair."""

from typing import Annotated

from raftreg.model.api_schema import Count
from raftreg.service.figures import Figure
from raftreg.service.limit_use import Limit
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.blobs.subsystem import Blobs
from zonegw.copies.cache_management import CacheManagement
from zonegw.copies.conversion import Conversion
from zonegw.copies.copier import Copier, RunningCopies
from zonegw.copies.findings import Findings
from zonegw.copies.health_report import HealthReporter
from zonegw.copies.holdings import HeldImages, HoldingsStatus
from zonegw.copies.lifecycle import DataLifecycle
from zonegw.copies.lost_data import LostData
from zonegw.copies.orders import Orders, RunningOrders
from zonegw.copies.remote_reads import RemoteReads
from zonegw.copies.remote_uploads import RemoteUploads
from zonegw.copies.resumable_uploads import ResumableUploads
from zonegw.copies.retention_limits import RetentionLimits
from zonegw.copies.rollouts import Rollouts
from zonegw.copies.seeding import Seeding
from zonegw.copies.spot_checks import SpotChecks
from zonegw.copies.steps import CopySteps, totals
from zonegw.database.subsystem import Database
from zonegw.identity.copy_owners import CopyOwners
from zonegw.images.images import Images
from zonegw.subsystem import Subsystem
from zonegw.sync.subsystem import Sync


class CopiesStatus(HoldingsStatus):
    """The figures of this zone's copies of images."""

    copied_image_bytes: Annotated[
        Count,
        Figure(
            "The total size of the images that the zone has copied from other zones, in bytes.",
            metric="copied_image_bytes",
        ),
    ]
    copied_link_bytes: Annotated[
        Count,
        Figure(
            "The bytes that were actually transferred for the images in `copied_image_bytes`.",
            metric="copied_link_bytes",
        ),
    ]
    images_lacking_data: Annotated[
        Count,
        Figure(
            "The number of copies that this zone should hold, but whose data are missing.",
            metric="images_lacking_data",
            of_leader=True,
        ),
    ]


class Copies(Subsystem):
    """The subsystem that makes, checks and repairs the copies of images in this zone.

    Prefetch and the replicator come from `lifecycle`, which is built earlier and records wanted copies before the
    copier exists.
    """

    def __init__(
        self,
        db: Database,
        blobs: Blobs,
        sync: Sync,
        images: Images,
        lifecycle: DataLifecycle,
        copying: RunningCopies,
        orders: RunningOrders,
        owners: CopyOwners,
    ) -> None:
        self._db = db
        self.prefetch = lifecycle.prefetch
        self.replicator = lifecycle.replicator
        self._uncopied = blobs.uncopied
        self.copier = Copier(images, blobs.ingest, blobs.reader, copying)
        self.kept_bounds = RetentionLimits(db, blobs, images.quotas, sync.uplink)
        self.remote_uploads = RemoteUploads(db, blobs, sync.uplink)
        self.remote_reads = RemoteReads(db, blobs, sync.uplink)
        self.orders = Orders(self.copier, self.remote_uploads, orders)
        self.resumable_uploads = ResumableUploads(self.remote_uploads, copying.journals, blobs.own_stores)
        self.conversion = Conversion(images, blobs.ingest, blobs.ledger.arrivals, blobs.reader)
        self.spot_checks = SpotChecks(db, blobs.own_stores, blobs.ledger.trash)
        self.lost_data = LostData(
            images, blobs.own_stores, blobs.machine.mounts, self.copier, sync.zones, db.feed_state, self.spot_checks
        )
        self.doubts = HealthReporter(
            db.store, sync.uplink, self.spot_checks, owners, blobs.verified, blobs.last_copies.has_compared
        )
        self.findings = Findings(db, sync.uplink)
        lifecycle.on_replicated(self.spot_checks.note)
        lifecycle.on_replicated(owners.note)
        self.cache_management = CacheManagement(images, blobs.cache, blobs.machine.cached, self.prefetch)
        self.seeding = Seeding(blobs, self.copier)
        self.rollouts = Rollouts(db, blobs, self.prefetch, sync.uplink)
        self.held = HeldImages(db, self.prefetch, blobs.predecessors, sync.uplink)
        blobs.steps.add(
            self.remote_uploads, CopySteps(images, blobs.ledger.arrivals), self.prefetch, self.prefetch.spare
        )

    def workers(self) -> Workers:
        prefetch = self._db.writers(self.prefetch.workers(self.copier))
        writers = {
            "replicator": self.replicator.worker(self.copier, self.kept_bounds),
            "deleted backups": self._uncopied.worker(self.kept_bounds.limit_bytes),
            "remote uploads": self.remote_uploads.worker(),
            "conversion": self.conversion.worker(),
            **self.lost_data.workers(),
            **self.spot_checks.workers(),
            "doubts": self.doubts.worker(),
            "findings": self.findings.worker(),
            "rollouts": self.rollouts.worker(),
            "holdings": self.held.worker(),
        }
        return {"journals": self.copier.worker(), **prefetch, **self._db.at_leader(writers)}

    def document(self) -> CopiesStatus:
        copied = totals(self._db.store.committed())
        lacking = self.lost_data.count
        return {
            "copied_image_bytes": copied.image_bytes,
            "copied_link_bytes": copied.link_bytes,
            "images_lacking_data": lacking,
            **self.held.document(),
        }

    def problems(self) -> list[Problem]:
        parts = (self.lost_data, self.replicator, self.findings, self.kept_bounds, self.held, self.prefetch)
        return [part.problem for part in parts]

    def limits(self) -> list[Limit]:
        parts = (self.findings, self.kept_bounds, self.remote_uploads, self.prefetch.spare)
        return [*(part.limit for part in parts), *self.prefetch.limits()]
