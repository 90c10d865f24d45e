"""Incremental garbage collection (*sweeps*) of a deduplicating store: removes deleted manifests and unused chunks.

An upload refers only to its own packs and to chunks of its parents, whose manifests stay while it runs. Only sweeps
remove manifests, and never while they count the live chunks. So a chunk to which no manifest refers is dead for ever,
and it is safe to act on that at any later time, even for a gateway that no longer leads (docs/design/deduplication.md).
"""

import asyncio
from collections.abc import Iterable
from contextlib import aclosing
from functools import partial
from itertools import groupby, islice, repeat

from zonegw.blobs.dedup import layout, packs
from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.dedup.layout import Slots
from zonegw.blobs.dedup.maintained_store import MaintainedStore, ManifestRead
from zonegw.blobs.dedup.pack_store import in_groups
from zonegw.blobs.dedup.parents import entries_of, family_of
from zonegw.blobs.deletions import Deletions
from zonegw.blobs.ledger import manifests, owners, pack_references
from zonegw.blobs.ledger.manifests import DAMAGED, DEFERRED, DELETED, DUE, UNINDEXED
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.errors import StorageFull
from zonegw.records import ManifestRow
from zonegw.stores.interface import is_container

# One round removes the deleted manifests of at most this many families, and then frees their space.
_REMOVALS_AT_ONCE = 16
_PACKS_AT_ONCE = 4096
# A pack that more families use, such as one of a deleted base image, waits for the full pass.
_FAMILIES_MAX = 16


