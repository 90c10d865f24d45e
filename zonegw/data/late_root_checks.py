"""Applies the check of `zonegw.data.root_disks` to the backups that no upload has checked.

Those are backups of earlier releases, imported images, and images that were labelled as backups after their upload.
"""

import logging

from raftreg.model.server_disks import NOVA_REFUSAL
from raftreg.service.workers import Due, Worker
from zonegw.access.identity import Identity
from zonegw.blobs.stores import OwnStores
from zonegw.data import root_disks
from zonegw.database import listing, schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.subsystem import Database
from zonegw.errors import GatewayError
from zonegw.images.images import Images
from zonegw.images.scan import images_in
from zonegw.images.writes import Changes, Request
from zonegw.records import Image

logger = logging.getLogger(__name__)

_PERIOD_S = 86_400.0
# The delay of a pass while the catalogue is not current.
_POLL_S = 60.0
# The delay after a pass that could not read a backup.
_RETRY_S = 3600.0
_REQUEST = Request(Identity("zonegw", "", frozenset()))


class LateRootChecks:
    """The leader's daily pass over the zone's own backups that have changed since the last complete pass."""

    def __init__(self, db: Database, images: Images, own: OwnStores) -> None:
        self._db = db
        self._store = db.store
        self._images = images
        self._own = own

    def worker(self) -> Worker:
        return Worker(self._check_all, _PERIOD_S)

    async def _check_all(self) -> Due | None:
        position = self._db.catalogue.position(self._store.read())
        if position is None or not self._db.feed_state.is_current:
            return Due(_POLL_S)
        epoch, revision = self._store.read().row(schema.ROOT_DISKS_CHECKED) or (0, 0)
        checked_revision = revision if epoch == position[0] else 0
        is_complete = True
        async for image in images_in(self._images, listing.EVERY):
            if image["revision"] > checked_revision and self._is_unmarked_backup(image):
                try:
                    with skip_bad_record(f"the root disk of backup {image['uuid']}"):
                        await self._check(image)
                except (GatewayError, OSError) as error:
                    logger.info("backup %s will be checked later for what Nova would refuse: %s", image["uuid"], error)
                    is_complete = False
        if not is_complete:
            return Due(_RETRY_S)
        with self._store.transaction() as txn:
            txn.set_row(schema.ROOT_DISKS_CHECKED, position)
        return None

    def _is_unmarked_backup(self, image: Image) -> bool:
        # A change would keep the next pass of an unfinished import from Glance away from the image.
        is_own = image["home_zone"] == self._own.zone and "imported" not in image
        properties = image["properties"]
        return is_own and NOVA_REFUSAL not in properties and root_disks.needs_check(image["disk_format"], properties)

    async def _check(self, image: Image) -> None:
        here = [copy for copy in image["locations"] if (copy["zone"], copy["status"]) == (self._own.zone, "active")]
        data = await self._own.find_here(here[0]["store"], here[0]["key"], here[0]["size"]) if here else None
        if data is None or (refusal := await root_disks.read_refusal(data)) is None:
            return
        with self._store.transaction() as txn:
            if (current := self._db.catalogue.get(txn, image["uuid"])) is not None:
                self._images.check_changeable(txn, current)
                changes = Changes(root_disks.refusal_attributes(refusal))
                self._images.append_update(txn, _REQUEST, current, changes, conditional=False)
