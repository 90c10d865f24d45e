"""The catalogue's queries: images as readers or the registry see them, pending writes, and the feed position."""

from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from uuid import UUID

from zonegw.database import access_caps, folding, listing, overlay, quarantine, repair, schema
from zonegw.database.image_cache import DecodedImages
from zonegw.database.store import DamagedRow, Txn, u64, uuid_text
from zonegw.database.table import UuidKey
from zonegw.errors import Unavailable
from zonegw.records import CreatePatch, Image, Location, Position

# Size of the cache of `key_of`: a write needs the key of its image a dozen times.
_CACHED_KEYS_MAX = 4096


@lru_cache(_CACHED_KEYS_MAX)
def key_of(uuid: str) -> UuidKey:
    """Return the 16 bytes of a UUID, which are the image's key in the tables. Raises ValueError for an invalid UUID."""
    key = bytes.fromhex(uuid.replace("-", "")) if len(uuid) == 36 else b""
    return UuidKey(key if len(key) == 16 else UUID(uuid).bytes)


class CatalogueReads:
    """The read-only methods of `Catalogue`. Each runs in the caller's transaction."""

    def __init__(self, zone: str | None) -> None:
        self._zone = zone
        self._decoded = DecodedImages()

    # Images as readers see them.

    def get(self, txn: Txn, uuid: str) -> Image | None:
        """Return the image as readers see it, with this zone's pending writes applied; None if it doesn't exist."""
        key = key_of(uuid)
        return overlay.effective(self._registered(txn, key), txn.row(schema.OVERLAY, key))

    def get_cached(self, txn: Txn, uuid: str) -> Image | None:
        """Return the image for a client: as `get` does, but within its access cap, and from a cache of decoded images.

        Readers share the result: don't modify it. Raises Unavailable for a corrupt image, until it is fetched again.
        """
        key = key_of(uuid)
        rows = txn.get(schema.CATALOGUE, key), txn.get(schema.OVERLAY, key)
        if (image := self._decoded.get(key, rows)) is None:
            registered = None if rows[0] is None else txn.decode(schema.CATALOGUE, key, rows[0])[1]
            image = overlay.effective(registered, None if rows[1] is None else txn.decode(schema.OVERLAY, key, rows[1]))
            if image is None:
                if quarantine.awaits_fetch(txn, key):  # a client would take its absence for a delete
                    raise Unavailable("this zone must read an image from the registry again", retry_after_s=1)
                return None
            image = self._decoded.keep(key, rows, image)
        return image if txn.get(schema.ACCESS_CAPS, key) is None else access_caps.applied(txn, key, image)

    def by_number(self, txn: Txn, number: int) -> Image | None:
        key = txn.get(schema.NUMBERS, u64(number))
        return None if key is None else self.get_cached(txn, uuid_text(key))

    def walk(
        self, txn: Txn, scopes: list[bytes], sort: listing.SortKey, *, reverse: bool, after: bytes | None
    ) -> Iterator[tuple[bytes, str]]:
        """Yield (sort position, UUID) of the images in `scopes`, in the order of `sort`.

        Unlike `listing.walk`, this skips stale index entries that `repair` has yet to remove.
        """

        def fits(entry: tuple[bytes, str]) -> bool:
            if (image := self.get_cached(txn, entry[1])) is None or listing.sort_position(image, sort) != entry[0]:
                return False
            return listing.is_in(image, scopes, self._zone)

        entries = listing.walk(txn, scopes, sort, reverse=reverse, after=after)
        return filter(fits, entries) if repair.is_due(txn) else entries

    def walk_numbers(self, txn: Txn, *, reverse: bool, after: bytes | None) -> Iterator[tuple[bytes, str]]:
        """Yield (encoded number, UUID) of the numbered images, ordered by number, starting after the key `after`."""
        start = b"" if after is None or reverse else after + b"\x00"
        end = after if reverse else None
        return ((place, uuid_text(key)) for place, key in txn.scan(schema.NUMBERS, start, end, reverse=reverse))

    def all(self, txn: Txn) -> Iterator[Image]:
        """Yield every image that readers see, oldest first. Don't change images while iterating."""
        for _, uuid in listing.walk(txn, listing.EVERY, "created_at", reverse=False):
            image = self.get(txn, uuid)
            if image is not None:
                yield image

    def is_used(self, txn: Txn, uuid: str) -> bool:
        """Return whether the UUID belongs to an image, or to a deleted image that is still remembered."""
        key = key_of(uuid)
        return any(txn.get(table, key) is not None for table in (schema.CATALOGUE, schema.OVERLAY, schema.DELETED))

    def stored_bytes(self, txn: Txn, uuid: str) -> int:
        """Estimate the encoded size of the image's metadata, without decoding it."""
        key = key_of(uuid)
        return max(len(txn.get(schema.CATALOGUE, key) or b""), len(txn.get(schema.OVERLAY, key) or b""))

    def count(self, txn: Txn) -> int:
        return txn.count(schema.CATALOGUE)

    # Images as the registry has them.

    def registered(self, txn: Txn, uuid: str) -> Image | None:
        """Return the latest known registry version of the image, without this zone's pending writes.

        This is the newer of the catalogue's version and the version that the last ack returned.
        """
        key = key_of(uuid)
        row = txn.row(schema.OVERLAY, key)
        if row is None:
            return self._registered(txn, key)
        return None if row["deleted"] else overlay.newest(self._registered(txn, key), row["base"])

    def acknowledged(self, txn: Txn, uuid: str) -> Image | None:
        """Return the registry's version of the image, with this zone's acked writes applied but not its pending writes.

        This differs from `registered` if an ack came without the image, as a repeated ack does once the image is
        deleted.
        """
        row = txn.row(schema.OVERLAY, key_of(uuid))
        if row is None or row["deleted"]:
            return self.registered(txn, uuid)
        acked = [patch for patch in row["patches"] if patch["state"] == "acked"]
        return overlay.effective(self._registered(txn, key_of(uuid)), row | {"patches": acked})

    def get_if_intact(self, txn: Txn, key: UuidKey) -> Image | None:
        """Return the image as the catalogue table stores it, without the overlay; None if its row is missing or
        corrupt.
        """
        try:
            return self._registered(txn, key)
        except DamagedRow:
            return None

    def _registered(self, txn: Txn, key: UuidKey) -> Image | None:
        row = txn.row(schema.CATALOGUE, key)
        return None if row is None else row[1]

    # Pending writes.

    def base_for(
        self, txn: Txn, uuid: str, base: int, attributes: list[str], *, older_than_revision: int | None = None
    ) -> int:
        """Return the base version, for the registry's conflict check, of an update of `attributes` made on version
        `base`.

        If `base` was read in an earlier epoch, pass the revision at which the current epoch began as
        `older_than_revision`. `base` is then capped at the image's version at that revision, since the registry has
        lost the later versions.
        """
        registered = self.registered(txn, uuid)
        row = txn.row(schema.OVERLAY, key_of(uuid)) or overlay.empty()
        if registered is None:
            return base if older_than_revision is None else 1
        own = row["own_versions"]
        if older_than_revision is not None:
            before = overlay.version_before(registered, older_than_revision)
            base = min(base, before)
            own = own + [version for version in row["own_before"] if version <= before]
        return overlay.base_version(registered, own, base, attributes, overlay.own_run(row))

    def is_settled(self, txn: Txn, uuid: str) -> bool:
        """Return whether this zone has no pending write to the image, and the changefeed has caught up with this zone's
        applied writes to it.

        The result is always True once the registry is known to have deleted the image.
        """
        row = txn.row(schema.OVERLAY, key_of(uuid))
        if row is None or row["deleted"]:
            return True
        return not overlay.is_pending(row) and row["acked"] <= (self.position(txn) or (0, 0))[1]

    def has_uuid_collision(self, txn: Txn, uuid: str) -> bool:
        """Return whether this zone's pending or parked create collides with a different registered image of that
        UUID.
        """
        create = self.pending_create(txn, uuid)
        registered = self.registered(txn, uuid)
        return create is not None and registered is not None and not overlay.same_create(create["image"], registered)

    def has_pending(self, txn: Txn, uuid: str) -> bool:
        """Return whether this zone has a write to the image that the registry has not yet applied or refused."""
        row = txn.row(schema.OVERLAY, key_of(uuid))
        return row is not None and overlay.is_pending(row)

    def pending_create(self, txn: Txn, uuid: str) -> CreatePatch | None:
        """Return the overlay patch of the image's create if the create is pending or parked, else None."""
        row = txn.row(schema.OVERLAY, key_of(uuid))
        return None if row is None else overlay.pending_create(row)

    def pending_positions(self, txn: Txn, uuid: str, after: int, rows: int) -> list[int]:
        """Return the queue positions of the image's writes in the overlay: the lowest `rows` that are above `after`."""
        key = key_of(uuid)
        row = txn.row(schema.OVERLAY, key) or overlay.empty()
        folded = txn.scan(schema.FOLDED, key + u64(after + 1), key + u64(2**64 - 1))
        positions = {int.from_bytes(folded_key[16:], "big") for folded_key, _ in islice(folded, rows)}
        positions.update(patch["position"] for patch in row["patches"] if patch["position"] > after)
        return sorted(positions)[:rows]

    def count_undecided(self, txn: Txn, uuid: str) -> int:
        """Return how many pending or parked writes of this zone the overlay applies to the image."""
        row = txn.row(schema.OVERLAY, key_of(uuid)) or overlay.empty()
        return sum(folding.updates_in(patch) for patch in row["patches"] if patch["state"] != "acked")

    # Image data.

    def data_locations(self, txn: Txn, uuid: str) -> list[Location]:
        """Return the image's registered locations, plus those of its data in the trash and of its unregistered
        copies.
        """
        registered = self.registered(txn, uuid)
        return [*(registered["locations"] if registered else ()), *self.retained_locations(txn, uuid)]

    @staticmethod
    def retained_locations(txn: Txn, uuid: str) -> list[Location]:
        """Return the locations of the image's data in the trash, and of its copies that the registry doesn't list."""
        trashed = txn.row(schema.GRAVES, key_of(uuid))
        unseen = txn.row(schema.UNSEEN, key_of(uuid))
        unregistered = unseen["image"]["locations"] if unseen and "registered" in unseen else ()
        return [*(trashed["locations"] if trashed else ()), *unregistered]

    def data_keys(self, txn: Txn, uuid: str) -> set[str]:
        """Return the data keys of the image's registered, trashed and unregistered copies."""
        return {location["key"] for location in self.data_locations(txn, uuid)}

    # The feed position.

    def position(self, txn: Txn) -> Position | None:
        """Return the changefeed position up to which every change is applied or quarantined; None until the catalogue
        was first loaded.
        """
        row = txn.row(schema.FEED_POSITION)
        return None if row is None else (row[0], row[1])

    def epoch(self, txn: Txn) -> int:
        """Return the registry epoch that the catalogue follows; 0 until the catalogue was first loaded."""
        position = self.position(txn)
        return 0 if position is None else position[0]
