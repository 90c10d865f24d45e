"""Records which images of other zones are cached, pinned, prefetched or queued for fetching.

The rows are few and kept in memory too, because the cache consults them when it evicts.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial

from zonegw.blobs.hashes import sha512_of
from zonegw.database import schema
from zonegw.database.catalogue_reads import key_of
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Store
from zonegw.records import CachedImage, Image

OPERATOR = "operator"
POLICY = "policy"


def is_content_of(image: Image, size: int, sha512: str | None) -> bool:
    """Return whether data that were fetched for the image, with this size and digest, still are its content."""
    has_data = image["status"] in ("active", "deactivated")
    return has_data and image["size"] in (None, size) and sha512_of(image) in (None, sha512)


class CachedImages:
    """The data cache's records by image UUID, kept in memory and in the table `cache` of this machine's own database.

    `find` looks up an image in the catalogue, or a deleted one that is retained until its successor arrives.
    """

    def __init__(
        self, store: Store, find: Callable[[str], Image | None], quarantine: Quarantine, now_us: Callable[[], int]
    ) -> None:
        self._store = store
        self.find = find
        self._now_us = now_us
        self._by_uuid = {image.uuid: image for _, image in quarantine.readable(schema.CACHE, CachedImage)}
        self._by_key = {image.key: image for image in self._by_uuid.values() if image.key is not None}

    def reconcile(self, keys: Collection[str]) -> None:
        """Reconcile the records at startup with `keys`, the files that exist: mark all other data as evicted."""
        for key in [key for key in self._by_key if key not in keys]:
            self.note_evicted(key)

    async def durable(self) -> None:
        """Wait until all changes are on the disk."""
        await self._store.durable()

    def get(self, uuid: str) -> CachedImage | None:
        return self._by_uuid.get(uuid)

    def by_key(self, key: str) -> CachedImage | None:
        """Return the record of the image whose data are cached under `key`, or None."""
        return self._by_key.get(key)

    def has_data(self, uuid: str, key: str) -> bool:
        """Return whether the image is known, and has a location with this key."""
        image = self.find(uuid)
        return image is not None and any(location["key"] == key for location in image["locations"])

    def is_last_data(self, uuid: str, size: int, sha512: str | None) -> bool:
        """Return whether data with this size and digest are the content of an image that has no active location."""
        image = self.find(uuid)
        if image is None or any(location["status"] == "active" for location in image["locations"]):
            return False
        return is_content_of(image, size, sha512)

    def is_orphaned(self, known: CachedImage) -> bool:
        """Return whether the data are cached under a key that is no longer a location of their image."""
        return known.key is not None and not self.has_data(known.uuid, known.key)

    def awaits_rescue(self, known: CachedImage) -> bool:
        """Return whether the cached file is all that is left of its image's data, and is to be copied into a store."""
        return self.is_orphaned(known) and self.is_last_data(known.uuid, known.size, known.sha512)

    def image_size(self, uuid: str) -> int | None:
        """Return the image's size according to the catalogue; None if the image is gone or has no size."""
        image = self.find(uuid)
        return None if image is None else image["size"]

    def all(self) -> list[CachedImage]:
        return list(self._by_uuid.values())

    def is_pinned(self, uuid: str) -> bool:
        image = self._by_uuid.get(uuid)
        return image is not None and image.pinned is not None

    @property
    def pinned_bytes(self) -> int:
        """Size of all pinned images, including those that are not fetched yet."""
        return sum(image.size for image in self._by_uuid.values() if image.pinned is not None)

    def note_fetched(self, uuid: str, key: str, size: int, sha512: str, md5: str | None = None) -> None:
        """Record that the image's data are now cached under `key`. The image must have no other cached data."""
        image = self._get_or_create(uuid, size)
        image.key = key
        image.sha512 = sha512
        image.md5 = md5
        image.since_us = self._now_us()
        self._by_key[key] = image
        self._save(image)

    def note_evicted(self, key: str) -> None:
        image = self._by_key.pop(key, None)
        if image is not None:
            image.key = None
            self._save(image)

    def pin(self, uuid: str, size: int, by: str) -> None:
        image = self._get_or_create(uuid, size)
        image.pinned = by
        self._save(image)

    def unpin(self, uuid: str) -> None:
        image = self._by_uuid.get(uuid)
        if image is not None:
            image.pinned = None
            self._save(image)

    def requested(self) -> list[str]:
        """Return the UUIDs of the images that operators have queued for caching, and that are not fetched yet."""
        return [image.uuid for image in self._by_uuid.values() if image.asked]

    def request_fetch(self, uuid: str, size: int) -> None:
        image = self._get_or_create(uuid, size)
        image.asked = True
        self._save(image)

    def cancel_request(self, uuid: str) -> None:
        image = self._by_uuid.get(uuid)
        if image is not None and image.asked:
            image.asked = False
            self._save(image)

    def mark_prefetched(self, uuid: str, size: int) -> None:
        image = self._get_or_create(uuid, size)
        if not image.prefetched:
            image.prefetched = True
            self._save(image)

    def forget(self, uuid: str) -> None:
        """Delete the image's cache record, including its pin. The cached file is not touched."""
        image = self._by_uuid.pop(uuid, None)
        if image is None:
            return
        if image.key is not None:
            del self._by_key[image.key]
        self._store.when_ready(partial(self._write, uuid, None))

    def _get_or_create(self, uuid: str, size: int) -> CachedImage:
        return self._by_uuid.setdefault(uuid, CachedImage(uuid, size, self._now_us()))

    def _save(self, image: CachedImage) -> None:
        """Persist the record, or delete it if the image is neither cached, pinned, prefetched nor queued."""
        if image.key is None and image.pinned is None and not image.prefetched and not image.asked:
            self.forget(image.uuid)
            return
        row = replace(image)
        self._store.when_ready(partial(self._write, image.uuid, row))  # a download must not wait for a commit

    def _write(self, uuid: str, row: CachedImage | None) -> None:
        with self._store.transaction() as txn:
            if row is None:
                txn.delete(schema.CACHE, key_of(uuid))
            else:
                txn.put_row(schema.CACHE, key_of(uuid), row)
