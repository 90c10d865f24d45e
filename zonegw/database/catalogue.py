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
# A write needs the key of its image a dozen times.
_KEYS_KEPT_MAX = 4096


@lru_cache(_KEYS_KEPT_MAX)
def key_of(uuid: str) -> bytes:
    key = bytes.fromhex(uuid.replace("-", "")) if len(uuid) == 36 else b""
    return key if len(key) == 16 else UUID(uuid).bytes


def _succeeds(image: Image, other: Image | ImageChange) -> bool:
    """Whether the image got its UUID after the import of the other one was undone."""
    return image["number"] != other["number"] and image["revision"] > other["revision"]


def _is_as_new(image: Image, known: Image) -> bool:
    return _succeeds(image, known) or (image["version"] >= known["version"] and not _succeeds(known, image))


class Catalogue:
    """Reads and changes, each inside the caller's transaction."""

    def __init__(
        self,
        *,
        zone: str | None = None,
        shows: Callable[[Access], bool] = lambda image: True,
        now_us: Callable[[], int] = lambda: time.time_ns() // 1000,
    ) -> None:
        """`shows` returns whether an image belongs to the configured tenants. Other images are in the catalogue only
        while this zone's own writes to them are pending. Only changes need the `zone`, for the indexes."""
        self._zone = zone
        self.shows = shows
        self.now_us = now_us
        self._decoded = DecodedImages()
        self._corrected: Callable[[Txn, str, Image | None, list[int]], None] = lambda *_: None

    def on_correction(self, listener: Callable[[Txn, str, Image | None, list[int]], None]) -> None:
        """It gets the image from before writes were parked, discarded or retried, and the positions of the refused."""
        self._corrected = listener

    # Reads.

    def get(self, txn: Txn, uuid: str) -> Image | None:
        """The image as readers see it."""
        key = key_of(uuid)
        return overlay.effective(self._registered(txn, key), txn.row("overlay", key))

    def shared(self, txn: Txn, uuid: str) -> Image | None:
        """As `get`, but the image is decoded only if it has changed. Other readers have it too: don't change it."""
        key = key_of(uuid)
        rows = txn.get("catalogue", key), txn.get("overlay", key)
        if (kept := self._decoded.get(key, rows)) is not None:
            return kept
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
        """`listing.walk` without the entries that wait for a `repair`."""

        def fits(entry: tuple[bytes, str]) -> bool:
            if (image := self.shared(txn, entry[1])) is None or listing.place(image, sort) != entry[0]:
                return False
            return not set(scopes).isdisjoint(listing.image_scopes(image, self._zone))

        entries = listing.walk(txn, scopes, sort, reverse=reverse, after=after, value=value)
        return filter(fits, entries) if repair.is_due(txn) else entries

    def walk_numbers(self, txn: Txn, *, reverse: bool, after: bytes | None) -> Iterator[tuple[bytes, str]]:
        """(place, UUID) of the images that have a number, in the order of numbers, after the place `after`."""
        start = b"" if after is None or reverse else after + b"\x00"
        end = after if reverse else None
        return ((place, uuid_text(key)) for place, key in txn.scan("numbers", start, end, reverse=reverse))

    def is_used(self, txn: Txn, uuid: str) -> bool:
        """Whether the UUID belongs to an image, or to a deleted one that is still remembered."""
        key = key_of(uuid)
        return any(txn.get(table, key) is not None for table in ("catalogue", "overlay", "deleted"))

    def remember_deleted(self, txn: Txn, uuid: str, rows_max: int) -> None:
        """Remember the UUID of a deleted image, which the registry takes for no other image. Of more than `rows_max`
        one is forgotten."""
        txn.put("deleted", key_of(uuid), b"")
        if txn.count("deleted") > rows_max:
            # Always the lowest key would leave only high ones, and nearly every new one would be the lowest.
            other = next(txn.scan("deleted", key_of(uuid) + b"\x00"), None) or next(txn.scan("deleted"))
            txn.delete("deleted", other[0])

    def forget_deleted(self, txn: Txn, uuid: str) -> None:
        """The UUID is free again, since its import was undone."""
        txn.delete("deleted", key_of(uuid))

    def has_successor(self, txn: Txn, change: ImageChange) -> bool:
        """Whether a bootstrap has brought a later image with the UUID of the changed one."""
        known = self._registered(txn, key_of(change["uuid"]))
        return known is not None and _succeeds(known, change)

    def registered(self, txn: Txn, uuid: str) -> Image | None:
        """The image as the registry has it: the newer of the catalogue's and the one that the last ack returned."""
        key = key_of(uuid)
        row = txn.row("overlay", key)
        if row is None:
            return self._registered(txn, key)
        return None if row["deleted"] else overlay.newest(self._registered(txn, key), row["base"])

    def acknowledged(self, txn: Txn, uuid: str) -> Image | None:
        """The registered image with this zone's acked writes. A repeated ack of a deleted image lacks the image."""
        row = txn.row("overlay", key_of(uuid))
        if row is None or row["deleted"]:
            return self.registered(txn, uuid)
        acked = [patch for patch in row["patches"] if patch["state"] == "acked"]
        return overlay.effective(self._registered(txn, key_of(uuid)), row | {"patches": acked})

    def base_for(
        self, txn: Txn, uuid: str, base: int, attributes: list[str], *, older_than_revision: int | None = None
    ) -> int:
        """The base version to send with an update of `attributes` that was made on version `base`.

        If `base` was read in an earlier epoch, `older_than_revision` is the revision with which the present one began.
        `base` then counts as at most the version that the image had at that moment, since the registry has lost the
        later ones.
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
        """Whether the registry has decided on all of this zone's pending writes to the image, and the feed has reached
        the results."""
        row = txn.row("overlay", key_of(uuid))
        if row is None or row["deleted"]:
            return True
        return not overlay.is_pending(row) and row["acked"] <= (self.position(txn) or (0, 0))[1]

    def number_create(self, txn: Txn, uuid: str, number: int) -> None:
        """The image, whose create is pending, has this number from now on."""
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
        """Whether the registry has another image than the one that this zone has created with the UUID."""
        create = self.pending_create(txn, uuid)
        registered = self.registered(txn, uuid)
        return create is not None and registered is not None and not overlay.same_create(create["image"], registered)

    def has_pending(self, txn: Txn, uuid: str) -> bool:
        """Whether the registry has yet to decide on a write of this zone to the image."""
        row = txn.row("overlay", key_of(uuid))
        return row is not None and overlay.is_pending(row)

    def pending_create(self, txn: Txn, uuid: str) -> CreatePatch | None:
        """The patch of the image's create while that is pending or parked."""
        row = txn.row("overlay", key_of(uuid))
        return None if row is None else overlay.pending_create(row)

    def pending_positions(self, txn: Txn, uuid: str, after: int, rows: int) -> list[int]:
        """Positions after `after` of this zone's writes to the image that are pending or parked: the first `rows`."""
        key = key_of(uuid)
        row = txn.row("overlay", key) or overlay.empty()
        folded = txn.scan("folded", key + u64(after + 1), key + u64(2**64 - 1))
        found = {int.from_bytes(one[16:], "big") for one, _ in islice(folded, rows)}
        found.update(patch["position"] for patch in row["patches"] if patch["position"] > after)
        return sorted(found)[:rows]

    def undecided(self, txn: Txn, uuid: str) -> int:
        """The number of this zone's writes to the image that readers see and the registry has yet to decide on."""
        row = txn.row("overlay", key_of(uuid)) or overlay.empty()
        return sum(folding.updates_in(patch) for patch in row["patches"] if patch["state"] != "acked")

    def data_locations(self, txn: Txn, uuid: str) -> list[Location]:
        """The locations of the data that belong to an image, or that are retained for it."""
        registered = self.registered(txn, uuid)
        return [*(registered["locations"] if registered else ()), *self.retained(txn, uuid)]

    @staticmethod
    def retained(txn: Txn, uuid: str) -> list[Location]:
        """The image's data in the trash, and its unregistered copies."""
        trashed = txn.row("graves", key_of(uuid))
        unseen = txn.row("unseen", key_of(uuid))
        unregistered = unseen["image"]["locations"] if unseen and "registered" in unseen else ()
        return [*(trashed["locations"] if trashed else ()), *unregistered]

    def data_keys(self, txn: Txn, uuid: str) -> set[str]:
        """The keys of `data_locations`."""
        return {location["key"] for location in self.data_locations(txn, uuid)}

    def all(self, txn: Txn) -> Iterator[Image]:
        """Every image that readers see. Don't change images meanwhile."""
        for _, uuid in listing.walk(txn, listing.EVERY, "created_at", reverse=False):
            image = self.get(txn, uuid)
            if image is not None:
                yield image

    def stored_bytes(self, txn: Txn, uuid: str) -> int:
        """About the size of the image, without decoding it."""
        key = key_of(uuid)
        return max(len(txn.get("catalogue", key) or b""), len(txn.get("overlay", key) or b""))

    def count(self, txn: Txn) -> int:
        return txn.count("catalogue")

    # Writes of this zone.

    def add_create(self, txn: Txn, patch: CreatePatch) -> Image:
        """`add_patch` for the pending create of an image whose UUID is not used."""
        row = overlay.empty()
        image = patch["image"]
        row["patches"].append(patch)
        txn.put_row("overlay", key_of(image["uuid"]), row)
        self._index(txn, None, image)
        return image

    def add_patch(self, txn: Txn, uuid: str, patch: Patch) -> Image | None:
        """Add the patch of a new write; returns the image as readers see it now."""
        key = key_of(uuid)
        _, row, before = self._rows(txn, key)
        row["patches"].append(patch)
        self._fold(txn, key, row)
        return self._save(txn, key, row, before)

    def restore_patch(self, txn: Txn, uuid: str, patch: Patch) -> None:
        """Add the patch of a write that was applied in an epoch that was lost, and is pending again."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        row = txn.row("overlay", key) or overlay.empty()
        overlay.restore(row, patch)
        self._fold(txn, key, row)
        self._save(txn, key, row, before)

    def requeue_patches(
        self, txn: Txn, uuid: str, parked: list[int], patches: list[Patch], own_versions: list[int]
    ) -> None:
        """Replace the patches of the writes at the positions `parked` by those of their retries, which are pending.
        `own_versions` are those that the writes had made of the image before their answers were lost."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        row = txn.row("overlay", key) or overlay.empty()
        self._remove(txn, key, row, parked)
        for patch in patches:
            overlay.insert_before_parked(row, patch)
            self._fold(txn, key, row)
        overlay.add_own_versions(row, own_versions)
        self._save(txn, key, row, before)
        self._corrected(txn, uuid, before, [])

    def remove_patches(self, txn: Txn, uuid: str, positions: list[int]) -> None:
        """Remove the patches of writes that are neither pending nor parked any more. The positions rise."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        if (row := txn.row("overlay", key)) is not None:
            self._remove(txn, key, row, positions)
            self._save(txn, key, row, before)
        self._corrected(txn, uuid, before, positions)

    def _remove(self, txn: Txn, key: bytes, row: OverlayRow, positions: list[int]) -> None:
        for position in positions:
            self._settle(txn, key, row, position)
            overlay.remove(row, position)

    def withdraw(self, txn: Txn, uuid: str) -> None:
        """Remove an image that the registry never had."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        for position, _ in list(txn.scan("folded", key, key + u64(2**64 - 1))):
            txn.delete("folded", position)
        txn.delete("overlay", key)
        self._index(txn, before, None)

    @staticmethod
    def _fold(txn: Txn, key: bytes, row: OverlayRow) -> None:
        """Keep the row small. Positions that no patch names any more get rows of their own."""
        for position in folding.fold(row["patches"]):
            txn.put("folded", key + u64(position), b"")

    @staticmethod
    def _settle(txn: Txn, key: bytes, row: OverlayRow, position: int) -> None:
        if any(folding.is_folded(patch) for patch in row["patches"]):
            txn.delete("folded", key + u64(position))

    def acknowledge(
        self, txn: Txn, uuid: str, position: int, revision: int, version: int | None = None, image: Image | None = None
    ) -> None:
        """The registry applied the pending write at `position` as `revision`, and returned the image's new version and
        the image, unless the write was a delete."""
        key = key_of(uuid)
        _, row, before = self._rows(txn, key)
        self._settle(txn, key, row, position)
        overlay.acknowledge(row, position, revision, version, image and prefetched.merged(txn, image, self._zone))
        if row["base"] is not None and not self.shows(row["base"]):
            # The feed brings no change of this image that would remove the row, so `drop_outside` does.
            txn.put("outside", key, b"")
            row["acked"] = max(row["acked"], (self.position(txn) or (0, 0))[1] + 1)
        self._save(txn, key, row, before)

    def delete_was_done(self, txn: Txn, uuid: str, position: int, revision: int | None) -> None:
        """The image was already deleted, as `revision` if that is known, when the registry got the delete at
        `position`. Readers don't see it again before the feed brings that delete."""
        self.acknowledge(txn, uuid, position, revision or overlay.UNTIL_THE_FEED_HAS_IT)

    def park(self, txn: Txn, uuid: str, position: int) -> None:
        """The write at `position` was parked."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        row = txn.row("overlay", key)
        if row is not None:
            self._settle(txn, key, row, position)
            overlay.park(row, position)
            self._drop_registered_create(txn, key, row)
            self._save(txn, key, row, before)
        self._corrected(txn, uuid, before, [position])

    # Changes of the registry.

    def apply_change(self, txn: Txn, change: ImageChange, acked: int | None = None) -> Image | None:
        """Apply a change of the feed, unless a newer version is here; returns the image if the change deleted it.
        `acked` is the position of the pending write that has made the change, and is acknowledged with it."""
        key = key_of(change["uuid"])
        known, row, before = self._rows(txn, key)
        if change.get("deleted"):
            txn.delete("catalogue", key)
            overlay.mark_deleted(row, change["revision"])
            registered = None
        else:
            if acked is not None:
                self._settle(txn, key, row, acked)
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
        """Drop the rows of an image that can't be processed."""
        if txn.delete("catalogue", key) | txn.delete("overlay", key):
            repair.note_dropped(txn, key)

    def intact_copy(self, txn: Txn, key: bytes) -> Image | None:
        """The image as the feed brought it; None also if its row is damaged."""
        try:
            return self._registered(txn, key)
        except DamagedRow:
            return None

    def drop_damaged(self, txn: Txn, table: str, key: bytes) -> None:
        """Drop the registry's version of an image, and its row of `table`."""
        txn.delete("catalogue", key)
        txn.delete(table, key)
        repair.note_dropped(txn, key)
        listing.reindex(txn, None, self.get(txn, uuid_text(key)), self._zone)

    def leave_tenant_set(self, txn: Txn, uuid: str, revision: int) -> list[Image]:
        """The image is outside the tenant set since `revision`: drop it, and return it as it was last known.

        It is not deleted, so its data stay. An image with pending writes of this zone stays until the registry has
        decided on them (`drop_outside`); the result is then empty.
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
        """Drop images outside the tenant set that were kept for pending writes, once the registry has decided on these
        and the feed has reached `revision`. Looks at up to `rows_max` images; returns those that it dropped."""
        left: list[Image] = []
        for key, _ in list(islice(txn.scan("outside"), rows_max)):
            row = txn.row("overlay", key) or overlay.empty()
            if overlay.is_pending(row) or row["acked"] > revision:
                continue
            txn.delete("outside", key)
            shown = overlay.newest(self._registered(txn, key), row["base"])
            if shown is not None and not self.shows(shown):
                left += self.leave_tenant_set(txn, uuid_text(key), revision)
        return left

    def removed_locations(self, txn: Txn, image: Image) -> list[Location]:
        """Locations that the image has here and no longer has in the registry's version `image`, which is about to be
        stored."""
        key = key_of(image["uuid"])
        known = self._registered(txn, key)
        if known is None or known["version"] >= image["version"] or self.is_of_another_epoch(txn, key):
            return []
        if known["number"] != image["number"]:  # its import was undone, which deletes no data
            return []
        kept = {location["key"] for location in image["locations"]}
        return [location for location in known["locations"] if location["key"] not in kept]

    def put_bootstrapped(self, txn: Txn, image: Image) -> None:
        """Store an image of a bootstrap, unless a newer version is here."""
        key = key_of(image["uuid"])
        before = self.get(txn, image["uuid"])
        self._put_newer(txn, key, self._registered(txn, key), image)
        listing_after = overlay.effective(self._registered(txn, key), txn.row("overlay", key))
        self._index(txn, before, listing_after)

    def replace(self, txn: Txn, uuid: str, image: Image | None) -> None:
        """Store this in place of the registry's version. It stays in the pass that has brought it."""
        key = key_of(uuid)
        before = self.get(txn, uuid)
        if image is None:
            txn.delete("catalogue", key)
        else:
            txn.put_row("catalogue", key, [(txn.row("catalogue", key) or [self._pass(txn)])[0], image])
        self._index(txn, before, self.get(txn, uuid))

    def merge_prefetched(self, txn: Txn, uuid: str) -> None:
        """The zone's prefetched copy of the image has changed."""
        known, row, before = self._rows(txn, key := key_of(uuid))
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
        """The feed position up to which the catalogue contains every change; None before the first bootstrap."""
        row = txn.row("meta", POSITION_ROW)
        return None if row is None else (row[0], row[1])

    def epoch(self, txn: Txn) -> int:
        """The epoch of the catalogue; 0 before the first bootstrap."""
        position = self.position(txn)
        return 0 if position is None else position[0]

    def advance(self, txn: Txn, position: Position) -> None:
        """Record that all changes up to `position` are applied."""
        now = self.position(txn)
        if now is not None and position < now:
            raise AssertionError(f"feed position would decrease from {now} to {position}")
        txn.put_row("meta", POSITION_ROW, list(position))

    def begin_epoch(self, txn: Txn, position: Position) -> None:
        """Forget the feed position if it is of another epoch than `position`, with which it can't be compared."""
        now = self.position(txn)
        if now is not None and now[0] != position[0]:
            txn.delete("meta", POSITION_ROW)

    def forget_epoch(self, txn: Txn, after: bytes, rows: int) -> bytes | None:
        """Prepare for a bootstrap of another epoch, whose versions can't be compared with those here: its images
        replace the present ones, and acks of the earlier epoch are removed from the next `rows` of the overlay. Returns
        where to continue."""
        txn.put_row("meta", _EPOCH_PASS, self._pass(txn))
        found = list(islice(txn.scan("overlay", after), rows))
        for key, data in found:
            row = txn.decode("overlay", key, data)
            before = overlay.effective(self._registered(txn, key), row)
            overlay.forget_acks(row)
            self._save(txn, key, row, before)
        return found[-1][0] + b"\x00" if len(found) == rows else None

    def is_of_another_epoch(self, txn: Txn, key: bytes) -> bool:
        """During a bootstrap: whether versions of the image here can't be compared with those of the registry."""
        row = txn.row("catalogue", key)
        return row is not None and row[0] != self._pass(txn) == txn.row("meta", _EPOCH_PASS)

    def begin_bootstrap(self, txn: Txn) -> None:
        """Begin a pass. Images that it does not bring again are `unseen`."""
        txn.put_row("meta", _PASS, self._pass(txn) + 1)
        if self.position(txn) is None:  # what an unfinished pass has left may be of any epoch
            txn.put_row("meta", _EPOCH_PASS, self._pass(txn))

    def present_pass(self, txn: Txn) -> int:
        """The number of the last pass that has begun. A row of the catalogue is [pass, image]."""
        return self._pass(txn)

    def unseen(self, txn: Txn, after: bytes, rows: int) -> tuple[list[bytes], bytes | None]:
        """Keys among the next `rows` that the present pass has not brought, and where to continue."""
        present = self._pass(txn)
        doomed: list[bytes] = []
        last: bytes | None = None
        for n, (key, data) in enumerate(txn.scan("catalogue", after)):
            if n == rows:
                return doomed, last
            if txn.decode("catalogue", key, data)[0] != present:
                doomed.append(key)
            last = key + b"\x00"
        return doomed, None

    def forget(self, txn: Txn, key: bytes) -> list[Image]:
        """Drop an image that the bootstrap did not bring, and return it as it was last known. Its data stay, since a
        missing image need not be a deleted one. The result is empty if a delete of this zone was acked."""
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
        """Images among the next `rows` of the overlay that are known from acks and missing in the catalogue, and where
        to continue."""
        found = list(islice(txn.scan("overlay", after), rows))
        bases = [(key, txn.decode("overlay", key, data)["base"]) for key, data in found]
        images = [base for key, base in bases if base is not None and txn.get("catalogue", key) is None]
        return images, found[-1][0] + b"\x00" if len(found) == rows else None

    def settle_overlay(self, txn: Txn, revision: int, after: bytes, rows: int) -> bytes | None:
        """After a bootstrap: remove what the catalogue contains at `revision` from the next `rows` of the overlay.
        Returns where to continue."""
        found = list(islice(txn.scan("overlay", after), rows))
        for key, data in found:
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
        return found[-1][0] + b"\x00" if len(found) == rows else None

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
        """The catalogue's image, the overlay's row, and the image that readers see."""
        known = self._registered(txn, key)
        row = txn.row("overlay", key)
        return known, row or overlay.empty(), overlay.effective(known, row)

    def _save(
        self, txn: Txn, key: bytes, row: OverlayRow, before: Image | None, *, reached: int | None = None
    ) -> Image | None:
        """Store the overlay row, or delete it if the catalogue contains all of it; then update the indexes."""
        position = self.position(txn)
        at = max(reached or 0, position[1] if position else 0)
        if overlay.drop_reached(row, at):
            txn.delete("overlay", key)
            after = self._registered(txn, key)
        else:
            txn.put_row("overlay", key, row)
            after = overlay.effective(self._registered(txn, key), row)
        self._index(txn, before, after)
        return after

    def _index(self, txn: Txn, before: Image | None, after: Image | None) -> None:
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
        was = None if before is None else before["number"]
        number = None if after is None else after["number"]
        if before and was is not None and was != number and txn.get("numbers", u64(was)) == key_of(before["uuid"]):
            txn.delete("numbers", u64(was))
        if after and number is not None:
            holder = txn.get("numbers", u64(number))
            key = key_of(after["uuid"])
            if holder is None or (after["version"] and holder != key):
                txn.put("numbers", u64(number), key)
