"""Catalogue: the gateway's copy of the registry's image metadata, with the overlay of this zone's pending writes.

Every method runs inside the caller's transaction. Readers see what `get` returns. The indexes, the table of image
numbers and the usage by project are kept in step with that view. The feed position is committed with the changes that
it covers, and never decreases within an epoch.

`Catalogue` inherits its queries from `catalogue_reads`, and the handling of this zone's writes from `catalogue_writes`.
This module adds what comes from the registry: the changefeed's changes, and bootstraps, which read all images.
"""

from itertools import islice
from typing import Any

from zonegw.database import authors, listing, overlay, prefetched, repair, schema
from zonegw.database.catalogue_reads import key_of as key_of
from zonegw.database.catalogue_writes import CatalogueWrites
from zonegw.database.store import Txn, uuid_text
from zonegw.database.table import StoredTable, UuidKey
from zonegw.records import Image, ImageChange, Location, Position


def _is_successor(image: Image, other: Image | ImageChange) -> bool:
    """Return whether `image` is a later, different image that reuses the UUID of `other`.

    A UUID becomes free again when its image's import from Glance is undone.
    """
    return image["number"] != other["number"] and image["revision"] > other["revision"]


def _is_as_new(image: Image, known: Image) -> bool:
    return _is_successor(image, known) or (image["version"] >= known["version"] and not _is_successor(known, image))


