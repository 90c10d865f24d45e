"""Records this zone's own writes in the catalogue's overlay, and keeps the indexes in step with what readers see."""

from collections.abc import Callable

from raftreg.service.known_time import known_time
from zonegw.database import (
    deleted_points,
    folding,
    former_names,
    listing,
    markers,
    overlay,
    prefetched,
    repair,
    schema,
    usage,
)
from zonegw.database.catalogue_reads import CatalogueReads, key_of
from zonegw.database.store import Txn, u64
from zonegw.database.table import UuidKey
from zonegw.records import Access, CreatePatch, Image, OverlayRow, Patch


class CatalogueWrites(CatalogueReads):
    """The methods of `Catalogue` that add, acknowledge, park and remove this zone's own writes in the overlay."""

    def __init__(
        self,
        *,
        zone: str | None = None,
        shows: Callable[[Access], bool] = lambda image: True,
        now_us: Callable[[], int] = known_time.now_us,
    ) -> None:
        """Create a catalogue of the images for which `shows` returns True, that is, those of the configured tenants.

        Other images are in the catalogue only until the changefeed has passed this zone's own writes to them. `zone`
        selects the index entries of an image, so callers that neither change nor list images can omit it.
        """
        super().__init__(zone)
        self.shows = shows
        self.now_us = now_us
        self._correction_listener: Callable[[Txn, str, Image | None, list[int]], None] = lambda *_: None

    def on_correction(self, listener: Callable[[Txn, str, Image | None, list[int]], None]) -> None:
        """Set the listener to call after writes to an image were parked, discarded or retried.

        It receives the transaction, the UUID, the image as readers saw it before, and the queue positions of the parked
        or discarded writes.
        """
        self._correction_listener = listener

    # Adding and removing writes.

    def add_create(self, txn: Txn, patch: CreatePatch) -> Image:
        """Add a pending create to the overlay, and return the new image. Its UUID must be unused.

        This is a faster form of `add_patch`.
        """
        row = overlay.empty()
        image = patch["image"]
        row["patches"].append(patch)
        txn.put_row(schema.OVERLAY, key_of(image["uuid"]), row)
        self._index(txn, None, image)
        return image

    def assign_number(self, txn: Txn, uuid: str, number: int) -> None:
        """Assign an image number to an image whose create is still pending."""
        key = key_of(uuid)
        known, row, before = self._rows(txn, key)
        if (create := overlay.pending_create(row)) is None:
            return
        create["image"]["number"] = number
        if known is None and row["base"] is None:  # readers see the same image as before
            txn.put_row(schema.OVERLAY, key, row)
            self._index_number(txn, before, None if before is None else before | {"number": number})
        else:
            self._save(txn, key, row, before)

    def add_patch(self, txn: Txn, uuid: str, patch: Patch) -> Image | None:
        """Add the patch of a new write to the overlay, and return the image as readers now see it."""
        key = key_of(uuid)
        _, row, before = self._rows(txn, key)
        row["patches"].append(patch)
        self._fold(txn, key, row)
        return self._save(txn, key, row, before)

    def restore_patch(self, txn: Txn, uuid: str, patch: Patch) -> None:
        """Put a write's patch back into the overlay, because a restored registry has lost the write."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        row = txn.row(schema.OVERLAY, key) or overlay.empty()
        overlay.restore(row, patch)
        self._fold(txn, key, row)
        self._save(txn, key, row, before)

    def requeue_patches(
        self, txn: Txn, uuid: str, parked: list[int], patches: list[Patch], own_versions: list[int]
    ) -> None:
        """Replace the patches of the parked writes at the queue positions `parked` by the `patches` of their retries.

        `own_versions` are the image versions that these writes had produced before their responses were lost.
        """
        key = key_of(uuid)
        before = self.get(txn, uuid)
        row = txn.row(schema.OVERLAY, key) or overlay.empty()
        self._remove(txn, key, row, parked)
        for patch in patches:
            overlay.insert_before_parked(row, patch)
            self._fold(txn, key, row)
        overlay.add_own_versions(row, own_versions)
        self._save(txn, key, row, before)
        self._correction_listener(txn, uuid, before, [])

    def remove_patches(self, txn: Txn, uuid: str, positions: list[int]) -> None:
        """Remove the patches of writes that are no longer pending or parked. `positions` must be in ascending order."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        if (row := txn.row(schema.OVERLAY, key)) is not None:
            self._remove(txn, key, row, positions)
            self._save(txn, key, row, before)
        self._correction_listener(txn, uuid, before, positions)

    def _remove(self, txn: Txn, key: UuidKey, row: OverlayRow, positions: list[int]) -> None:
        for position in positions:
            self._forget_folded(txn, key, row, position)
            overlay.remove(row, position)

    def withdraw(self, txn: Txn, uuid: str) -> None:
        """Remove an image whose create never reached the registry, with all its patches."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        for position, _ in list(txn.scan(schema.FOLDED, key, key + u64(2**64 - 1))):
            txn.delete(schema.FOLDED, position)
        txn.delete(schema.OVERLAY, key)
        self._index(txn, before, None)

    @staticmethod
    def _fold(txn: Txn, key: UuidKey, row: OverlayRow) -> None:
        """Merge patches to keep the overlay row small, and record the merged writes' positions in the table
        `folded`.
        """
        for position in folding.fold(row["patches"]):
            txn.put(schema.FOLDED, key + u64(position), b"")

    @staticmethod
    def _forget_folded(txn: Txn, key: UuidKey, row: OverlayRow, position: int) -> None:
        if any(folding.is_folded(patch) for patch in row["patches"]):
            txn.delete(schema.FOLDED, key + u64(position))

    # Responses of the registry.

    def acknowledge(
        self, txn: Txn, uuid: str, position: int, revision: int, version: int | None = None, image: Image | None = None
    ) -> None:
        """Record in the overlay that the registry applied the pending write at `position` as `revision`.

        `version` and `image` are the image's new version and record, if the response has them.
        """
        key = key_of(uuid)
        _, row, before = self._rows(txn, key)
        self._forget_folded(txn, key, row, position)
        merged = prefetched.merged(txn, image, self._zone) if image else image
        overlay.acknowledge(row, position, revision, version, merged)
        if row["base"] is not None and not self.shows(row["base"]):
            # The feed brings no change of this image that would remove the row, so `drop_outside` does.
            txn.put(schema.OUTSIDE, key, b"")
            row["acked"] = max(row["acked"], (self.position(txn) or (0, 0))[1] + 1)
        self._save(txn, key, row, before)

    def acknowledge_redundant_delete(self, txn: Txn, uuid: str, position: int, revision: int | None) -> None:
        """Acknowledge the pending delete at `position`, whose image the registry had already deleted.

        `revision` is that of the earlier delete, if known. The image stays hidden until the changefeed delivers that
        delete.
        """
        self.acknowledge(txn, uuid, position, revision or overlay.UNTIL_THE_FEED_HAS_IT)

    def park(self, txn: Txn, uuid: str, position: int) -> None:
        """Update the image's overlay after the write at `position` was parked, and notify the `on_correction`
        listener.
        """
        key = key_of(uuid)
        before = self.get(txn, uuid)
        row = txn.row(schema.OVERLAY, key)
        if row is not None:
            self._forget_folded(txn, key, row, position)
            overlay.park(row, position)
            self._drop_registered_create(txn, key, row)
            self._save(txn, key, row, before)
        self._correction_listener(txn, uuid, before, [position])

    def _drop_registered_create(self, txn: Txn, key: UuidKey, row: OverlayRow) -> None:
        if row["patches"] and (registered := self._registered(txn, key)) is not None:
            overlay.drop_registered_create(row, registered)

    # Rows and indexes. `Catalogue` uses these for the registry's changes too.

    def _rows(self, txn: Txn, key: UuidKey) -> tuple[Image | None, OverlayRow, Image | None]:
        """Return an image's stored registry version, its overlay row, and the combination of both that readers see."""
        known = self._registered(txn, key)
        row = txn.row(schema.OVERLAY, key)
        return known, row or overlay.empty(), overlay.effective(known, row)

    def _save(
        self, txn: Txn, key: UuidKey, row: OverlayRow, before: Image | None, *, reached: int | None = None
    ) -> Image | None:
        """Store an overlay row, update the indexes, and return the image as readers now see it.

        The row is deleted instead if the catalogue already includes all of its writes.
        """
        position = self.position(txn)
        revision = max(reached or 0, position[1] if position else 0)
        if overlay.drop_reached(row, revision):
            txn.delete(schema.OVERLAY, key)
            after = self._registered(txn, key)
        else:
            txn.put_row(schema.OVERLAY, key, row)
            after = overlay.effective(self._registered(txn, key), row)
        self._index(txn, before, after)
        return after

    def _index(self, txn: Txn, before: Image | None, after: Image | None) -> None:
        """Update the indexes, usage and other derived rows after readers' view of an image changed to `after`."""
        listing.reindex(txn, before, after, self._zone)
        usage.update(txn, before, after)
        if (before and before["visibility"] in former_names.OPEN_VISIBILITIES) or (
            after and after["visibility"] == "public"
        ):
            former_names.track_change(txn, before, after, self.get, self._zone)
        if before is not None and after is None:
            markers.remember(txn, before)
            deleted_points.remember(txn, before, self._zone)
        if before is not None and (after is None or after["owner"] != before["owner"]):
            repair.note_owner_change(txn, before, key_of(before["uuid"]))
        self._index_number(txn, before, after)

    @staticmethod
    def _index_number(txn: Txn, before: Image | None, after: Image | None) -> None:
        # Two images can have one number for a while, since a copy of this gateway's database may have used it too. The
        # number leads to the registered one, whose version is above 0.
        old_number = None if before is None else before["number"]
        number = None if after is None else after["number"]
        if (
            before
            and old_number is not None
            and old_number != number
            and txn.get(schema.NUMBERS, u64(old_number)) == key_of(before["uuid"])
        ):
            txn.delete(schema.NUMBERS, u64(old_number))
        if after and number is not None:
            holder = txn.get(schema.NUMBERS, u64(number))
            key = key_of(after["uuid"])
            if holder is None or (after["version"] and holder != key):
                txn.put(schema.NUMBERS, u64(number), key)
