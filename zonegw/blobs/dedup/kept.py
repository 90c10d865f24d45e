"""A deduplicating store as its leader sees it. Sweeps, full passes and the repair of damage work on that."""

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.dedup.layout import Description, Slots
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import PackStore, in_groups, together
from zonegw.blobs.ledger.manifests import Marks
from zonegw.database.store import Store, Txn

_ROWS_AT_ONCE = 128


class Read(NamedTuple):
    """A manifest, with the slots that it refers to. It has no `description` if it is missing, or `is_damaged`."""

    key: str
    description: Description | None
    used: dict[bytes, Slots]
    is_damaged: bool = False


@dataclass(frozen=True, slots=True)
class KeptStore:
    """The store `name` of `zone`. Use it as a `writer` of the `database`. Temporary files go to `directory`."""

    database: Store
    pack_store: PackStore
    directory: Path
    zone: str
    name: str

    def has_written(self, description: Description) -> bool:
        """Two zones, or two stores of one, may use the same bucket."""
        return (description.zone, description.store) == (self.zone, self.name)

    async def keys(self, scan: Callable[[Txn, str], Iterator[str]]) -> AsyncGenerator[str]:
        """All results of a scan that goes on after a key, without holding up the event loop."""
        after = ""
        while keys := list(islice(scan(self.database.read(), after), _ROWS_AT_ONCE)):
            for key in keys:
                yield key
            after = keys[-1]
            await self.database.pause()

    def marked(self, marks: Marks) -> AsyncGenerator[str]:
        """Their IDs in hexadecimal digits."""
        return self.keys(lambda txn, after: map(bytes.hex, marks.of(txn, self.name, bytes.fromhex(after))))

    async def mark(self, containers: Iterable[bytes], *, add: Marks | None = None, remove: Marks | None = None) -> None:
        for some in in_groups(containers, _ROWS_AT_ONCE):
            with self.database.transaction() as txn:
                for container in some:
                    if add is not None:
                        add.add(txn, self.name, container)
                    if remove is not None:
                        remove.remove(txn, self.name, container)
            await self.database.pause()

    async def manifests(self, keys: Iterable[str]) -> AsyncGenerator[Read]:
        """Reads several at once. Raises DataUnavailable."""
        for some in in_groups(keys):
            for found in await together(map(self.manifest, some)):
                yield found

    async def manifest(self, key: str) -> Read:
        if (manifest := await Manifest.open(self.pack_store, key)) is None:
            return Read(key, None, {}, is_damaged=bool(await self.pack_store.copies(bytes.fromhex(key))))
        try:
            return Read(key, manifest.description, await manifest.all_used())
        except Damaged:
            return Read(key, None, {}, is_damaged=True)
