"""Catalogue: the gateway's copy of the registry's image metadata, with the overlay of this zone's pending writes.

Every method runs inside the caller's transaction. Readers see what `get` returns. The indexes, the table of numbers and
the usage by project follow it. The feed position is written in the transaction of the changes up to it, and never
decreases within an epoch. The module is long because every change of these rows must update the indexes the same way.
"""

import time
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import islice
from uuid import UUID

from zonegw.database import folding, former_names, listing, markers, overlay, prefetched, repair, usage
from zonegw.database.decoded import DecodedImages
from zonegw.database.store import DamagedRow, Txn, u64, uuid_text
from zonegw.records import Access, CreatePatch, Image, ImageChange, Location, OverlayRow, Patch, Position

POSITION_ROW = b"feed.position"
_PASS = b"feed.pass"
_EPOCH_PASS = b"feed.epoch_pass"
# Size of the cache of `key_of`: a write needs the key of its image a dozen times.
_CACHED_KEYS_MAX = 4096


@lru_cache(_CACHED_KEYS_MAX)
def key_of(uuid: str) -> bytes:
    """Return the 16 bytes of a UUID, which are the image's key in the tables. Raises ValueError for an invalid UUID."""
    key = bytes.fromhex(uuid.replace("-", "")) if len(uuid) == 36 else b""
    return key if len(key) == 16 else UUID(uuid).bytes


def _is_successor(image: Image, other: Image | ImageChange) -> bool:
    """Return whether `image` is a later, different image that reuses the UUID of `other`, whose import was undone."""
    return image["number"] != other["number"] and image["revision"] > other["revision"]


def _is_as_new(image: Image, known: Image) -> bool:
    return _is_successor(image, known) or (image["version"] >= known["version"] and not _is_successor(known, image))


