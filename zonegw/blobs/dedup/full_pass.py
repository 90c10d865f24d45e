"""The full pass: compares the zone's database with all objects of a store, and frees what sweeps have left.

It relies on no row to know what is live. Like a sweep, it removes no manifest while it counts.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, closing

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.census import Census
from zonegw.blobs.dedup.kept import KeptStore
from zonegw.blobs.dedup.pack_store import in_groups
from zonegw.blobs.dedup.packs import Counted
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.ledger import manifests, owners, users
from zonegw.blobs.ledger.manifests import DEFERRED, DUE, UNINDEXED
from zonegw.database.store import Txn
from zonegw.stores.interface import is_container, is_key


class FullPass:
    """Its methods raise GatewayError and OSError. `pace(count)` waits as long as so many objects may take. With
    `doubts_listing`, the store is also asked for a manifest of all data that have an owner and no row."""

    def __init__(
        self, store: KeptStore, sweep: Sweep, pace: Callable[[int], Awaitable[None]], *, doubts_listing: bool
    ) -> None:
        self._store = store
        self._sweep = sweep
        self._pace = pace
        self._doubts_listing = doubts_listing
        self._database = store.database
        self._name = store.name

    async def is_needed(self) -> bool:
        """Whether the store has objects that the database doesn't know. It reads none of them."""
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
        row = manifests.get(rows, (upload := layout.upload_of(container)).hex())
        if not layout.is_pack(container):
            return row is not None and (row.size is not None or row.is_deleted)
        is_marked = (marks.has(rows, self._name, container) for marks in (DUE, DEFERRED))
        return row is not None or any(users.families(rows, upload)) or any(is_marked)

    async def _maybe_unlisted(self) -> AsyncGenerator[str]:
        if self._doubts_listing:
            async for key in self._store.keys(_owned):
                row = manifests.get(self._database.read(), key)
                if is_key(key) and (row is None or row.size is None):
                    yield key

    async def run(self) -> None:
        before = self._usage()
        with closing(Census(self._store.directory)) as census:
            await self._count(census)
            stored_bytes = await self._mark(census, before.serial)
            await self._sweep.confirm()
            for is_live in (False, True):  # a full store needs the room of the dead packs for rewriting
                async for page in census.packs():
                    chosen = (pack for pack in page if bool(pack.live) == is_live)
                    stored_bytes += await self._tend([one for one in chosen if not self._is_young(one, before.serial)])
        await self._prune()
        with self._database.transaction() as txn:
            manifests.count(txn, self._name, stored_bytes=stored_bytes - before.stored_bytes)
        await self._database.durable()

    def _usage(self) -> manifests.Usage:
        return manifests.usage(self._database.read()).get(self._name) or manifests.Usage()

    def _is_young(self, container: Counted, serial: int) -> bool:
        """Whether its upload had not finished when the pass began. Rows go only with their manifests."""
        row = manifests.get(self._database.read(), layout.upload_of(container.id).hex())
        return row is not None and (row.size is None or row.serial > serial)

    async def _count(self, census: Census) -> None:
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

    async def _mark(self, census: Census, serial: int) -> int:
        """Returns the size of the manifests."""
        stored_bytes = 0
        self._sweep.unreadable.clear()
        async for page in census.manifests():
            for some in in_groups(page):
                await self._pace(len(some))
                listed = {one.id.hex(): one for one in some}
                async for read in self._store.manifests(listed):
                    row = manifests.get(self._database.read(), read.key)
                    found = read.description
                    if self._sweep.is_in_the_way(read) and not (row and row.is_indexed):
                        await self._store.mark([bytes.fromhex(read.key)], add=UNINDEXED)
                    await census.mark(read.used)
                    self._sweep.record(read)
                    is_counted = found and found.sha512 and self._store.has_written(found)
                    if is_counted and not self._is_young(listed[read.key], serial):
                        stored_bytes += sum(listed[read.key].sizes.values())
        return stored_bytes

    async def _tend(self, packs: list[Counted]) -> int:
        """Of live packs only those that are marked or odd: sweeps have looked at the others whenever they shrank.
        Returns the size that the packs of this store had."""
        rows = self._database.read()
        name = self._name
        known = [pack for pack in packs if self._is_known(rows, pack.id)]
        strays = [pack for pack in packs if not pack.live and not self._is_known(rows, pack.id)]
        chosen = [
            pack
            for pack in known
            if not pack.live or len(pack.sizes) != 1 or any(one.has(rows, name, pack.id) for one in (DUE, DEFERRED))
        ]
        size = sum(size for pack in known for size in pack.sizes.values())
        for some in in_groups(() if self._sweep.unreadable else chosen):
            await self._pace(len(some))
            await self._sweep.tend(some)
        for some in in_groups(() if self._sweep.unreadable else strays):
            await self._pace(len(some))
            size -= await self._sweep.tend(some)
        return size

    async def _prune(self) -> None:
        """Delete rows of `users` that no manifest needs."""
        database = self._database
        async for found in self._store.keys(users.all_members):
            family, _, key = found.partition(".")
            if manifests.get(database.read(), key) is None:
                with database.transaction() as txn:
                    users.remove_member(txn, family, key)
        async for found in self._store.keys(users.all_uses):
            upload, _, family = found.partition(".")
            if not users.members(database.read(), family):
                with database.transaction() as txn:
                    users.remove_use(txn, bytes.fromhex(upload), family)


def _owned(txn: Txn, after: str) -> Iterator[str]:
    while (key := owners.next_key(txn, after)) is not None:
        yield (after := key)
