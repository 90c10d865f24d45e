"""Full garbage collection of a deduplicating store: compares all its objects with the zone's database.

It frees what the incremental collection (`sweep`) has left. It finds the chunks in use from the manifests themselves,
not from database rows. As in a sweep, no manifest is removed while the used chunks are counted.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, closing

from zonegw.blobs.dedup import generations, layout
from zonegw.blobs.dedup.census import Census
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.pack_store import in_groups
from zonegw.blobs.dedup.packs import Counted
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.ledger import manifests, owners, pack_references
from zonegw.blobs.ledger.manifests import DEFERRED, DUE, UNINDEXED
from zonegw.database.store import Txn
from zonegw.records import DedupUsage
from zonegw.stores.interface import is_container, is_key


class FullPass:
    """A full garbage collection of one deduplicating store, which lists all objects and reads all manifests.

    `pace(count)` sleeps to limit the objects per second. Set `doubts_listing` if listings may lag: the store is then
    probed for a manifest of each key that has an owner but no record of a finished manifest. Methods raise GatewayError
    and OSError.
    """

    def __init__(
        self, store: MaintainedStore, sweep: Sweep, pace: Callable[[int], Awaitable[None]], *, doubts_listing: bool
    ) -> None:
        self._store = store
        self._sweep = sweep
        self._pace = pace
        self._doubts_listing = doubts_listing
        self._database = store.database
        self._name = store.name

    async def is_needed(self) -> bool:
        """Return whether the store has packs or manifests that the database doesn't know. No object is read."""
        for place in self._store.pack_store.places():
            async with aclosing(place.names()) as names:
                async for name, _, _ in names:
                    if is_container(name) and not self._is_known(self._database.read(), layout.id_of(name)):
                        return True
        async with aclosing(self._maybe_unlisted()) as keys:
            async for key in keys:
                if await self._store.pack_store.copies(bytes.fromhex(key)):
                    return True
        return False

    def _is_known(self, rows: Txn, container: bytes) -> bool:
        upload = layout.upload_of(container)
        row = manifests.get(rows, upload.hex())
        if not layout.is_pack(container):
            return row is not None and (row.size is not None or row.is_deleted)
        is_marked = (marks.has(rows, self._name, container) for marks in (DUE, DEFERRED))
        return row is not None or any(pack_references.families(rows, upload)) or any(is_marked)

    async def _maybe_unlisted(self) -> AsyncGenerator[str]:
        if self._doubts_listing:
            async for key in self._store.keys(_owned):
                row = manifests.get(self._database.read(), key)
                if is_key(key) and (row is None or row.size is None):
                    yield key

    async def run(self) -> None:
        before = self._usage()
        with closing(Census(self._store.directory)) as census:
            await self._take_census(census)
            stored_bytes = await self._mark(census, before.serial)
            await self._sweep.confirm_leadership()
            for is_live in (False, True):  # delete dead packs first: a full store needs their space for rewriting
                async for page in census.packs():
                    chosen = (pack for pack in page if bool(pack.live) == is_live)
                    stored_bytes += await self._collect_packs(
                        [pack for pack in chosen if not self._is_young(pack, before.serial)]
                    )
            await self._prune(census)
        with self._database.transaction() as txn:
            manifests.count(txn, self._name, stored_bytes=stored_bytes - before.stored_bytes)
        await self._database.durable()

    def _usage(self) -> DedupUsage:
        return manifests.usage(self._database.read()).get(self._name) or DedupUsage()

    def _is_young(self, container: Counted, serial: int) -> bool:
        """Return whether the upload that wrote this pack or manifest was unfinished when the pass started.

        `serial` is the store's write counter at that start. The upload's row is reliable for this, because it is
        deleted only with its manifest.
        """
        row = manifests.get(self._database.read(), layout.upload_of(container.id).hex())
        return row is not None and (row.size is None or row.serial > serial)

    async def _take_census(self, census: Census) -> None:
        for place in self._store.pack_store.places():
            await census.take(place)
        async for key in self._store.keys(manifests.keys):
            row = manifests.get(self._database.read(), key) if is_key(key) else None
            if row is not None and row.store == self._name and row.size is not None:
                await census.expect(bytes.fromhex(key))
        async for key in self._maybe_unlisted():
            await census.expect(bytes.fromhex(key))
        for marks in (DUE, DEFERRED):
            async for pack in self._store.marked(marks):
                await census.expect(bytes.fromhex(pack))
        async for pack in generations.reserved_packs(self._store):  # a repair may have reserved a deleted pack
            await census.expect(bytes.fromhex(pack))

    async def _mark(self, census: Census, serial: int) -> int:
        """Read all manifests, mark their chunks as used in `census`, and restore missing database rows.

        Return the total size of this store's manifests that were complete when the pass started.
        """
        stored_bytes = 0
        self._sweep.unreadable.clear()
        async for page in census.manifests():
            for group in in_groups(page):
                await self._pace(len(group))
                listed = {manifest.id.hex(): manifest for manifest in group}
                async for read in self._store.manifests(listed):
                    row = manifests.get(self._database.read(), read.key)
                    description = read.description
                    if self._sweep.blocks_collection(read) and not (row and row.is_indexed):
                        await self._store.mark([bytes.fromhex(read.key)], add=UNINDEXED)
                    await census.mark(read.used)
                    self._sweep.record(read)
                    is_counted = description and description.sha512 and self._store.has_written(description)
                    if is_counted and not self._is_young(listed[read.key], serial):
                        stored_bytes += sum(listed[read.key].sizes.values())
        return stored_bytes

    async def _collect_packs(self, packs: list[Counted]) -> int:
        """Delete or rewrite these packs as needed, and return the previous total size of those that this store wrote.

        A pack in use is examined only if it is marked for collection, or if the listing shows no or several generations
        of it. Incremental collection has examined the others when they lost enough chunks.
        """
        rows = self._database.read()
        name = self._name
        known = [pack for pack in packs if self._is_known(rows, pack.id)]
        strays = [pack for pack in packs if not pack.live and not self._is_known(rows, pack.id)]
        chosen = [
            pack
            for pack in known
            if not pack.live or len(pack.sizes) != 1 or any(marks.has(rows, name, pack.id) for marks in (DUE, DEFERRED))
        ]
        size = sum(size for pack in known for size in pack.sizes.values())
        if self._sweep.unreadable:
            return size
        for group in in_groups(chosen):
            await self._pace(len(group))
            await self._sweep.collect_packs(group)
        for group in in_groups(strays):
            await self._pace(len(group))
            size -= await self._sweep.collect_packs(group)
        return size

    async def _prune(self, census: Census) -> None:
        """Delete the rows of the pack reference index (`ledger.pack_references`) that no manifest needs."""
        database = self._database
        async for entry in self._store.keys(pack_references.all_members):
            family, _, key = entry.partition(".")
            if manifests.get(database.read(), key) is None:
                with database.transaction() as txn:
                    pack_references.remove_member(txn, family, key)
        async for entry in self._store.keys(pack_references.all_uses):
            upload, _, family = entry.partition(".")
            has_packs = await census.has_packs_of(bytes.fromhex(upload))
            rows = database.read()
            if not pack_references.members(rows, family) or (not has_packs and self._has_ended(rows, upload, family)):
                with database.transaction() as txn:
                    pack_references.remove_use(txn, bytes.fromhex(upload), family)

    def _has_ended(self, rows: Txn, upload: str, family: str) -> bool:
        """Return whether this pass has seen all packs of `upload` that the manifests of `family` can refer to.

        That is so if the upload's manifest was removed before the pass, the family is in this store, and the pass could
        read all manifests. A later manifest refers only to packs of the manifests that the pass has read.
        """
        if self._sweep.unreadable or manifests.get(rows, upload) is not None:
            return False
        return any(row.store == self._name for row in manifests.members(rows, family).values())


def _owned(txn: Txn, after: str) -> Iterator[str]:
    while (key := owners.next_key(txn, after)) is not None:
        after = key
        yield key
