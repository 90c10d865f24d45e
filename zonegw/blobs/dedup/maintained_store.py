"""The leader's view of a deduplicating store, which garbage collection and repair work on."""

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.dedup.layout import Description, Slots
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import PackStore, gather_all, in_groups
from zonegw.blobs.ledger.manifests import Marks
from zonegw.database.store import Store, Txn

_ROWS_AT_ONCE = 128


class ManifestRead(NamedTuple):
    """The result of reading a manifest. `used` has the chunk slots that it refers to, by pack.

    `description` is None if the manifest is missing or corrupt; `is_damaged` is set if it is corrupt.
    """

    key: str
    description: Description | None
    used: dict[bytes, Slots]
    is_damaged: bool = False


@dataclass(frozen=True, slots=True)
class MaintainedStore:
    """A deduplicating store together with the zone's database, as the leader's garbage collection and repair need them.

    Use it only within `database.writer`. Temporary files go to `directory`.
    """

    database: Store
    pack_store: PackStore
    directory: Path
    zone: str
    name: str

    def has_written(self, description: Description) -> bool:
        """Return whether this zone's store wrote the described pack or manifest. Other stores may use the same
        bucket.
        """
        return (description.zone, description.store) == (self.zone, self.name)

    async def keys(self, scan: Callable[[Txn, str], Iterator[str]]) -> AsyncGenerator[str]:
        """Yield all keys of the database scan `scan(txn, after)`, reading in batches so as not to block the event
        loop.
        """
        after = ""
        while keys := list(islice(scan(self.database.read(), after), _ROWS_AT_ONCE)):
            for key in keys:
                yield key
            after = keys[-1]
            await self.database.pause()

    def marked(self, marks: Marks) -> AsyncGenerator[str]:
        """Yield the hexadecimal IDs of this store's packs and manifests that are in the set `marks`."""
        return self.keys(lambda txn, after: map(bytes.hex, marks.of(txn, self.name, bytes.fromhex(after))))

    async def mark(self, containers: Iterable[bytes], *, add: Marks | None = None, remove: Marks | None = None) -> None:
        for group in in_groups(containers, _ROWS_AT_ONCE):
            with self.database.transaction() as txn:
                for container in group:
                    if add is not None:
                        add.add(txn, self.name, container)
                    if remove is not None:
                        remove.remove(txn, self.name, container)
            await self.database.pause()

    async def manifests(self, keys: Iterable[str]) -> AsyncGenerator[ManifestRead]:
        """Read the manifests with these keys, several at a time, and yield the results. Raises DataUnavailable."""
        for group in in_groups(keys):
            for read in await gather_all(map(self.manifest, group)):
                yield read

    async def manifest(self, key: str) -> ManifestRead:
        if (manifest := await Manifest.open(self.pack_store, key)) is None:
            return ManifestRead(key, None, {}, is_damaged=bool(await self.pack_store.copies(bytes.fromhex(key))))
        try:
            return ManifestRead(key, manifest.description, await manifest.all_used())
        except Damaged:
            return ManifestRead(key, None, {}, is_damaged=True)