class Catalogue:
    """The zone's copy of the registry's images, with its pending writes. Methods run in the caller's transaction."""

    def __init__(
        self,
        *,
        zone: str | None = None,
        shows: Callable[[Access], bool] = lambda image: True,
        now_us: Callable[[], int] = lambda: time.time_ns() // 1000,
    ) -> None:
        """Create a catalogue of the images for which `shows` returns True, that is, those of the configured tenants.

        Other images are in the catalogue only while this zone's own writes to them are pending. `zone` selects the
        index entries of an image, so callers that don't change images can omit it.
        """
        self._zone = zone
        self.shows = shows
        self.now_us = now_us
        self._decoded = DecodedImages()
        self._correction_listener: Callable[[Txn, str, Image | None, list[int]], None] = lambda *_: None

    def on_correction(self, listener: Callable[[Txn, str, Image | None, list[int]], None]) -> None:
        """Set the listener to call after writes to an image were parked, discarded or retried.

        It receives the transaction, the UUID, the image as readers saw it before, and the queue positions of the parked
        or discarded writes.
        """
        self._correction_listener = listener

    # Reads.

    def get(self, txn: Txn, uuid: str) -> Image | None:
        """Return the image as readers see it, with this zone's pending writes applied; None if it doesn't exist."""
        key = key_of(uuid)
        return overlay.effective(self._registered(txn, key), txn.row("overlay", key))

    def shared(self, txn: Txn, uuid: str) -> Image | None:
        """Return the image as `get` does, but from a cache of decoded images. Readers share the result: don't modify
        it.
        """
        key = key_of(uuid)
        rows = txn.get("catalogue", key), txn.get("overlay", key)
        if (cached := self._decoded.get(key, rows)) is not None:
            return cached
        registered = None if rows[0] is None else txn.decode("catalogue", key, rows[0])[1]
        image = overlay.effective(registered, None if rows[1] is None else txn.decode("overlay", key, rows[1]))
        return None if image is None else self._decoded.keep(key, rows, image)

    def by_number(self, txn: Txn, number: int) -> Image | None:
        key = txn.get("numbers", u64(number))
        return None if key is None else self.get(txn, uuid_text(key))

    def walk(
        self,
        txn: Txn,
        scopes: list[bytes],
        sort: listing.SortKey,
        *,
        reverse: bool,
        after: bytes | None,
        value: bytes = b"",
    ) -> Iterator[tuple[bytes, str]]:
        """Yield (sort position, UUID) of the images in `scopes`, in the order of `sort`.

        Unlike `listing.walk`, this skips stale index entries that `repair` has yet to remove.
        """

        def fits(entry: tuple[bytes, str]) -> bool:
            if (image := self.shared(txn, entry[1])) is None or listing.place(image, sort) != entry[0]:
                return False
            return not set(scopes).isdisjoint(listing.image_scopes(image, self._zone))

        entries = listing.walk(txn, scopes, sort, reverse=reverse, after=after, value=value)
        return filter(fits, entries) if repair.is_due(txn) else entries

    def walk_numbers(self, txn: Txn, *, reverse: bool, after: bytes | None) -> Iterator[tuple[bytes, str]]:
        """Yield (encoded number, UUID) of the numbered images, ordered by number, starting after the key `after`."""
        start = b"" if after is None or reverse else after + b"\x00"
        end = after if reverse else None
        return ((place, uuid_text(key)) for place, key in txn.scan("numbers", start, end, reverse=reverse))

    def is_used(self, txn: Txn, uuid: str) -> bool:
        """Return whether the UUID belongs to an image, or to a deleted image that is still remembered."""
        key = key_of(uuid)
        return any(txn.get(table, key) is not None for table in ("catalogue", "overlay", "deleted"))

    def remember_deleted(self, txn: Txn, uuid: str, rows_max: int) -> None:
        """Remember the UUID of a deleted image, because the registry refuses to reuse it.

        If more than `rows_max` UUIDs are then remembered, another UUID is forgotten.
        """
        txn.put("deleted", key_of(uuid), b"")
        if txn.count("deleted") > rows_max:
            # Evict the next key. Evicting the lowest would leave only high keys, and then drop nearly every new key at
            # once.
            other = next(txn.scan("deleted", key_of(uuid) + b"\x00"), None) or next(txn.scan("deleted"))
            txn.delete("deleted", other[0])

    def forget_deleted(self, txn: Txn, uuid: str) -> None:
        """Make a deleted image's UUID available again, because the image's import was undone."""
        txn.delete("deleted", key_of(uuid))

    def has_successor(self, txn: Txn, change: ImageChange) -> bool:
        """Return whether the catalogue holds a later, different image with the UUID that `change` refers to.

        A bootstrap can deliver such an image before the changefeed delivers the change.
        """
        known = self._registered(txn, key_of(change["uuid"]))
        return known is not None and _is_successor(known, change)

    def registered(self, txn: Txn, uuid: str) -> Image | None:
        """Return the latest known registry version of the image, without this zone's pending writes.

        This is the newer of the catalogue's version and the version that the last ack returned.
        """
        key = key_of(uuid)
        row = txn.row("overlay", key)
        if row is None:
            return self._registered(txn, key)
        return None if row["deleted"] else overlay.newest(self._registered(txn, key), row["base"])

    def acknowledged(self, txn: Txn, uuid: str) -> Image | None:
        """Return the registry's version of the image, with this zone's acked writes applied but not its pending writes.

        This differs from `registered` if an ack came without the image, as a repeated ack does once the image is
        deleted.
        """
        row = txn.row("overlay", key_of(uuid))
        if row is None or row["deleted"]:
            return self.registered(txn, uuid)
        acked = [patch for patch in row["patches"] if patch["state"] == "acked"]
        return overlay.effective(self._registered(txn, key_of(uuid)), row | {"patches": acked})

    def base_for(
        self, txn: Txn, uuid: str, base: int, attributes: list[str], *, older_than_revision: int | None = None
    ) -> int:
        """Return the base version to send to the registry with an update of `attributes` made on version `base`.

        If `base` was read in an earlier epoch, pass the revision at which the current epoch began as
        `older_than_revision`. `base` is then capped at the image's version at that revision, since the registry has
        lost the later versions.
        """
        registered = self.registered(txn, uuid)
        row = txn.row("overlay", key_of(uuid)) or overlay.empty()
        if registered is None:
            return base if older_than_revision is None else 1
        own = row["own_versions"]
        if older_than_revision is not None:
            before = overlay.version_before(registered, older_than_revision)
            base = min(base, before)
            own = own + [version for version in row["own_before"] if version <= before]
        return overlay.base_version(registered, own, base, attributes, overlay.own_run(row))

    def is_settled(self, txn: Txn, uuid: str) -> bool:
        """Return whether this zone has no pending write to the image, and the changefeed has reached all its acks.

        A deleted image always counts as settled.
        """
        row = txn.row("overlay", key_of(uuid))
        if row is None or row["deleted"]:
            return True
        return not overlay.is_pending(row) and row["acked"] <= (self.position(txn) or (0, 0))[1]

    def number_create(self, txn: Txn, uuid: str, number: int) -> None:
        """Assign an image number to an image whose create is still pending."""
        key = key_of(uuid)
        known, row, before = self._rows(txn, key)
        if (create := overlay.pending_create(row)) is None:
            return
        create["image"]["number"] = number
        if known is None and row["base"] is None:  # readers see the same image as before
            txn.put_row("overlay", key, row)
            self._index_number(txn, before, None if before is None else before | {"number": number})
        else:
            self._save(txn, key, row, before)

    def has_namesake(self, txn: Txn, uuid: str) -> bool:
        """Return whether this zone's pending or parked create collides with a different registered image of that
        UUID.
        """
        create = self.pending_create(txn, uuid)
        registered = self.registered(txn, uuid)
        return create is not None and registered is not None and not overlay.same_create(create["image"], registered)

    def has_pending(self, txn: Txn, uuid: str) -> bool:
        """Return whether this zone has a write to the image that the registry has not yet applied or refused."""
        row = txn.row("overlay", key_of(uuid))
        return row is not None and overlay.is_pending(row)

    def pending_create(self, txn: Txn, uuid: str) -> CreatePatch | None:
        """Return the overlay patch of the image's create if the create is pending or parked, else None."""
        row = txn.row("overlay", key_of(uuid))
        return None if row is None else overlay.pending_create(row)

    def pending_positions(self, txn: Txn, uuid: str, after: int, rows: int) -> list[int]:
        """Return the first `rows` queue positions after `after` of the image's writes that are still in the overlay."""
        key = key_of(uuid)
        row = txn.row("overlay", key) or overlay.empty()
        folded = txn.scan("folded", key + u64(after + 1), key + u64(2**64 - 1))
        positions = {int.from_bytes(folded_key[16:], "big") for folded_key, _ in islice(folded, rows)}
        positions.update(patch["position"] for patch in row["patches"] if patch["position"] > after)
        return sorted(positions)[:rows]

    def undecided(self, txn: Txn, uuid: str) -> int:
        """Return how many pending or parked writes of this zone the overlay applies to the image."""
        row = txn.row("overlay", key_of(uuid)) or overlay.empty()
        return sum(folding.updates_in(patch) for patch in row["patches"] if patch["state"] != "acked")

    def data_locations(self, txn: Txn, uuid: str) -> list[Location]:
        """Return the image's registered locations, plus those of its data in the trash and of its unregistered
        copies.
        """
        registered = self.registered(txn, uuid)
        return [*(registered["locations"] if registered else ()), *self.retained(txn, uuid)]

    @staticmethod
    def retained(txn: Txn, uuid: str) -> list[Location]:
        """Return the locations of the image's data in the trash, and of its copies that the registry doesn't list."""
        trashed = txn.row("graves", key_of(uuid))
        unseen = txn.row("unseen", key_of(uuid))
        unregistered = unseen["image"]["locations"] if unseen and "registered" in unseen else ()
        return [*(trashed["locations"] if trashed else ()), *unregistered]

    def data_keys(self, txn: Txn, uuid: str) -> set[str]:
        """Return the data keys of the image's registered, trashed and unregistered copies."""
        return {location["key"] for location in self.data_locations(txn, uuid)}

    def all(self, txn: Txn) -> Iterator[Image]:
        """Yield every image that readers see, oldest first. Don't change images while iterating."""
        for _, uuid in listing.walk(txn, listing.EVERY, "created_at", reverse=False):
            image = self.get(txn, uuid)
            if image is not None:
                yield image

    def stored_bytes(self, txn: Txn, uuid: str) -> int:
        """Estimate the encoded size of the image's metadata, without decoding it."""
        key = key_of(uuid)
        return max(len(txn.get("catalogue", key) or b""), len(txn.get("overlay", key) or b""))

    def count(self, txn: Txn) -> int:
        return txn.count("catalogue")

    # Writes of this zone.

    def add_create(self, txn: Txn, patch: CreatePatch) -> Image:
        """Add a pending create to the overlay, and return the new image. Its UUID must be unused.

        This is a faster form of `add_patch`.
        """
        row = overlay.empty()
        image = patch["image"]
        row["patches"].append(patch)
        txn.put_row("overlay", key_of(image["uuid"]), row)
        self._index(txn, None, image)
        return image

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
        row = txn.row("overlay", key) or overlay.empty()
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
        row = txn.row("overlay", key) or overlay.empty()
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
        if (row := txn.row("overlay", key)) is not None:
            self._remove(txn, key, row, positions)
            self._save(txn, key, row, before)
        self._correction_listener(txn, uuid, before, positions)

    def _remove(self, txn: Txn, key: bytes, row: OverlayRow, positions: list[int]) -> None:
        for position in positions:
            self._forget_folded(txn, key, row, position)
            overlay.remove(row, position)

    def withdraw(self, txn: Txn, uuid: str) -> None:
        """Remove an image whose create never reached the registry, with all its patches."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        for position, _ in list(txn.scan("folded", key, key + u64(2**64 - 1))):
            txn.delete("folded", position)
        txn.delete("overlay", key)
        self._index(txn, before, None)

    @staticmethod
    def _fold(txn: Txn, key: bytes, row: OverlayRow) -> None:
        """Merge patches to keep the overlay row small, and record the merged writes' positions in the table
        `folded`.
        """
        for position in folding.fold(row["patches"]):
            txn.put("folded", key + u64(position), b"")

    @staticmethod
    def _forget_folded(txn: Txn, key: bytes, row: OverlayRow, position: int) -> None:
        if any(folding.is_folded(patch) for patch in row["patches"]):
            txn.delete("folded", key + u64(position))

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
            txn.put("outside", key, b"")
            row["acked"] = max(row["acked"], (self.position(txn) or (0, 0))[1] + 1)
        self._save(txn, key, row, before)

    def delete_was_done(self, txn: Txn, uuid: str, position: int, revision: int | None) -> None:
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
        row = txn.row("overlay", key)
        if row is not None:
            self._forget_folded(txn, key, row, position)
            overlay.park(row, position)
            self._drop_registered_create(txn, key, row)
            self._save(txn, key, row, before)
        self._correction_listener(txn, uuid, before, [position])

    # Changes of the registry.

    def apply_change(self, txn: Txn, change: ImageChange, acked: int | None = None) -> Image | None:
        """Apply a change from the changefeed to the catalogue. Return the former image if the change deleted it.

        An update doesn't replace a newer version. If a pending write of this zone made the change, pass its queue
        position as `acked` to acknowledge it too.
        """
        key = key_of(change["uuid"])
        known, row, before = self._rows(txn, key)
        if change.get("deleted"):
            txn.delete("catalogue", key)
            overlay.mark_deleted(row, change["revision"])
            registered = None
        else:
            if acked is not None:
                self._forget_folded(txn, key, row, acked)
                overlay.acknowledge(row, acked, change["revision"], change["version"], change["image"])
            registered = self._put_newer(txn, key, known, change["image"])
            self._drop_registered_create(txn, key, row)
        if overlay.drop_reached(row, change["revision"]):
            txn.delete("overlay", key)
            self._index(txn, before, registered)
        else:
            self._save(txn, key, row, before, reached=change["revision"])
        return known if change.get("deleted") else None

    def hide(self, txn: Txn, key: bytes) -> None:
        """Drop the rows of an image that can't be processed, and schedule a repair of the indexes."""
        had_image = txn.delete("catalogue", key)
        had_overlay = txn.delete("overlay", key)
        if had_image or had_overlay:
            repair.note_dropped(txn, key)

    def intact_copy(self, txn: Txn, key: bytes) -> Image | None:
        """Return the image as the catalogue table stores it, without the overlay; None if its row is missing or
        corrupt.
        """
        try:
            return self._registered(txn, key)
        except DamagedRow:
            return None

    def drop_damaged(self, txn: Txn, table: str, key: bytes) -> None:
        """Delete an image's corrupt row in `table` and its catalogue row, and schedule a repair of the indexes."""
        txn.delete("catalogue", key)
        txn.delete(table, key)
        repair.note_dropped(txn, key)
        listing.reindex(txn, None, self.get(txn, uuid_text(key)), self._zone)

    def leave_tenant_set(self, txn: Txn, uuid: str, revision: int) -> list[Image]:
        """Drop an image that left the configured tenants at `revision`, and return a list with its last known version.

        The image is not deleted, so its data stay. An image with pending writes of this zone stays until the registry
        has decided on them (`drop_outside`); the list is then empty.
        """
        key = key_of(uuid)
        before = self.get(txn, uuid)
        known = self._registered(txn, key)
        row = txn.row("overlay", key) or overlay.empty()
        txn.delete("catalogue", key)
        stays = overlay.is_pending(row) or row["acked"] > revision
        last = overlay.newest(known, row["base"])
        row["base"] = last if stays else None
        if stays:
            txn.put("outside", key, b"")
        self._save(txn, key, row, before, reached=revision)
        return [last] if last is not None and not stays else []

    def drop_outside(self, txn: Txn, revision: int, rows_max: int) -> list[Image]:
        """Drop and return the images outside the configured tenants that pending writes no longer hold in the
        catalogue.

        An image is dropped once it has no pending write and the changefeed, which is at `revision`, has reached its
        acks. One call checks up to `rows_max` images.
        """
        dropped: list[Image] = []
        for key, _ in list(islice(txn.scan("outside"), rows_max)):
            row = txn.row("overlay", key) or overlay.empty()
            if overlay.is_pending(row) or row["acked"] > revision:
                continue
            txn.delete("outside", key)
            shown = overlay.newest(self._registered(txn, key), row["base"])
            if shown is not None and not self.shows(shown):
                dropped += self.leave_tenant_set(txn, uuid_text(key), revision)
        return dropped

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
        """Store an image read during a bootstrap, unless the catalogue has a newer version."""
        key = key_of(image["uuid"])
        before = self.get(txn, image["uuid"])
        self._put_newer(txn, key, self._registered(txn, key), image)
        listing_after = overlay.effective(self._registered(txn, key), txn.row("overlay", key))
        self._index(txn, before, listing_after)

    def replace(self, txn: Txn, uuid: str, image: Image | None) -> None:
        """Overwrite the stored registry version of an image, or delete it if `image` is None.

        The row keeps the number of the bootstrap pass that stored it.
        """
        key = key_of(uuid)
        before = self.get(txn, uuid)
        if image is None:
            txn.delete("catalogue", key)
        else:
            stored = txn.row("catalogue", key)
            pass_number = stored[0] if stored else self._pass(txn)
            txn.put_row("catalogue", key, [pass_number, image])
        self._index(txn, before, self.get(txn, uuid))

    def merge_prefetched(self, txn: Txn, uuid: str) -> None:
        """Update the image's stored locations after this zone has added or removed its prefetched copy."""
        key = key_of(uuid)
        known, row, before = self._rows(txn, key)
        if row["base"] is not None:
            self._save(txn, key, row | {"base": prefetched.merged(txn, row["base"], self._zone)}, before)
        if known is not None:
            self.replace(txn, uuid, prefetched.merged(txn, known, self._zone))

    def _put_newer(self, txn: Txn, key: bytes, known: Image | None, image: Image) -> Image:
        if known is None or _is_as_new(image, known) or self.is_of_another_epoch(txn, key):
            known = image
        txn.put_row("catalogue", key, [self._pass(txn), known])
        return known

    # Feed position and bootstrap.

    def position(self, txn: Txn) -> Position | None:
        """Return the feed position up to which the catalogue contains every change; None before the first bootstrap."""
        row = txn.row("meta", POSITION_ROW)
        return None if row is None else (row[0], row[1])

    def epoch(self, txn: Txn) -> int:
        """Return the registry epoch that the catalogue follows; 0 before the first bootstrap."""
        position = self.position(txn)
        return 0 if position is None else position[0]

    def advance(self, txn: Txn, position: Position) -> None:
        """Record that all changes up to `position` are applied."""
        current = self.position(txn)
        if current is not None and position < current:
            raise AssertionError(f"feed position would decrease from {current} to {position}")
        txn.put_row("meta", POSITION_ROW, list(position))

    def begin_epoch(self, txn: Txn, position: Position) -> None:
        """Clear the stored feed position if `position` is in another epoch, because the two can't be compared."""
        current = self.position(txn)
        if current is not None and current[0] != position[0]:
            txn.delete("meta", POSITION_ROW)

    def forget_epoch(self, txn: Txn, after: bytes, rows: int) -> bytes | None:
        """Remove the old epoch's acks from the next `rows` overlay rows, to prepare the bootstrap of a new epoch.

        Versions of different epochs can't be compared, so this also lets the bootstrap's images replace the stored
        images whatever their versions. Returns the key at which to continue, or None at the end.
        """
        txn.put_row("meta", _EPOCH_PASS, self._pass(txn))
        batch = list(islice(txn.scan("overlay", after), rows))
        for key, data in batch:
            row = txn.decode("overlay", key, data)
            before = overlay.effective(self._registered(txn, key), row)
            overlay.forget_acks(row)
            self._save(txn, key, row, before)
        return batch[-1][0] + b"\x00" if len(batch) == rows else None

    def is_of_another_epoch(self, txn: Txn, key: bytes) -> bool:
        """Return whether the stored image may stem from another epoch than the running bootstrap.

        Its version then can't be compared with the registry's versions.
        """
        row = txn.row("catalogue", key)
        if row is None:
            return False
        stored_pass = row[0]
        current_pass = self._pass(txn)
        is_from_earlier_pass: bool = stored_pass != current_pass
        return is_from_earlier_pass and current_pass == txn.row("meta", _EPOCH_PASS)

    def begin_bootstrap(self, txn: Txn) -> None:
        """Start a new bootstrap pass. `unseen` later finds the images that this pass did not store again."""
        txn.put_row("meta", _PASS, self._pass(txn) + 1)
        if self.position(txn) is None:  # what an unfinished pass has left may be of any epoch
            txn.put_row("meta", _EPOCH_PASS, self._pass(txn))

    def present_pass(self, txn: Txn) -> int:
        """Return the number of the latest bootstrap pass. Each catalogue row is stored as [pass number, image]."""
        return self._pass(txn)

    def unseen(self, txn: Txn, after: bytes, rows: int) -> tuple[list[bytes], bytes | None]:
        """Find the images among the next `rows` that the current bootstrap pass has not stored.

        Returns their keys, and the key at which to continue or None at the end.
        """
        current_pass = self._pass(txn)
        unseen_keys: list[bytes] = []
        next_key: bytes | None = None
        for scanned, (key, data) in enumerate(txn.scan("catalogue", after)):
            if scanned == rows:
                return unseen_keys, next_key
            if txn.decode("catalogue", key, data)[0] != current_pass:
                unseen_keys.append(key)
            next_key = key + b"\x00"
        return unseen_keys, None

    def forget(self, txn: Txn, key: bytes) -> list[Image]:
        """Drop an image that a resync did not find in the registry, and return a list with its last known version.

        Its data stay, since a missing image need not be deleted. The list is empty if a delete by this zone was acked.
        """
        uuid = uuid_text(key)
        before = self.get(txn, uuid)
        known = self.registered(txn, uuid)
        if known is not None and not self.shows(known):
            self.leave_tenant_set(txn, uuid, 0)
            return [known]
        txn.delete("catalogue", key)
        self._index(txn, before, overlay.effective(None, txn.row("overlay", key)))
        return [] if known is None else [known]

    def acked_only(self, txn: Txn, after: bytes, rows: int) -> tuple[list[Image], bytes | None]:
        """Find the images among the next `rows` overlay rows that are known from acks but have no catalogue row.

        Returns the images, and the key at which to continue or None at the end.
        """
        batch = list(islice(txn.scan("overlay", after), rows))
        bases = [(key, txn.decode("overlay", key, data)["base"]) for key, data in batch]
        images = [base for key, base in bases if base is not None and txn.get("catalogue", key) is None]
        return images, batch[-1][0] + b"\x00" if len(batch) == rows else None

    def settle_overlay(self, txn: Txn, revision: int, after: bytes, rows: int) -> bytes | None:
        """Remove the writes that a bootstrap at `revision` already includes from the next `rows` overlay rows.

        Returns the key at which to continue, or None at the end.
        """
        batch = list(islice(txn.scan("overlay", after), rows))
        for key, data in batch:
            row = txn.decode("overlay", key, data)
            registered = self._registered(txn, key)
            if registered is None and not row["acked"]:
                continue  # only pending writes, as in most rows after a long outage
            before = overlay.effective(registered, row)
            self._drop_registered_create(txn, key, row)
            if row["deleted"] and registered is None:
                row["acked"] = revision
            overlay.drop_reached(row, revision)
            self._save(txn, key, row, before, reached=revision)
        return batch[-1][0] + b"\x00" if len(batch) == rows else None

    def _drop_registered_create(self, txn: Txn, key: bytes, row: OverlayRow) -> None:
        if row["patches"] and (registered := self._registered(txn, key)) is not None:
            overlay.drop_registered_create(row, registered)

    def _pass(self, txn: Txn) -> int:
        return int(txn.row("meta", _PASS) or 0)

    # Rows.

    def _registered(self, txn: Txn, key: bytes) -> Image | None:
        row = txn.row("catalogue", key)
        return None if row is None else row[1]

    def _rows(self, txn: Txn, key: bytes) -> tuple[Image | None, OverlayRow, Image | None]:
        """Return an image's stored registry version, its overlay row, and the combination of both that readers see."""
        known = self._registered(txn, key)
        row = txn.row("overlay", key)
        return known, row or overlay.empty(), overlay.effective(known, row)

    def _save(
        self, txn: Txn, key: bytes, row: OverlayRow, before: Image | None, *, reached: int | None = None
    ) -> Image | None:
        """Store an overlay row, update the indexes, and return the image as readers now see it.

        The row is deleted instead if the catalogue already includes all of its writes.
        """
        position = self.position(txn)
        revision = max(reached or 0, position[1] if position else 0)
        if overlay.drop_reached(row, revision):
            txn.delete("overlay", key)
            after = self._registered(txn, key)
        else:
            txn.put_row("overlay", key, row)
            after = overlay.effective(self._registered(txn, key), row)
        self._index(txn, before, after)
        return after

    def _index(self, txn: Txn, before: Image | None, after: Image | None) -> None:
        """Update the indexes, usage and other derived rows after readers' view of an image changed to `after`."""
        listing.reindex(txn, before, after, self._zone)
        usage.update(txn, before, after)
        if (before and before["visibility"] in former_names.OPEN) or (after and after["visibility"] == "public"):
            former_names.follow(txn, before, after, self.get, self._zone)
        if before is not None and after is None:
            markers.remember(txn, before)
        if before is not None and (after is None or after["owner"] != before["owner"]):
            repair.note_left(txn, before, key_of(before["uuid"]))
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
            and txn.get("numbers", u64(old_number)) == key_of(before["uuid"])
        ):
            txn.delete("numbers", u64(old_number))
        if after and number is not None:
            holder = txn.get("numbers", u64(number))
            key = key_of(after["uuid"])
            if holder is None or (after["version"] and holder != key):
                txn.put("numbers", u64(number), key)