class Catalogue(CatalogueWrites):
    """The zone's copy of the registry's images, with its pending writes. Methods run in the caller's transaction."""

    # Changes from the registry.

    def apply_change(self, txn: Txn, change: ImageChange, acked: int | None = None) -> Image | None:
        """Apply a change from the changefeed to the catalogue. Return the former image if the change deleted it.

        An update doesn't replace a newer version. If a pending write of this zone made the change, pass its queue
        position as `acked` to acknowledge it too.
        """
        key = key_of(change["uuid"])
        known, row, before = self._rows(txn, key)
        if "actor" in change and (overlay.is_pending(row) or authors.has_parked(txn, key)):
            authors.record_change(txn, key, self.epoch(txn), change, change.get("time") or self.now_us())
        if change.get("deleted"):
            txn.delete(schema.CATALOGUE, key)
            overlay.mark_deleted(row, change["revision"])
            registered = None
        else:
            if acked is not None:
                self._forget_folded(txn, key, row, acked)
                overlay.acknowledge(row, acked, change["revision"], change["version"], change["image"])
            registered = self._put_newer(txn, key, known, change["image"])
            self._drop_registered_create(txn, key, row)
        if overlay.drop_reached(row, change["revision"]):
            txn.delete(schema.OVERLAY, key)
            self._index(txn, before, registered)
        else:
            self._save(txn, key, row, before, reached=change["revision"])
        return known if change.get("deleted") else None

    def has_successor(self, txn: Txn, change: ImageChange) -> bool:
        """Return whether the catalogue holds a later, different image with the UUID that `change` refers to.

        A bootstrap can deliver such an image before the changefeed delivers the change.
        """
        known = self._registered(txn, key_of(change["uuid"]))
        return known is not None and _is_successor(known, change)

    def remember_deleted(self, txn: Txn, uuid: str, rows_max: int) -> None:
        """Remember the UUID of a deleted image, because the registry refuses to reuse it.

        If more than `rows_max` UUIDs are then remembered, another UUID is forgotten.
        """
        txn.put(schema.DELETED, key_of(uuid), b"")
        if txn.count(schema.DELETED) > rows_max:
            # Evict the next key. Evicting the lowest would leave only high keys, and then drop nearly every new key at
            # once.
            other = next(txn.scan_after(schema.DELETED, key_of(uuid)), None) or next(txn.scan(schema.DELETED))
            txn.delete(schema.DELETED, other[0])

    def forget_deleted(self, txn: Txn, uuid: str) -> None:
        """Make a deleted image's UUID available again, because the image's import from Glance was undone."""
        txn.delete(schema.DELETED, key_of(uuid))

    def hide(self, txn: Txn, key: UuidKey) -> None:
        """Drop the rows of an image that can't be processed, and schedule a repair of the indexes."""
        had_image = txn.delete(schema.CATALOGUE, key)
        had_overlay = txn.delete(schema.OVERLAY, key)
        if had_image or had_overlay:
            repair.note_dropped(txn, key)

    def drop_corrupt(self, txn: Txn, table: StoredTable[UuidKey, Any], key: UuidKey) -> None:
        """Delete an image's corrupt row in `table` and its catalogue row, and schedule a repair of the indexes."""
        txn.delete(schema.CATALOGUE, key)
        txn.delete(table, key)
        repair.note_dropped(txn, key)
        listing.reindex(txn, None, self.get(txn, uuid_text(key)), self._zone)

    def leave_tenant_set(self, txn: Txn, uuid: str, revision: int) -> list[Image]:
        """Drop an image that the zone's tenants can't see as of `revision`. Return a list with its last version, if
        known.

        The image is not deleted, so its data stay. If this zone has writes to it that are pending, or were applied
        after `revision`, the list is empty, and `drop_outside` drops the image later.
        """
        key = key_of(uuid)
        before = self.get(txn, uuid)
        known = self._registered(txn, key)
        row = txn.row(schema.OVERLAY, key) or overlay.empty()
        txn.delete(schema.CATALOGUE, key)
        stays = overlay.is_pending(row) or row["acked"] > revision
        last = overlay.newest(known, row["base"])
        row["base"] = last if stays else None
        if stays:
            txn.put(schema.OUTSIDE, key, b"")
        self._save(txn, key, row, before, reached=revision)
        return [last] if last is not None and not stays else []

    def drop_outside(self, txn: Txn, revision: int, rows_max: int) -> list[Image]:
        """Drop and return the images of other tenants that were kept in the catalogue only for this zone's writes to
        them.

        An image is dropped once it has no pending write and the changefeed, which is at `revision`, has reached its
        acks. One call checks up to `rows_max` images.
        """
        dropped: list[Image] = []
        for key, _ in list(islice(txn.scan(schema.OUTSIDE), rows_max)):
            row = txn.row(schema.OVERLAY, key) or overlay.empty()
            if overlay.is_pending(row) or row["acked"] > revision:
                continue
            txn.delete(schema.OUTSIDE, key)
            shown = overlay.newest(self._registered(txn, key), row["base"])
            if shown is not None and not self.shows(shown):
                dropped += self.leave_tenant_set(txn, uuid_text(key), revision)
        return dropped

    def drop_unshown(self, txn: Txn, revision: int, after: bytes, rows: int) -> tuple[list[Image], bytes | None]:
        """Drop the images among the next `rows` catalogue rows that the changefeed, at `revision`, no longer includes.

        Returns them as `leave_tenant_set` does, and the key after which to continue or None at the end.
        """
        dropped: list[Image] = []
        batch, next_key = txn.page(schema.CATALOGUE, after, rows)
        for key, data in batch:
            if self.shows(txn.decode(schema.CATALOGUE, key, data)[1]):
                continue
            _, row, before = self._rows(txn, key)
            if row["deleted"]:  # the changefeed won't bring this zone's delete any more
                txn.delete(schema.CATALOGUE, key)
                self._save(txn, key, row | {"acked": revision}, before, reached=revision)
            else:
                dropped += self.leave_tenant_set(txn, uuid_text(key), revision)
        return dropped, next_key

    def drop_unshown_acks(self, txn: Txn, revision: int, after: bytes, rows: int) -> tuple[list[Image], bytes | None]:
        """Do what `drop_unshown` does for the next `rows` overlay rows, whose images may be known only from acks."""
        dropped: list[Image] = []
        batch, next_key = txn.page(schema.OVERLAY, after, rows)
        for key, _ in batch:
            known, row, before = self._rows(txn, key)
            if known is not None or not row["acked"]:
                continue
            if row["base"] is not None and not self.shows(row["base"]):
                dropped += self.leave_tenant_set(txn, uuid_text(key), revision)
            else:
                self._save(txn, key, row, before, reached=revision)
        return dropped, next_key

    def removed_locations(self, txn: Txn, image: Image) -> list[Location]:
        """Return the locations that the stored version of the image has and its newer version `image` lacks.

        Call this before `image` is stored. The list is empty if the two versions can't be compared.
        """
        key = key_of(image["uuid"])
        known = self._registered(txn, key)
        if known is None or known["version"] >= image["version"] or self.is_of_another_epoch(txn, key):
            return []
        if known["number"] != image["number"]:  # its import was undone, which deletes no data
            return []
        kept = {location["key"] for location in image["locations"]}
        return [location for location in known["locations"] if location["key"] not in kept]

    def put_bootstrapped(self, txn: Txn, image: Image) -> None:
        """Store an image that was read from the registry in bulk, as in a bootstrap, unless the catalogue has a newer
        version.
        """
        key = key_of(image["uuid"])
        before = self.get(txn, image["uuid"])
        self._put_newer(txn, key, self._registered(txn, key), image)
        listing_after = overlay.effective(self._registered(txn, key), txn.row(schema.OVERLAY, key))
        self._index(txn, before, listing_after)

    def replace(self, txn: Txn, uuid: str, image: Image | None) -> None:
        """Overwrite the stored registry version of an image, or delete it if `image` is None.

        The row keeps the number of the bootstrap pass that stored it.
        """
        key = key_of(uuid)
        before = self.get(txn, uuid)
        if image is None:
            txn.delete(schema.CATALOGUE, key)
        else:
            stored = txn.row(schema.CATALOGUE, key)
            pass_number = stored[0] if stored else self._pass(txn)
            txn.put_row(schema.CATALOGUE, key, (pass_number, image))
        self._index(txn, before, self.get(txn, uuid))

    def merge_prefetched(self, txn: Txn, uuid: str) -> None:
        """Update the image's stored locations after this zone has added or removed its prefetched copy."""
        key = key_of(uuid)
        known, row, before = self._rows(txn, key)
        if row["base"] is not None:
            self._save(txn, key, row | {"base": prefetched.merged(txn, row["base"], self._zone)}, before)
        if known is not None:
            self.replace(txn, uuid, prefetched.merged(txn, known, self._zone))

    def _put_newer(self, txn: Txn, key: UuidKey, known: Image | None, image: Image) -> Image:
        if known is None or _is_as_new(image, known) or self.is_of_another_epoch(txn, key):
            known = image
        txn.put_row(schema.CATALOGUE, key, (self._pass(txn), known))
        return known

    # Feed position and bootstrap.

    def advance(self, txn: Txn, position: Position) -> None:
        """Record that all changes up to `position` are applied."""
        current = self.position(txn)
        if current is not None and position < current:
            raise AssertionError(f"feed position would decrease from {current} to {position}")
        txn.set_row(schema.FEED_POSITION, position)

    def begin_epoch(self, txn: Txn, position: Position) -> None:
        """Clear the stored feed position if `position` is in another epoch, because the two can't be compared."""
        current = self.position(txn)
        if current is not None and current[0] != position[0]:
            txn.delete(schema.FEED_POSITION)

    def forget_epoch(self, txn: Txn, after: bytes, rows: int) -> bytes | None:
        """Remove the old epoch's acks from the next `rows` overlay rows, to prepare the bootstrap of a new epoch.

        Versions of different epochs can't be compared, so this also lets the bootstrap's images replace the stored
        images whatever their versions. Returns the key after which to continue, or None at the end.
        """
        txn.set_row(schema.FEED_EPOCH_PASS, self._pass(txn))
        batch, next_key = txn.page(schema.OVERLAY, after, rows)
        for key, data in batch:
            row = txn.decode(schema.OVERLAY, key, data)
            before = overlay.effective(self._registered(txn, key), row)
            overlay.forget_acks(row)
            self._save(txn, key, row, before)
        return next_key

    def is_of_another_epoch(self, txn: Txn, key: UuidKey) -> bool:
        """Return whether the stored image may be left over from an earlier epoch than that of the latest bootstrap.

        Its version then can't be compared with the registry's versions.
        """
        row = txn.row(schema.CATALOGUE, key)
        if row is None:
            return False
        stored_pass = row[0]
        current_pass = self._pass(txn)
        is_from_earlier_pass = stored_pass != current_pass
        return is_from_earlier_pass and current_pass == txn.row(schema.FEED_EPOCH_PASS)

    def begin_bootstrap(self, txn: Txn) -> None:
        """Start a new bootstrap pass, which reads all images from the registry. `find_unseen` later finds the images
        that this pass did not store again.
        """
        txn.set_row(schema.FEED_PASS, self._pass(txn) + 1)
        if self.position(txn) is None:  # what an unfinished pass has left may be of any epoch
            txn.set_row(schema.FEED_EPOCH_PASS, self._pass(txn))

    def present_pass(self, txn: Txn) -> int:
        """Return the number of the latest bootstrap pass, which is a full read of the registry's images. Each catalogue
        row is stored as [pass number, image].
        """
        return self._pass(txn)

    def find_unseen(self, txn: Txn, after: bytes, rows: int) -> tuple[list[UuidKey], bytes | None]:
        """Find the images among the next `rows` catalogue rows that the current full read of the registry's images
        (bootstrap pass) has not stored.

        Returns their keys, and the key after which to continue or None at the end.
        """
        current_pass = self._pass(txn)
        batch, next_key = txn.page(schema.CATALOGUE, after, rows)
        return [key for key, data in batch if txn.decode(schema.CATALOGUE, key, data)[0] != current_pass], next_key

    def forget(self, txn: Txn, key: UuidKey) -> list[Image]:
        """Drop an image that a resync did not find in the registry, and return a list with its last known version.

        Its data stay, since its absence doesn't prove that it was deleted. The list is empty if a delete by this zone
        was acked.
        """
        uuid = uuid_text(key)
        before = self.get(txn, uuid)
        known = self.registered(txn, uuid)
        if known is not None and not self.shows(known):
            self.leave_tenant_set(txn, uuid, 0)
            return [known]
        txn.delete(schema.CATALOGUE, key)
        self._index(txn, before, overlay.effective(None, txn.row(schema.OVERLAY, key)))
        return [] if known is None else [known]

    def find_acked_only(self, txn: Txn, after: bytes, rows: int) -> tuple[list[Image], bytes | None]:
        """Find the images among the next `rows` overlay rows that have no catalogue row, and are known only from the
        registry's responses to this zone's writes.

        Returns the images, and the key after which to continue or None at the end.
        """
        batch, next_key = txn.page(schema.OVERLAY, after, rows)
        bases = [(key, txn.decode(schema.OVERLAY, key, data)["base"]) for key, data in batch]
        images = [base for key, base in bases if base is not None and txn.get(schema.CATALOGUE, key) is None]
        return images, next_key

    def settle_overlay(self, txn: Txn, revision: int, after: bytes, rows: int) -> bytes | None:
        """Clean up the next `rows` overlay rows: remove the writes that a bootstrap at `revision` already includes.

        Returns the key after which to continue, or None at the end.
        """
        batch, next_key = txn.page(schema.OVERLAY, after, rows)
        for key, data in batch:
            row = txn.decode(schema.OVERLAY, key, data)
            registered = self._registered(txn, key)
            if registered is None and not row["acked"]:
                continue  # only pending writes, as in most rows after a long outage
            before = overlay.effective(registered, row)
            self._drop_registered_create(txn, key, row)
            if row["deleted"] and registered is None:
                row["acked"] = revision
            overlay.drop_reached(row, revision)
            self._save(txn, key, row, before, reached=revision)
        return next_key

    def _pass(self, txn: Txn) -> int:
        return txn.row(schema.FEED_PASS) or 0
