"""Sends the withdrawals of access that a restored registry has lost, so that all zones learn of them again.

This zone enforces them meanwhile (`zonegw.database.access_caps`).
"""

import asyncio
import logging

from raftreg.model.feature_levels import WITHDRAWALS_LEVEL
from raftreg.service.human_values import first_names
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.problems import Problem
from raftreg.service.workers import Delays, Due, Worker
from zonegw.database import access_caps, level, metadefs, restrictions, schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, pages, uuid_text
from zonegw.database.subsystem import Database
from zonegw.database.table import UuidKey
from zonegw.errors import RegistryAway, RegistryRefused, StorageFull
from zonegw.images.metadefs import MetadefLink
from zonegw.images.writes import Changes, ImageWrites
from zonegw.records import Image

logger = logging.getLogger(__name__)

CAP_KEPT_S = 30 * 86_400
"""How long a cap that withholds nothing is kept: for writes that are resent late, and for restores of old backups."""
_PERIOD_S = 86_400.0
# The interval between two passes while a cap withholds access, or the catalogue is not current.
_RETRY_S = 5.0


class LostWithdrawals:
    """The leader's job that sends what the access caps withhold, and removes old caps.

    `wake` is set when the registry sends an image with more access than its cap allows, or all namespaces.
    """

    def __init__(self, db: Database, images: ImageWrites, registry: MetadefLink, wake: asyncio.Event) -> None:
        self._db = db
        self._store = db.store
        self._catalogue = db.catalogue
        self._images = images
        self._registry = registry
        self._wake = wake
        self.problem = Problem("withdrawals", logger, level=logging.ERROR, of_leader=True)

    def worker(self) -> Worker:
        return Worker(self._review_all, _PERIOD_S, self._wake, retry_on=(StorageFull,), retry=Delays(_RETRY_S, 60.0))

    async def _review_all(self) -> Due | None:
        withheld = []
        for rows in pages(self._store.read, schema.ACCESS_CAPS, self._store.limits.prune_batch_max):
            if not self._db.feed_state.is_current:
                return Due(_RETRY_S)
            with self._store.transaction() as txn:
                self._db.running_clock.save(txn)
                for key, _ in rows:
                    with skip_bad_record(f"the access cap of image {uuid_text(key)}"):
                        withheld += self._review(txn, key)
            await self._store.pause()
        read = self._store.read()
        obstacles = {image["uuid"]: text for image in withheld if (text := self._obstacle(read, image))}
        self.problem.set(_describe(obstacles) if obstacles else None)
        are_namespaces_due = await self._send_namespaces()
        return Due(_RETRY_S) if withheld or are_namespaces_due else None

    async def _send_namespaces(self) -> bool:
        """Send the withdrawals of access to metadata definitions, and return whether that must be repeated."""
        for metadef in metadefs.withheld(self._store.read()):
            try:
                await self._registry.set_metadef(metadef["namespace"], metadef["definition"], metadef["revision"])
            except RegistryRefused:  # a later decision overrides it, or this zone is restricted
                continue
            except RegistryAway:
                return True
        return False

    def _review(self, txn: Txn, key: UuidKey) -> list[Image]:
        """Send what a cap withholds, or remove the cap if it is old. Return its image if the cap withholds access."""
        uuid = uuid_text(key)
        cap = txn.required_row(schema.ACCESS_CAPS, key)
        image = self._catalogue.registered(txn, uuid)
        if image is not None and (capped := access_caps.applied(txn, key, image)) is not image:
            is_busy = self._catalogue.has_pending(txn, uuid) or self._catalogue.pending_create(txn, uuid)
            if not is_busy and "unregistered" not in image and not self._obstacle(txn, image):
                self._images.append_withdrawal(txn, image, _changes(image, capped), cap["revision"])
                logger.warning("withdrawing access to image %s that a restore has reopened", uuid, extra=STATE_CHANGE)
            return [image]
        now_ms = self._db.running_clock.now_ms()
        if "since_ms" not in cap:
            txn.put_row(schema.ACCESS_CAPS, key, cap | {"since_ms": now_ms})
        elif now_ms - cap["since_ms"] >= CAP_KEPT_S * 1000:
            txn.delete(schema.ACCESS_CAPS, key)
        return []

    def _obstacle(self, txn: Txn, image: Image) -> str | None:
        """Return why the registry would refuse this zone's withdrawal, with the remedy; None if it would accept it."""
        restricted = restrictions.restricted_zone(txn, self._images.zone)
        if restricted is not None and not restricted.controls(image):
            return "this zone is restricted; repeat the withdrawals in another zone, or with `raftreg image update`"
        if level.in_force(txn) < WITHDRAWALS_LEVEL:
            return f"that needs feature level {WITHDRAWALS_LEVEL}; run `raftreg level raise`"
        return None


def _describe(obstacles: dict[str, str]) -> str:
    return (
        f"the restored registry grants access that was withdrawn, to the images {first_names([*obstacles])}. This zone "
        f"refuses that access, but can't tell the registry: {next(iter(obstacles.values()))}"
    )


def _changes(image: Image, capped: Image) -> Changes:
    """Return the update that turns `image` into `capped`."""
    members = capped["members"]
    return Changes(
        set={name: capped[name] for name in ("owner", "visibility", "status") if capped[name] != image[name]},
        set_members={
            project: {"can_share": False} for project in members if members[project] != image["members"][project]
        },
        remove_members=[project for project in image["members"] if project not in members],
    )
