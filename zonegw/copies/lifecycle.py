"""Data lifecycle: what happens to image data when their metadata change.

Use cases, drainer and feed consumer call it in the transaction of the change, so that a crash can neither leak data nor
remove data that an image still owns. Removal itself happens after the commit, in the background.
"""

import logging
from collections.abc import Callable
from functools import partial

from raftreg.service.logs import STATE_CHANGE
from raftreg.service.printing import printable
from zonegw.blobs.keys import borrowed, is_borrowed, is_valid
from zonegw.blobs.ledger import owners, prefetched_copies
from zonegw.blobs.ledger.reclaim import Reclaim
from zonegw.blobs.subsystem import Blobs
from zonegw.copies.prefetch import Prefetch
from zonegw.copies.replicator import Replicator
from zonegw.database import former_names, key_users, prefetched, replicas, restrictions, rotation, schema
from zonegw.database.catalogue import key_of
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.images.activity import Activity
from zonegw.records import Actor, Image, Location, key_to_delete
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)


class DataLifecycle:
    """Keeps image data consistent with metadata changes.

    That covers this zone's stores, its cache, and its uploads to other zones.
    """

    def __init__(self, db: Database, blobs: Blobs, activity: Activity, uplink: Uplink) -> None:
        self._zone = db.config.zone
        self._activity = activity
        self._cache = blobs.cache
        self._garbage = blobs.ledger.garbage
        self._deletions = blobs.deletions
        self._trash = blobs.ledger.trash
        self._catalogue = db.catalogue
        self._last_copies = blobs.last_copies
        self._other_users = blobs.other_users
        self._unseen = blobs.unseen
        self._unregistered = blobs.ledger.unregistered
        self._own = blobs.own_stores
        self.reclaim = Reclaim(self._zone, db.catalogue, self._garbage, blobs.ledger.staged)
        self.prefetch = Prefetch(db, blobs, uplink)
        self._cached = blobs.machine.cached
        self.replicator = Replicator(db.store, db.catalogue, uplink, self._zone)
        self._deletes_keys = db.config.key_manager is not None
        self._on_replicated: list[Callable[[Image], None]] = []

    def on_replicated(self, listener: Callable[[Image], None]) -> None:
        """Register `listener` to be called with each version of a replicated image that the registry sends."""
        self._on_replicated.append(listener)

    # This zone's own writes.

    def delete_acknowledged(self, txn: Txn, uuid: str) -> None:
        """Discard the staged data and cancel the import of an image that is gone or whose deletion is queued.

        The image's stored data stay, because the registry may still refuse the deletion.
        """
        self._activity.image_deleted(txn, uuid)

    def own_delete_done(self, txn: Txn, image: Image, *, is_registered: bool = True) -> None:
        """Release the data of an image whose deletion by this zone is now final.

        Data that this zone uploaded to other zones are removed there too, unless a replication rule protects them.
        A backup without a copy stays there too, if it `is_registered`: that zone then gets the delete, and retains it.
        """
        former_names.forget(txn, image["uuid"])
        self._deletions.image_deleted(txn, self._unregistered.merge_into_deleted(txn, image))
        remote = (
            location
            for location in image["locations"]
            if location["zone"] != self._zone
            and not replicas.is_protected(image, location["zone"])
            and not (is_registered and self._trash.uncopied_ms(image, [location]))
        )
        by_rule = replicas.of(image)  # these zones fetch their copies themselves
        self._garbage.discard(
            txn,
            (
                location
                for location in remote
                if "placed_by" in location or not (location["zone"] in by_rule or "prefetched" in location)
            ),
        )

    def prefetched_changed(self, txn: Txn, image: Image, location: Location | None) -> None:
        """Record `location` as the image's prefetched copy in this zone, or remove that copy if `location` is None."""
        reason = "the copy was replaced" if location else "it was removed from its image"
        prefetched_copies.replace(txn, self._catalogue, self._garbage, image, location, reason)
        txn.after_commit(self.prefetch.scan)

    def data_named(self, txn: Txn, keys: list[str]) -> None:
        """Record that a queued write refers to these data keys, so the registry may know of them from now on."""
        txn.after_commit(partial(self._garbage.note_named, keys))
        self.reclaim.note_named(txn, keys)

    def withdrawn(self, txn: Txn, image: Image) -> None:
        """Release the data of an image that was deleted before any of its writes was sent to the registry.

        The data can be removed without asking the registry, unless they belonged to another image before.
        """
        keys = [location["key"] for location in image["locations"]]
        self._garbage.note_withdrawn([key for key in keys if not owners.had_another(txn, key)])
        self.own_delete_done(txn, image, is_registered=False)

    def write_refused(self, txn: Txn, locations: list[Location]) -> None:
        """Discard the data at new `locations`, because the write that adds them was refused and dropped.

        A prefetched copy that the write would have made permanent stays.
        """
        for location in locations:
            own = (
                prefetched.location(txn, owners.owner(txn, location["key"]) or "")
                if is_valid(location["key"])
                else None
            )
            if (
                own is None or own["key"] != location["key"]
            ):  # A prefetched copy that was to become permanent stays as it is.
                self._garbage.discard(txn, [location])

    def copy_refused(self, txn: Txn, uuid: str, locations: list[Location]) -> bool:
        """Handle new copies that the registry refused because the image is missing or its home zone unreachable.

        Return whether the refused write can be dropped, because the ledger still tracks the data, or the image no
        longer owns them.
        """
        if any(location["zone"] != self._zone for location in locations):
            return False
        retained = {location["key"] for location in self._catalogue.retained_locations(txn, uuid)}
        rest = [
            location
            for location in locations
            if location["key"] not in retained and owners.owner(txn, location["key"]) == uuid
        ]
        txn.after_commit(self._unseen.wake)
        image = self._catalogue.get_if_intact(txn, key_of(uuid))
        if rest and image is not None and replicas.is_protected(image, self._zone):
            return self._retain(txn, image, rest)
        return not rest

    # Changes from the registry.

    def image_arriving(self, txn: Txn, image: Image, *, in_new_epoch: bool = False) -> Image:
        """Prepare an image from the registry for the catalogue: add the local copies that the registry lacks."""
        self._recheck_if_unseen(txn, image)
        if self._deletes_keys:
            key_users.record(txn, image)
        image = prefetched.record_and_merge(txn, image, self._zone)
        if (merged := self._unregistered.merge_into(txn, image, in_new_epoch=in_new_epoch)) is not image:
            txn.after_commit(self._unseen.wake)
        return merged

    def _recheck_if_unseen(self, txn: Txn, image: Image) -> None:
        if txn.get(schema.UNSEEN, key_of(image["uuid"])) is not None:
            txn.after_commit(self._unseen.wake)

    def image_deleted(self, txn: Txn, image: Image, by: Actor, *, has_namesake: bool) -> None:
        """Release this zone's data of an image whose tombstone has arrived in the changefeed.

        `by` is the actor that deleted the image, as the registry identified it by certificate. `has_namesake` means
        that a different image with this UUID was created here, which the registry doesn't have.
        """
        is_trusted = by.get("admin") or by.get("zone") in (self._zone, image["home_zone"] or self._zone)
        self._recheck_if_unseen(txn, image)
        former_names.forget(txn, image["uuid"])
        self._deletions.image_deleted(
            txn, self._unregistered.merge_into_deleted(txn, image), by_stranger=not is_trusted
        )
        self._last_copies.backup_changed(txn, image)
        txn.after_commit(partial(self._other_users.image_deleted, image))
        rotation.record_deleted(txn, self._catalogue, image)
        if self._deletes_keys:
            key_users.record(txn, image)  # it may have arrived before the key manager was set
        if image["home_zone"] == self._zone != by.get("zone") and (key := key_to_delete(image["properties"])):
            logger.warning(
                "encryption key %.80s of image %s stays, unless the zone that deleted the image uses the same Barbican",
                printable(key),
                image["uuid"],
                extra=STATE_CHANGE,
            )
        if not has_namesake:
            self._activity.image_deleted(txn, image["uuid"])
        txn.after_commit(partial(self._cache.forget, image["uuid"], image["locations"]))
        txn.after_commit(partial(self.prefetch.image_changed, image))

    def import_undone(self, txn: Txn, image: Image) -> None:
        """Update the ledger and the cache after an image's import from Glance was undone, which leaves no tombstone.

        Data that were used in place in Glance's stores belong to Glance alone again. Other data stay, without an image.
        """
        here = [location for location in image["locations"] if location["zone"] == self._zone]
        for location in here:
            if is_borrowed(location["key"]) and owners.owns(txn, image, location):
                owners.forget(txn, location["key"])
        self._unseen.image_missing(
            txn, image | {"locations": [location for location in here if not is_borrowed(location["key"])]}
        )
        self._activity.image_deleted(txn, image["uuid"])
        txn.after_commit(self._unseen.wake)
        txn.after_commit(partial(self.prefetch.image_changed, image))
        txn.after_commit(partial(self._cache.forget, image["uuid"], image["locations"]))

    def image_arrived(self, txn: Txn, uuid: str) -> None:
        """Update the ledger and the replication backlog after a version of the image has entered the catalogue.

        Both the changefeed and a full read of the catalogue call this.
        """
        self.reclaim.image_arrived(txn, uuid)
        self._other_users.image_arrived(txn, uuid)
        self.replicator.image_arrived(txn, uuid)
        if replicas.may_have_any(txn.get(schema.CATALOGUE, key_of(uuid))) and (image := self._catalogue.get(txn, uuid)):
            if image["home_zone"] == self._zone:
                rotation.record_order(txn, image)
            for listener in self._on_replicated:
                txn.after_commit(partial(listener, image))

    def image_changed(self, txn: Txn, image: Image) -> None:
        """Notify prefetch and the tracking of last copies that the changefeed has delivered a new version of the
        image.
        """
        txn.after_commit(partial(self.prefetch.image_changed, image))
        self._last_copies.backup_changed(txn, image)

    def locations_removed(self, txn: Txn, image: Image, locations: list[Location]) -> None:
        """Release this zone's stored data of `locations`, which were removed from an existing image.

        Cached data may now be the last copy, so `Pins.reconcile` decides about them.
        """
        here = [
            location for location in locations if location["zone"] == self._zone and owners.owns(txn, image, location)
        ]
        kept = {location["key"] for location in image["locations"]}
        lent = [location for location in here if borrowed(location["key"]) in kept]  # exported to Glance in place
        for location in lent:
            owners.forget(txn, location["key"])
        here = [location for location in here if location not in lent]
        # If the ledger doesn't know the replacement, the database was restored from an older copy. The data store may
        # be older too, and lack the new data.
        others = [
            location for location in image["locations"] if location["zone"] == self._zone and is_valid(location["key"])
        ]
        is_older = others and not any(owners.owner(txn, location["key"]) for location in others)
        is_retained = False
        if is_older and replicas.is_protected(image, self._zone):
            is_retained = self._retain(txn, image, here)
        if not is_retained:
            self._garbage.discard(txn, here, "the copy was replaced" if others else "it was removed from its image")
        if self._cached.get(image["uuid"]):
            txn.after_commit(self.prefetch.scan)

    def _retain(self, txn: Txn, image: Image, locations: list[Location]) -> bool:
        txn.after_commit(self._unseen.wake)
        return self._unregistered.add(txn, image | {"locations": locations}, image)

    def image_missing(self, txn: Txn, image: Image, *, in_new_epoch: bool = False) -> None:
        """Record that the image left the catalogue without a tombstone, so that its data stay accounted for.

        Either a resync did not find the image, or it belongs to a tenant that this zone does not serve.
        """
        self._unseen.image_missing(txn, image, in_new_epoch=in_new_epoch)
        has_copy = any(location["status"] == "active" for location in image["locations"])
        may_be_lost = not has_copy or (in_new_epoch and self._catalogue.shows(image))
        if image["size"] and may_be_lost and restrictions.restricted_zone(txn, self._zone):
            restrictions.spare_cached(txn, image["uuid"])
        txn.after_commit(partial(self.prefetch.image_changed, image))

    def resynced(self, *, in_new_epoch: bool) -> None:
        """Schedule new checks of this zone's data after the whole catalogue was read again from the registry."""
        if in_new_epoch:  # a restored registry names copies that were removed since
            self._own.misses += 1
        self._unseen.wake()
        self._last_copies.resynced()
        self._other_users.resynced()
        self.prefetch.scan()
