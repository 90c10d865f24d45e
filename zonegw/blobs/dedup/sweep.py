"""A sweep of one store, at the zone's leader: it frees what no manifest refers to, and deals with damage.

An upload refers only to its own packs and to chunks of its parents, whose manifests stay while it runs. Only sweeps
remove manifests, before they look at the rest. So a chunk to which no manifest refers is dead for ever, and it is safe
to act on that at any later time, even for a gateway that no longer leads (docs/design/deduplication.md).
"""

import logging
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from itertools import islice
from pathlib import Path

from zonegw.blobs.dedup import layout, packs
from zonegw.blobs.dedup.census import Census, Counted
from zonegw.blobs.dedup.chunks import Damaged, in_thread
from zonegw.blobs.dedup.layout import GENERATIONS, Slots
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.dedup.parents import entries_of
from zonegw.blobs.ledger import manifests, owners
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store, Txn
from zonegw.errors import StorageFull
from zonegw.stores.interface import is_key

logger = logging.getLogger(__name__)

_ROWS_AT_ONCE = 128


class Sweep:
    """Of the store `name`. Run its methods as a `writer` of the `database`; they raise GatewayError and OSError.

    Afterwards `problem` says why space could not be freed, and `has_news` whether images were withheld or released."""

    def __init__(
        self, database: Store, pack_store: PackStore, census: Census, directory: Path, zone: str, name: str
    ) -> None:
        self._database, self._pack_store, self._census = database, pack_store, census
        self._directory, self._zone, self._name = directory, zone, name
        self.problem: str | None = None
        self.has_news = False
        self.damaged_copies = 0
        self._before = manifests.Usage()
        self._stored_bytes = 0
        self._suspects: set[bytes] = set()
        # Uploads that were running when the sweep began: their packs are left alone.
        self._young: set[bytes] = set()
        self._unreadable: set[bytes] = set()
        self._lost: dict[bytes, Slots] = {}

    async def remove_deleted(self) -> tuple[int, int]:
        """Remove the manifests of deleted data. Returns how many are removed, and how many wait for uploads."""
        database, removed, waiting = self._database, 0, 0
        async for key, row in self._rows():
            if row.is_deleted and key in manifests.pinned(database.read()):
                waiting += 1
            elif row.is_deleted:
                await database.durable()
                await self._pack_store.delete(layout.names_of(bytes.fromhex(key))[0])
                with database.transaction() as txn:
                    manifests.removed(txn, key)
                removed += 1
        return removed, waiting

    async def run(self, *, doubts_listing: bool = False) -> None:
        """With `doubts_listing`, the store is also asked for a manifest of all data that have an owner and no row."""
        database, census = self._database, self._census
        self._before = self._usage()
        self._suspects = set(manifests.suspects(database.read(), self._name))
        await self._count(doubts_listing)
        async for manifest in census.manifests():
            if manifest.id not in self._young:
                await self._mark(manifest)
        # This commit shows that no other gateway has led, and removed manifests, meanwhile.
        with database.transaction() as txn:
            manifests.count(txn, self._name, serial=1)
        await database.durable()
        for is_live in (False, True):  # a full store needs the room of the dead packs for repacking
            async for pack in census.packs():
                if pack.id[:16] not in self._young and bool(pack.live) == is_live:
                    self._stored_bytes += await (self._tend(pack) if is_live else self._free(pack))
        async for manifest in census.manifests():
            await self._judge(manifest)
        with database.transaction() as txn:
            manifests.count(txn, self._name, stored_bytes=self._stored_bytes - self._before.stored_bytes)
        await database.durable()

    def _usage(self) -> manifests.Usage:
        return manifests.usage(self._database.read()).get(self._name) or manifests.Usage()

    async def _keys(self, scan: Callable[[Txn, str], Iterator[str]]) -> AsyncGenerator[str]:
        after = ""
        while keys := list(islice(scan(self._database.read(), after), _ROWS_AT_ONCE)):
            for key in filter(is_key, keys):
                yield key
            after = keys[-1]
            await self._database.pause()

    async def _rows(self) -> AsyncGenerator[tuple[str, manifests.Row]]:
        async for key in self._keys(manifests.keys):
            if (row := manifests.get(self._database.read(), key)) is not None and row.store == self._name:
                yield key, row

    async def _count(self, doubts_listing: bool) -> None:
        """The listing comes first: the upload of each pack in it has had its row since before."""
        census, read = self._census, self._database.read
        await census.clear()
        for place in self._pack_store.places():
            await census.take(place)
        async for key, row in self._rows():
            if manifests.is_writing(read(), key, row) or row.serial > self._before.serial:
                self._young.add(bytes.fromhex(key))
            await census.expect(bytes.fromhex(key))
        for container in self._suspects:
            await census.expect(container)
        if doubts_listing:
            async for key in self._keys(_owned):
                if manifests.get(read(), key) is None:
                    await census.expect(bytes.fromhex(key))

    # Manifests.

    async def _mark(self, counted: Counted) -> None:
        key = counted.id.hex()
        if counted.id in self._suspects and await self._mend(counted.id):
            self._acquit(counted.id)
        manifest = await Manifest.open(self._pack_store, key)
        if manifest is None:
            if self._is_expected(key) or (counted.sizes and await self._pack_store.copies(counted.id)):
                self._give_up(counted)
            return
        try:
            for number in range(len(manifest.description.ends)):
                await self._census.mark(await manifest.page(number))
        except Damaged:
            self._give_up(counted)
        if self._is_ours(manifest.description):
            self._stored_bytes += sum(counted.sizes.values())
            if not manifests.is_written(self._database.read(), self._name, key):
                with self._database.transaction() as txn:
                    manifests.written(txn, self._name, key, manifest.size, None, entries_of(manifest.description))

    def _is_expected(self, key: str) -> bool:
        """Whether the manifest was written, and is no orphan."""
        read = self._database.read()
        row = manifests.get(read, key)
        if row is None or row.size is None:
            return False
        has_row = any(read.get(table, key.encode()) for table in (owners.TABLE, "uploads", "deposits", "garbage"))
        return has_row or row.is_deleted or any(key.encode() in job for _, job in read.scan("imports"))

    def _give_up(self, manifest: Counted) -> None:
        """Any chunk may be one of this manifest, and it may come back."""
        self._unreadable.add(manifest.id)
        read, key = self._database.read(), manifest.id.hex()
        advice = "restore it, or delete it with `zonegw data orphan delete`"
        if uuid := owners.owner(read, key):
            image = Catalogue().get(read, uuid)
            if image is None:
                advice = f"restore it, or wait until the deleted image {uuid} has left the trash"
            elif any(at["zone"] != self._zone and at["status"] == "active" for at in image["locations"]):
                advice = f"image {uuid} will be copied again from another zone"
            else:
                advice = f"restore it, or delete image {uuid}"
        self.problem = f"the manifest {key} is damaged or missing: {advice}"

    async def _judge(self, counted: Counted) -> None:
        """Withhold an image that lacks chunks, so that it is fetched as lost data; release one that is whole again."""
        key = counted.id.hex()
        if counted.id in self._young or not counted.sizes:
            return
        cause = "its manifest" if counted.id in self._unreadable else await self._lacking_pack(key)
        read = self._database.read()
        image, sha512 = owners.owner(read, key), owners.measured(read, key)
        if image and manifests.is_written(read, self._name, key) and owners.is_damaged(read, key) != bool(cause):
            with self._database.transaction() as txn:
                owners.note_checked(txn, key, "" if cause else sha512 or "", is_damaged=bool(cause))
            self.has_news = True
            if cause:
                logger.error("image %s is withheld in store %s: %s is damaged or missing", image, self._name, cause)

    async def _lacking_pack(self, key: str) -> str | None:
        if self._lost and (manifest := await Manifest.open(self._pack_store, key)) is not None:
            async with aclosing(manifest.used()) as used:
                async for pack, slots in used:
                    if slots & self._lost.get(pack, 0):
                        return f"pack {pack.hex()}"
        return None

    # Packs. These methods return the bytes that are left.

    async def _free(self, pack: Counted) -> int:
        if self._unreadable:
            return sum(pack.sizes.values())
        index = await self._pack_store.index(pack.id) if pack.sizes else None
        if index is None or self._is_ours(index.description):
            for name in pack.sizes:
                await self._pack_store.delete(name)
        self._acquit(pack.id)
        return 0

    async def _tend(self, pack: Counted) -> int:
        pack_store, is_sound = self._pack_store, True
        sizes = pack.sizes or {copy.name: copy.size for copy in await pack_store.copies(pack.id)}
        if pack.id in self._suspects or not sizes:
            is_sound = await self._mend(pack.id)
            if lost := await packs.lost_of(pack_store, pack.id, pack.live):
                self._lost[pack.id] = lost
            elif is_sound:
                self._acquit(pack.id)
        is_settled = is_sound and len(sizes) == 1 and pack.is_unchanged
        if is_settled or not sizes or self._unreadable or pack.id in self._lost:
            return sum(sizes.values())
        try:
            return await self._repack(pack._replace(sizes=sizes), is_sound)
        except Damaged:
            pack_store.suspect(pack.id)
        except StorageFull as error:
            self.problem = f"there is no room for repacking: {error}"
        return sum(sizes.values())

    async def _repack(self, pack: Counted, is_sound: bool) -> int:
        """A generation is deleted only by a sweep that has written a later one: one that an interrupted sweep has left
        may have too few copies."""
        index, names = await self._pack_store.index(pack.id, is_fresh=True), layout.names_of(pack.id)
        if index is None:
            raise Damaged(f"pack {pack.id.hex()} has no index")
        if not self._is_ours(index.description):
            return 0
        generation = names.index(max(pack.sizes))
        if len(pack.sizes) == 1:
            if is_sound and not await in_thread(packs.is_wasteful, index, pack.live, generation):
                await self._census.keep(pack)
                return sum(pack.sizes.values())
            generation = min(generation + 1, GENERATIONS - 1)
        size = await packs.repack(self._pack_store, self._directory, index, pack.live, generation)
        for name in sorted(pack.sizes.keys() - {names[generation]}):
            await self._pack_store.delete(name)
        self._acquit(pack.id)
        return size

    def _is_ours(self, description: layout.Description) -> bool:
        """Two zones, or two stores of one, may use the same bucket."""
        return (description.zone, description.store) == (self._zone, self._name)

    async def _mend(self, container: bytes) -> bool:
        found, is_sound = await packs.mend(self._pack_store, container)
        self.damaged_copies += found
        return is_sound

    def _acquit(self, container: bytes) -> None:
        self._pack_store.suspects.discard(container)
        if container in self._suspects:
            with self._database.transaction() as txn:
                manifests.acquit(txn, self._name, container)


def _owned(txn: Txn, after: str) -> Iterator[str]:
    while (key := owners.next_key(txn, after)) is not None:
        yield (after := key)