class Sweep:
    """The incremental garbage collection of one deduplicating store, during one leader's term.

    `is_waiting` is set if remaining work is blocked by running uploads or a partition. Methods raise GatewayError and
    OSError.
    """

    def __init__(self, store: MaintainedStore) -> None:
        self._store = store
        self._database = store.database
        self._name = store.name
        self.is_waiting = False
        # The manifests that can't be read, by key, each with what to do about it.
        self.unreadable: dict[str, str] = {}
        self._space_problem: str | None = None
        # Revocable deletes from before this term, as image UUIDs by key: the database may have been rolled back.
        self._undecided: dict[str, str] = {}

    def describe_problem(self) -> str | None:
        """Return the reason why garbage collection can't free space, or None."""
        return next(iter(self.unreadable.values()), self._space_problem)

    async def find_undecided(self) -> None:
        """Find the deleted manifests that may have become last copies again. Call this before the other methods."""
        async for key in self._store.marked(DELETED):
            row = manifests.get(self._database.read(), key)
            if row is not None and row.is_deleted and row.revocable:
                self._undecided[key] = row.revocable

    # Manifests.

    async def spare_last_copies(self, deletions: Deletions) -> None:
        """Undelete the manifests whose images have become last copies again, because the zone's database or store was
        rolled back.

        Until the registry has responded, the manifests in question are not removed.
        """
        while batch := dict(islice(self._undecided.items(), self._database.limits.deletions_batch_max)):
            if (last := await deletions.last_copies(batch)) is None:
                return
            for key in batch:
                read = await self._store.manifest(key) if key in last else None
                if read is not None and read.description is not None:
                    with self._database.transaction() as txn:
                        deletions.keep_manifest(txn, key)
                    self.record(read)
                del self._undecided[key]

    def _pinned(self) -> set[str]:
        return manifests.pinned(self._database.read()) | self._undecided.keys()

    async def remove_deleted(self) -> bool:
        """Remove a batch of deleted manifests, and queue the packs that lose chunks. Return whether more may be
        waiting.
        """
        removals = 0
        pinned = set[str]()
        self.is_waiting = False
        async with aclosing(self._store.marked(DELETED)) as keys:
            async for key in keys:
                row = manifests.get(self._database.read(), key)
                if row is None or not row.is_deleted:
                    await self._store.mark([bytes.fromhex(key)], remove=DELETED)
                    continue
                if key not in pinned:
                    pinned = self._pinned()
                if key in pinned:
                    self.is_waiting = True
                    continue
                await self._remove(await self._store.manifest(key))
                removals += 1
                if removals == _REMOVALS_AT_ONCE:
                    return True
        return False

    async def _remove(self, first: ManifestRead) -> None:
        """Remove the deleted manifest `first`, and the other removable deleted manifests of the same server's disk or
        the same image.
        """
        store = self._store
        database = self._database
        family = "" if first.description is None else family_of(first.description)
        members = manifests.members(database.read(), family)
        pinned = self._pinned()
        gone = {key for key, row in members.items() if row.is_deleted and key not in pinned} | {first.key}
        freed = dict(first.used)
        kept = dict[bytes, Slots]()
        unread = set() if first.description else {first.key}
        async for read in store.manifests(sorted(members.keys() - {first.key})):
            layout.unite(freed if read.key in gone else kept, read.used)
            if not read.description:
                unread.add(read.key)
        dying = (
            pack for pack, slots in freed.items() if packs.has_shrunk(slots | kept.get(pack, 0), kept.get(pack, 0))
        )
        await store.mark(dying, add=DUE)
        for key in sorted(gone):
            await self._remove_one(key, is_unread=key in unread)
        with database.transaction() as txn:
            if unread <= gone and manifests.members(txn, family).keys() <= members.keys() - gone:
                for upload in set(map(layout.upload_of, freed)) - set(map(layout.upload_of, kept)):
                    pack_references.remove_use(txn, upload, family)

    async def _remove_one(self, key: str, *, is_unread: bool) -> None:
        """Delete one manifest and its rows, and update the store's totals.

        If the manifest is unreadable or was never finished, find its upload's packs by listing, and queue them.
        """
        store = self._store
        database = self._database
        listed = dict[str, int]()
        row = manifests.get(database.read(), key) or ManifestRow(self._name)
        if is_unread or row.size is None:
            for place in store.pack_store.places():
                async with aclosing(place.names(key)) as names:
                    listed |= {
                        name: size async for name, size, _ in names if is_container(name) and name.endswith(".pack")
                    }
        await store.mark(map(layout.id_of, listed), add=DUE)
        size = max((copy.size for copy in await store.pack_store.copies(bytes.fromhex(key))), default=0)
        await database.durable()
        await store.pack_store.delete(layout.names_of(bytes.fromhex(key))[0])
        with database.transaction() as txn:
            # Neither an unfinished upload nor a checkpoint was counted.
            if row.size is None:
                change = sum(listed.values())
            elif row.added_bytes == 0:
                change = 0
            else:
                change = -size
            manifests.count(txn, self._name, stored_bytes=change)
            manifests.note_removed(txn, self._name, key)
            if (last := manifests.last_pass(txn, self._name)) is not None:
                manifests.set_pass(txn, self._name, last._replace(removals=last.removals + 1))

    def record(self, read: ManifestRead) -> None:
        """Create the missing database rows for a manifest that was read, if this store has written it."""
        if read.description is None or not self._store.has_written(read.description):
            return
        key = read.key
        description = read.description
        family = family_of(read.description)
        rows = self._database.read()
        row = manifests.get(rows, key)
        uploads = set(map(layout.upload_of, read.used))
        if (
            row
            and row.size is not None
            and row.is_indexed
            and not pack_references.missing_rows(rows, family, key, uploads)
        ):
            return
        with self._database.transaction() as txn:
            is_writing = row is not None and manifests.is_writing(txn, key, row)
            if row is None and not description.sha512:  # a checkpoint that no copy will look for
                manifests.delete(txn, self._name, key)
            elif not is_writing:
                manifests.note_written(txn, self._name, key, description.size, None, entries_of(description))
            manifests.index(txn, key, family, uploads)
            if is_writing:  # only according to an older database, perhaps
                UNINDEXED.add(txn, self._name, bytes.fromhex(key))

    def blocks_collection(self, read: ManifestRead) -> bool:
        """Return whether this manifest blocks garbage collection, and update `unreadable` accordingly.

        It does if it can't be read but might be restored, because then any chunk may belong to it.
        """
        rows = self._database.read()
        key = read.key
        if read.description is not None or not (read.is_damaged or self._is_expected(key)):
            self.unreadable.pop(key, None)
            return False
        advice = "restore it, or delete it with `zonegw data orphan delete`"
        if uuid := owners.owner(rows, key):
            image = Catalogue().get(rows, uuid)
            if image is None:
                advice = f"restore it, or wait until the deleted image {uuid} has left the trash"
            elif any(
                location["zone"] != self._store.zone and location["status"] == "active"
                for location in image["locations"]
            ):
                advice = f"image {uuid} will be copied again from another zone"
            else:
                advice = f"restore it, or delete image {uuid}"
        self.unreadable[key] = f"the manifest {key} is corrupt or missing: {advice}"
        return True

    def _is_expected(self, key: str) -> bool:
        """Return whether the manifest should exist: it was written, and the database still refers to it."""
        read = self._database.read()
        row = manifests.get(read, key)
        if row is None or row.size is None:
            return False
        has_row = any(
            read.get(table, key.encode()) for table in (schema.OWNERS, schema.UPLOADS, schema.DEPOSITS, schema.GARBAGE)
        )
        is_checkpoint = row.added_bytes == 0
        return (
            has_row
            or row.is_deleted
            or is_checkpoint
            or any(key.encode() in job for _, job in read.scan(schema.IMPORTS))
        )

    async def recheck_unreadable(self) -> None:
        """Reread the manifests that block garbage collection, and request a full pass once none does."""
        if self.unreadable:
            for key in list(self.unreadable):
                if self.blocks_collection(await self._store.manifest(key)):
                    return
            with self._database.transaction() as txn:
                manifests.request_full_pass(txn, self._name)

    async def _index(self) -> bool:
        """Add the unindexed manifests to the pack reference index. Return False if an unreadable one prevents that."""
        is_complete = True
        async for key in self._store.marked(UNINDEXED):
            row = manifests.get(self._database.read(), key)
            if row is not None and manifests.is_writing(self._database.read(), key, row):
                self.is_waiting = True
                continue
            read = await self._store.manifest(key)
            if self.blocks_collection(read):
                is_complete = False
                continue
            self.record(read)
            await self._store.mark([bytes.fromhex(key)], remove=UNINDEXED)
        return is_complete

    # Packs.

    async def free_due(self) -> None:
        """Delete or compact the packs that are queued for garbage collection.

        The database must have a row for each manifest in the store (`FullPass.is_needed`).
        """
        self._space_problem = None
        after = b""
        if await self._index():
            while due := list(islice(DUE.of(self._database.read(), self._name, after), _PACKS_AT_ONCE)):
                live = await self._live(due)
                after = due[-1]
                await self.confirm_leadership()
                await self.collect_packs(packs.Counted(pack, {}, slots) for pack, slots in live.items())

    async def _live(self, due: list[bytes]) -> dict[bytes, Slots]:
        """Return the used chunk slots of each pack in `due` that can be collected now.

        The other packs leave the queue, or are deferred to the next full pass.
        """
        readers: dict[bytes, frozenset[str]] = {}
        for upload, group in groupby(due, layout.upload_of):
            upload_packs = list(group)
            rows = self._database.read()
            is_damaged = any(DAMAGED.has(rows, self._name, pack) for pack in upload_packs)
            families = list(islice(pack_references.families(rows, upload), None if is_damaged else _FAMILIES_MAX + 1))
            row = manifests.get(rows, upload.hex())
            if row and not (is_damaged and row.size and row.is_indexed):
                await self._store.mark(upload_packs, remove=DUE)  # an upload uses all its chunks
            elif len(families) > _FAMILIES_MAX and not is_damaged:
                await self._store.mark(upload_packs, add=DEFERRED, remove=DUE)
            else:
                keys = frozenset(key for family in families for key in manifests.members(rows, family))
                readers |= dict.fromkeys(upload_packs, keys)
        live = dict.fromkeys(readers, 0)
        async for read in self._store.manifests(sorted(set[str]().union(*set(readers.values())))):
            layout.unite(live, {pack: slots for pack, slots in read.used.items() if pack in live})
            if self.blocks_collection(read):
                held_up = [pack for pack in live if read.key in readers[pack]]
                await self._store.mark(held_up, add=DEFERRED, remove=DUE)
                live = {pack: live[pack] for pack in live.keys() - held_up}
        return live

    async def confirm_leadership(self) -> None:
        """Commit a write to prove that this gateway is still the leader.

        Then no other leader can have removed manifests while the used chunks were counted.
        """
        with self._database.transaction() as txn:
            manifests.count(txn, self._name, serial=1)
        await self._database.durable()

    async def collect_packs(self, counted: Iterable[packs.Counted]) -> int:
        """Delete or rewrite these packs where that is worthwhile. Return the change of the store's size in bytes."""
        total = 0
        for group in in_groups(sorted(counted, key=lambda pack: bool(pack.live))):  # delete first, to free space
            are_damaged = [DAMAGED.has(self._database.read(), self._name, pack.id) for pack in group]
            tending = map(self._database.writer, repeat(partial(packs.collect_pack, self._store)), group, are_damaged)
            results = await asyncio.gather(*tending, return_exceptions=True)
            with self._database.transaction() as txn:
                for pack, is_damaged, result in zip(group, are_damaged, results, strict=True):
                    if isinstance(result, BaseException) and not isinstance(result, Damaged | StorageFull):
                        raise result
                    if isinstance(result, StorageFull):
                        self._space_problem = f"there is no free space for rewriting packs: {result}"
                        DUE.add(txn, self._name, pack.id)
                        continue
                    DUE.remove(txn, self._name, pack.id)
                    DEFERRED.remove(txn, self._name, pack.id)
                    if isinstance(result, Damaged):
                        DAMAGED.add(txn, self._name, pack.id)
                        continue
                    if is_damaged:
                        DAMAGED.remove(txn, self._name, pack.id)
                    if result:
                        manifests.count(txn, self._name, stored_bytes=result)
                        total += result
        return total
