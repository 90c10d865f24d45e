"""Builds the copier and the components that use it, such as prefetch, replication and repair."""

from functools import partial
from typing import Any

from zonegw.blobs.subsystem import Blobs
from zonegw.copies.cache_management import CacheManagement
from zonegw.copies.conversion import Conversion
from zonegw.copies.copier import Copier, RunningCopies
from zonegw.copies.findings import Findings
from zonegw.copies.health_report import HealthReporter
from zonegw.copies.holdings import HeldImages
from zonegw.copies.lifecycle import DataLifecycle
from zonegw.copies.lost_data import LostData
from zonegw.copies.orders import Orders
from zonegw.copies.remote_reads import RemoteReads
from zonegw.copies.remote_uploads import RemoteUploads
from zonegw.copies.retention_limits import RetentionLimits
from zonegw.copies.rollouts import Rollouts
from zonegw.copies.seeding import Seeding
from zonegw.copies.spot_checks import SpotChecks
from zonegw.copies.steps import CopySteps, totals
from zonegw.database.subsystem import Database
from zonegw.identity.copy_owners import CopyOwners
from zonegw.images.images import Images
from zonegw.subsystem import Problems, Subsystem, Tasks
from zonegw.sync.subsystem import Sync


class Copies(Subsystem):
    """The subsystem that makes, checks and repairs the copies of images in this zone.

    Prefetch and the replicator come from `lifecycle`, which is built earlier and records wanted copies before the
    copier exists.
    """

    OF_LEADER = ("images_lacking_data", "public_images_held", "public_images_lacking")

    def __init__(
        self,
        db: Database,
        blobs: Blobs,
        sync: Sync,
        images: Images,
        lifecycle: DataLifecycle,
        copying: RunningCopies,
        owners: CopyOwners,
    ) -> None:
        self._db = db
        self.prefetch = lifecycle.prefetch
        self.replicator = lifecycle.replicator
        self.copier = Copier(images, blobs.ingest, blobs.reader, copying)
        self.kept_bounds = RetentionLimits(db, blobs, images.quotas, sync.uplink)
        self.remote_uploads = RemoteUploads(db, blobs, sync.uplink)
        self.remote_reads = RemoteReads(db, blobs, sync.uplink)
        self.orders = Orders(self.copier, self.remote_uploads)
        self.conversion = Conversion(images, blobs.ingest, blobs.ledger.arrivals, blobs.reader)
        self.lost_data = LostData(
            images, blobs.own_stores, blobs.machine.mounts, self.copier, sync.zones, db.feed_state
        )
        self.spot_checks = SpotChecks(db, blobs.own_stores, blobs.ledger.trash)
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

    def tasks(self) -> Tasks:
        prefetch = self._db.writers({"prefetch": partial(self.prefetch.run, self.copier)})
        writers: Tasks = {
            "replicator": partial(self.replicator.run, self.copier, self.kept_bounds),
            "remote uploads": self.remote_uploads.run,
            "conversion": self.conversion.run,
            "lost data": self.lost_data.run,
            "lost data in remote stores": self.lost_data.run_remote,
            "spot checks": self.spot_checks.run_stores,
            "spot checks of last copies": self.spot_checks.run_last_copies,
            "doubts": self.doubts.run,
            "findings": self.findings.run,
            "rollouts": self.rollouts.run,
            "holdings": self.held.run,
        }
        return {"journals": self.copier.delete_stale_journals, **prefetch, **self._db.at_leader(writers)}

    def document(self) -> dict[str, Any]:
        copied = totals(self._db.store.committed())
        lacking = self.lost_data.count
        return {
            "copied_image_bytes": copied.image_bytes,
            "copied_link_bytes": copied.link_bytes,
            "images_lacking_data": lacking,
            **self.held.document(),
        }

    def problems(self) -> Problems:
        return {"data": self.lost_data.problem or self.spot_checks.problem}

    def zone_problems(self) -> Problems:
        return {
            "replication": self.replicator.problem,
            "unlisted servers": self.findings.problem,
            "kept": self.kept_bounds.problem,
            "public images": self.held.problem,
        }
