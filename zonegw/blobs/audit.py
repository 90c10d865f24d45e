"""The audit: compares each data store's listing with the ledger to find orphans, which are data without an image.

The ledger accounts for nearly all objects. The others are searched for in all metadata, since a zone that has lost its
database, or quarantined a row, knows some data only from there. That search reads a few rows at a time, while rows move
between tables. The tables are therefore read in the order in which keys move through them, and `parked` twice, because
a retry moves keys back.

Objects whose names are not data keys belong to other services, and are never orphans. A store that another zone also
uses as its own is skipped, because this zone can't see that zone's trash or write queue.
"""

import re
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing
from dataclasses import dataclass, replace

from raftreg.listeners import time_slices
from raftreg.service.known_time import known_time
from zonegw.blobs.keys import is_adopted
from zonegw.blobs.ledger import deletion_status
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.places import Places
from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store, Txn
from zonegw.database.table import AnyTable
from zonegw.errors import BadRequest, Conflict, NotFound
from zonegw.records import Image, UnseenRow
from zonegw.stores.interface import Listing, is_key

_KEY = re.compile(rb"[0-9a-f]{32}")
# Tables whose rows mention no data keys, or mention them without owning them.
_NO_OWNERS = {
    schema.META,
    schema.NUMBERS,
    schema.LISTING,
    schema.CACHE,
    schema.FAR_GARBAGE,
    schema.DELETED,
    schema.CONFIRMATIONS,
    schema.GRAVES_DUE,
    schema.OWNERS,
}
_IN_ORDER = (
    schema.PARKED,
    schema.QUEUE,
    schema.PARKED,
    schema.OVERLAY,
    schema.CATALOGUE,
    schema.UNSEEN,
    schema.GRAVES,
    schema.GARBAGE,
)


@dataclass(frozen=True, slots=True)
class Orphan:
    """An object in a data store that belongs to no image.

    If it belonged to an image that the registry no longer knows, `image` is that image's last known version.
    """

    store: str
    key: str
    size: int
    age_s: float
    image: Image | None = None


