"""The use cases on image data: upload, download, adoption and undelete."""

from raftreg.service.workers import Workers
from zonegw.blobs.subsystem import Blobs
from zonegw.data.backups import Backups
from zonegw.data.holds import Holds
from zonegw.data.image_data import ImageData
from zonegw.data.late_hashes import LateHashes
from zonegw.data.late_root_checks import LateRootChecks
from zonegw.data.store_names import StoreNames
from zonegw.data.undelete import Undelete
from zonegw.data.upload_steps import UploadSteps
from zonegw.database import restrictions
from zonegw.database.subsystem import Database
from zonegw.images.images import Images
from zonegw.key_manager.signatures import Certificates
from zonegw.subsystem import Subsystem
from zonegw.sync.zones import Zones


class DataUseCases(Subsystem):
    """The subsystem that builds the use cases on image data, and hashes data that were adopted in place.

    `adopted` is the set to which `Reclaim` adds the keys of such data.
    """

    def __init__(
        self, db: Database, blobs: Blobs, images: Images, zones: Zones, adopted: set[str], certificates: Certificates
    ) -> None:
        config = db.config
        own = blobs.own_stores
        ledger = blobs.ledger
        self._db = db
        self.stores = StoreNames(
            own,
            zones.with_endpoints,
            blobs.machine.link.client,
            config.limits,
            lambda zone: restrictions.restricted_zone(db.store.committed(), zone),
        )
        self.image_data = ImageData(images, blobs, self.stores, config.inspection, certificates)
        self.undelete = Undelete(images, ledger.trash, blobs.deletions, own, ledger.garbage)
        self.backups = Backups(images, ledger.trash, blobs.machine.link.client.reaches, own)
        self.holds = Holds(images)
        self.late_hashes = LateHashes(images, own, blobs.machine.findings, adopted)
        self.root_checks = LateRootChecks(db, images, own)
        uploads = UploadSteps(images, ledger, blobs.leases, self.stores, config.inspection)
        self.refused_sizes = uploads.refused_sizes
        blobs.steps.add(self.image_data, uploads)

    def workers(self) -> Workers:
        workers = self._db.at_leader({"root disks": self.root_checks.worker()})
        return workers | self.late_hashes.workers() if self._db.store.is_writable else {}
