"""Repairs a deduplicating store at the zone's leader: marks images that lack chunks as corrupt, and recovers chunks.

It deletes nothing, so it needs no exact count of the chunks in use, and runs concurrently with garbage collection.
"""

import logging
import time
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from zonegw.blobs.dedup import layout, packs
from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.dedup.layout import Slots, Span
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.pack_store import gather_all, in_groups
from zonegw.blobs.ledger import manifests, owners, pack_references
from zonegw.blobs.ledger.manifests import DAMAGED, DUE, UNINDEXED
from zonegw.errors import NotFound

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Damage:
    """The result of examining a pack or manifest that was reported as corrupt.

    `is_sound` means that none of its copies is still corrupt or lists a lost chunk.
    """

    is_sound: bool
    readable: Slots
    valid_until: float
    is_handed_over: bool = False


class Repair:
    """Repairs the corrupt packs and manifests of one store, during one leader's term.

    It counts the corrupt copies that it finds (`damaged_copies`), the images that it marks corrupt (`withheld`), and
    those that it clears again (`released`). Set `is_stale` to have all corruption examined again.
    """

    def __init__(self, store: MaintainedStore) -> None:
        self._store = store
        self._database = store.database
        self._name = store.name
        self.damaged_copies = 0
        self.withheld = 0
        self.released = 0
        self.is_stale = False
        self._damage: dict[bytes, _Damage] = {}
        # By the key of each manifest that was read: the slots that it lacks, by container.
        self._lacks: dict[str, dict[bytes, Slots]] = {}
        # By family, what its manifests have lacked: rotation may remove them before the next backup is searched.
        self._lost: dict[str, dict[bytes, Slots]] = defaultdict(dict)
        # The manifests whose packs were searched for lost chunks.
        self._searched: set[str] = set()

    async def run(self) -> None:
        """Run one round of repair for the packs and manifests that are marked corrupt. Raises GatewayError and
        OSError.
        """
        await self._examine([bytes.fromhex(container) async for container in self._store.marked(DAMAGED)])
        families = {family for container in self._damage for family in self._families(container)}
        keys = {key for family in families for key in manifests.members(self._database.read(), family)}
        keys |= {container.hex() for container in self._damage if not layout.is_pack(container)}
        if self._damage:
            keys |= {key async for key in self._store.marked(UNINDEXED)}
        keys |= set(filter(self._is_marked_unreadable, owners.damaged(self._database.read())))
        self._lacks = {key: self._lacks[key] for key in keys & self._lacks.keys()}
        async for read in self._store.manifests(sorted(keys - self._lacks.keys())):
            lacks = {pack: read.used[pack] & ~self._damage[pack].readable for pack in read.used.keys() & self._damage}
            self._lacks[read.key] = {bytes.fromhex(read.key): -1} if read.is_damaged else _without_empty(lacks)
        for key, lacks in self._lacks.items():
            self._update_corruption_mark(key, next(iter(lacks), None))
        await self._hand_over()
        for family in sorted(families):
            await self._recover_chunks(family)

    def has_news(self) -> bool:
        """Return whether reported corruption is waiting to be examined, or examined again."""
        return self.is_stale or not self._damage.keys() >= set(DAMAGED.of(self._database.read(), self._name))

    def _families(self, container: bytes) -> Iterable[str]:
        return (
            pack_references.families(self._database.read(), layout.upload_of(container))
            if layout.is_pack(container)
            else ()
        )

    async def _examine(self, suspects: list[bytes]) -> None:
        now = time.monotonic()
        is_stale = self.is_stale
        self.is_stale = False
        before = self._damage
        valid = {
            suspect: before[suspect] for suspect in suspects if suspect in before and before[suspect].valid_until > now
        }
        self._damage = {} if is_stale else valid
        if len(self._damage) < max(len(suspects), len(before)):
            self._lacks.clear()
            self._lost.clear()
            self._searched.clear()
        for group in in_groups(suspect for suspect in suspects if suspect not in self._damage):
            self._damage |= zip(group, await gather_all(map(self._examine_container, group)), strict=True)

    async def _examine_container(self, container: bytes) -> _Damage:
        pack_store = self._store.pack_store
        try:
            count, is_sound = await packs.replace_corrupt_copies(pack_store, container)
        except NotFound:  # a sweep has just rewritten it
            count, is_sound = await packs.replace_corrupt_copies(pack_store, container)
        self.damaged_copies += count
        readable = await packs.readable_of(pack_store, container) if layout.is_pack(container) else 0
        return _Damage(is_sound, readable, time.monotonic() + self._database.limits.lost_data_check_s)

    def _is_marked_unreadable(self, key: str) -> bool:
        """Return whether the manifest is marked corrupt because chunks are unreadable.

        Data with a wrong sha512 don't count: they lack no chunk, so this class must not clear their mark.
        """
        rows = self._database.read()
        return manifests.is_written(rows, self._name, key) and owners.is_unreadable(rows, key)

    def _update_corruption_mark(self, key: str, cause: bytes | None) -> None:
        """Mark the data under `key` as corrupt, so that they are fetched again; or clear that mark if `cause` is None.

        `cause` is the ID of the pack or manifest from which they lack chunks.
        """
        rows = self._database.read()
        image = owners.owner(rows, key)
        if not image or not manifests.is_written(rows, self._name, key):
            return
        if cause is not None and not owners.is_damaged(rows, key):
            with self._database.transaction() as txn:
                owners.note_checked(txn, key, "", is_damaged=True)
            self.withheld += 1
            what = layout.described(cause)
            logger.error("image %s is marked corrupt in store %s: %s is corrupt or missing", image, self._name, what)
        elif cause is None and self._is_marked_unreadable(key):
            with self._database.transaction() as txn:
                owners.note_checked(txn, key, owners.measured(txn, key) or "", is_damaged=False)
            self.released += 1
            logger.warning("image %s is intact again in store %s", image, self._name)

    async def _hand_over(self) -> None:
        """End the repair of the reported packs and manifests whose corruption affects no image.

        Intact objects lose their corruption mark. Other packs are queued for garbage collection, which rewrites or
        deletes them.
        """
        lacked = {container for lacks in self._lacks.values() for container in lacks}
        for container, damage in self._damage.items():
            if container in lacked or damage.is_handed_over:
                continue
            damage.is_handed_over = True
            damage.valid_until = time.monotonic() + self._database.limits.lost_data_retry_s
            with self._database.transaction() as txn:
                if damage.is_sound:
                    self._store.pack_store.suspects.discard(container)
                    DAMAGED.remove(txn, self._name, container)
                    damage.valid_until = 0
                elif layout.is_pack(container) and DUE.add(txn, self._name, container):
                    manifests.count(txn, self._name, chores=1)
            await self._database.pause()

    async def _recover_chunks(self, family: str) -> None:
        """Recover the lost chunks of a server's backups from its latest backup.

        A new backup never refers to lost chunks, so it stores them again if the server still has these data.
        """
        members = manifests.members(self._database.read(), family)
        pack_store = self._store.pack_store
        latest = max(members, key=lambda key: members[key].serial, default="")
        if latest not in self._lacks or latest in self._searched or self.is_stale:
            return
        lost = self._lost[family]
        for key in members:
            layout.unite(lost, self._lacks.get(key, {}))
        wanted: dict[bytes, list[tuple[bytes, int]]] = defaultdict(list)
        for pack in filter(layout.is_pack, lost):
            if slots := lost[pack] & ~self._lacks[latest].get(pack, 0):
                entries = await packs.entries_of(pack_store, pack)
                for slot in entries.keys() & layout.slot_numbers(slots):
                    wanted[entries[slot].digest].append((pack, slot))
        replacements = await self._find_replacements(latest, wanted) if wanted else {}
        lacked: dict[bytes, Slots] = {}
        if replacements:
            for lacks in self._lacks.values():
                layout.unite(lacked, lacks)
        for pack, sources in replacements.items():
            recovered = {}
            for slot, source in sources.items():
                for data in (await pack_store.chunks(*source)).values():
                    recovered[slot] = data
            try:
                change = await packs.repair_pack(
                    self._store, pack, self._damage[pack].readable, recovered, lacked.get(pack, 0)
                )
            except Damaged:
                change = 0
            with self._database.transaction() as txn:
                manifests.count(txn, self._name, stored_bytes=change)
            if not self.is_stale:
                self.is_stale = await packs.readable_of(pack_store, pack) != self._damage[pack].readable
        self._searched.add(latest)

    async def _find_replacements(
        self, key: str, wanted: dict[bytes, list[tuple[bytes, int]]]
    ) -> dict[bytes, dict[int, tuple[bytes, list[int]]]]:
        """Search the manifest `key` for replacements of lost chunks. `wanted` maps each digest to its lost (pack,
        slot)s.

        Return, by lost pack and slot, the pack and slot that have a chunk with the same digest.
        """
        replacements: dict[bytes, dict[int, tuple[bytes, list[int]]]] = defaultdict(dict)
        used = (await self._store.manifest(key)).used
        for group in in_groups(used):
            for source, index in zip(group, await gather_all(map(self._store.pack_store.index, group)), strict=True):
                digests = () if index is None else Span.of(source, 0, index.rows).digests
                for digest in wanted.keys() & digests:
                    source_slot = digests.index(digest)
                    if (used[source] >> source_slot) & 1:
                        for pack, slot in wanted[digest]:
                            replacements[pack][slot] = source, [source_slot]
        return replacements


def _without_empty(slots: dict[bytes, Slots]) -> dict[bytes, Slots]:
    return {pack: pack_slots for pack, pack_slots in slots.items() if pack_slots}