class Audit:
    """Finds and deletes orphans: objects in this zone's data stores that belong to no image."""

    def __init__(
        self,
        store: Store,
        catalogue: Catalogue,
        stores: list[Listing],
        garbage: Garbage,
        limits: Limits,
        places: Places,
        is_complete: Callable[[], bool],
    ) -> None:
        self._store = store
        self._catalogue = catalogue
        self._stores = stores
        self._garbage = garbage
        self._limits = limits
        self._places = places
        self._is_complete = is_complete

    async def find(self, older_than_h: float | None = None) -> tuple[list[Orphan], bool]:
        """Return up to `orphans_list_max` orphans, and whether there may be more.

        Raises BadRequest if `older_than_h` is below the minimum age, and Conflict if the catalogue can't be relied on.
        """
        orphans: list[Orphan] = []
        candidates: dict[str, Orphan] = {}
        orphans_max = self._limits.orphans_list_max
        async with aclosing(self._unaccounted(self._age_s(older_than_h))) as listed:
            async for orphan in listed:
                candidates[orphan.key] = orphan
                if len(candidates) >= self._limits.orphans_scan_max:
                    orphans += await self._without_owner(candidates)
                    candidates = {}
                if len(orphans) > orphans_max:
                    break
        orphans += await self._without_owner(candidates)
        return orphans[:orphans_max], len(orphans) > orphans_max

    async def delete(self, keys: list[str], older_than_h: float | None = None) -> list[Orphan]:
        """Queue the orphans with these `keys` for garbage collection, and return them.

        If any key is not an orphan of the required age, raises NotFound and deletes nothing.
        """
        if not self._is_complete():
            raise Conflict("this gateway has not compared its data with the registry since its start: try again later")
        orphans = self._still_orphaned(await self._find_by_keys(set(keys), self._age_s(older_than_h)))
        with self._store.transaction() as txn:
            for orphan in orphans:
                if orphan.image is not None:
                    deletion_status.forget_unseen(txn, orphan.image["uuid"])
                self._garbage.add_orphan(txn, orphan.key, orphan.store)
        await self._store.durable()
        return orphans

    async def _find_by_keys(self, keys: set[str], age_s: float) -> list[Orphan]:
        candidates = {orphan.key: orphan async for orphan in self._unaccounted(age_s) if orphan.key in keys}
        orphans = await self._without_owner(candidates)
        if missing := keys - {orphan.key for orphan in orphans}:
            raise NotFound(
                f"{min(missing)!r:.60} is not an orphan, or is too recent: see `zonegw data orphan list`; "
                "nothing was deleted"
            )
        return orphans

    def _age_s(self, older_than_h: float | None) -> float:
        min_age_h = self._limits.orphan_age_min_h
        if older_than_h is not None and older_than_h < min_age_h:
            raise BadRequest(f"the age of orphans must be at least {min_age_h:g} hours (limits.orphan_age_min_h)")
        return (older_than_h or min_age_h) * 3600

    async def _unaccounted(self, age_s: float) -> AsyncGenerator[Orphan]:
        """Yield the candidate orphans: objects of at least `age_s` that the ledger doesn't show to be in use.

        That includes an old copy of a live image which now uses an object adopted from Glance instead. Stores that
        another zone also uses are skipped. Raises DataUnavailable.
        """
        now_s = known_time.surely_passed_us(known_time.now_us()) / 1e6
        for store in self._stores:
            if self._places.shared_with(store.name):
                continue
            async with aclosing(store.names()) as objects:
                async for listed, size, modified_s in objects:
                    name = listed.removesuffix(".manifest")  # a manifest also stands for its packs
                    orphan = Orphan(store.name, name, size, now_s - modified_s)
                    if is_key(name) and orphan.age_s >= age_s and not self._has_image(self._store.read(), name):
                        yield orphan
                    if time_slices.is_over():
                        await time_slices.give_way()

    async def _without_owner(self, candidates: dict[str, Orphan]) -> list[Orphan]:
        if not candidates:
            return []
        self._require_catalogue()
        begun = self._catalogue.epoch(self._store.read())
        others = [table for table in schema.STORED if table not in _NO_OWNERS and table not in _IN_ORDER]
        for table in (*others, *_IN_ORDER):
            await self._drop_owned(candidates, table)
        if self._catalogue.epoch(self._store.read()) != begun:
            raise Conflict("the registry began a new epoch during the scan: try again")
        return self._still_orphaned(candidates.values())

    def _require_catalogue(self) -> None:
        if self._catalogue.position(self._store.read()) is None:
            raise Conflict("the catalogue was never read from the registry: without it, all data would seem orphaned")

    async def _drop_owned(self, candidates: dict[str, Orphan], table: AnyTable) -> None:
        after: bytes | None = b""
        while after is not None and candidates:
            after = self._drop_owned_in_batch(candidates, table, after)
            await time_slices.give_way()

    def _drop_owned_in_batch(self, candidates: dict[str, Orphan], table: AnyTable, after: bytes) -> bytes | None:
        """Scan one batch of rows of `table`, and remove the `candidates` that they own.

        Return the row key after which to continue, or None at the end of the table.
        """
        rows, next_key = self._store.read().page(table, after, self._limits.list_chunk_rows)
        for key, row in rows:
            if table is schema.UNSEEN:
                self._drop_owned_by_unseen(candidates, self._store.read().decode(schema.UNSEEN, key, row))
            else:
                _drop(candidates, _mentioned(key, row))
        return next_key

    @staticmethod
    def _drop_owned_by_unseen(candidates: dict[str, Orphan], row: UnseenRow) -> None:
        """Remove the `candidates` that belong to the image in `row`, which a resync did not find.

        If neither the registry nor this zone lists the image, its data remain candidates, annotated with the image.
        """
        image = row["image"]
        for location in image["locations"]:
            orphan = candidates.get(location["key"])
            if orphan is not None and row["fate"] == "unknown" and "registered" not in row:
                candidates[orphan.key] = replace(orphan, image=image)
            else:
                candidates.pop(location["key"], None)

    def _still_orphaned(self, candidates: Iterable[Orphan]) -> list[Orphan]:
        """Return the candidates that still have no image. An undelete during the scan may have given them one."""
        read = self._store.read()
        return [orphan for orphan in candidates if not self._has_image(read, orphan.key)]

    def _has_image(self, txn: Txn, key: str) -> bool:
        row = txn.row(schema.OWNERS, key.encode())
        image = None if row is None else self._catalogue.get(txn, row["uuid"])
        if image is None:
            return False
        # Glance's image may have been imported with a copy, withdrawn, and imported again with its data in place.
        named = [location["key"] for location in image["locations"]]
        return key in named or not any(map(is_adopted, named))


def _mentioned(key: bytes, row: bytes) -> Iterator[str]:
    for text in (key, row):
        yield from (match.decode() for match in _KEY.findall(text))


def _drop(candidates: dict[str, Orphan], keys: Iterable[str]) -> None:
    for key in keys:
        candidates.pop(key, None)
