"""One server's nightly backups with rotation and a copy, by the gateway's own code, in stores that count requests."""

import random
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from ops.bench.dedup.s3 import Traffic
from ops.measure.stream_client import MIB
from zonegw.blobs.dedup import writer
from zonegw.blobs.dedup.chunks import Entry
from zonegw.blobs.dedup.layout import Description
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.dedup.parents import family_of
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.dedup.trust import Trust
from zonegw.blobs.ledger import manifests
from zonegw.blobs.remote.chunk_lists import PAGE_BYTES
from zonegw.config.limits import Limits
from zonegw.database.local_store import LocalStore
from zonegw.errors import NotFound

KEPT = 7
_STORE = "backups"


class CountingStore:
    """A data store in memory that counts its traffic. Each call is one request to S3."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self._traffic = Traffic()

    def take_traffic(self) -> Traffic:
        """Return the traffic since the previous call."""
        traffic = self._traffic
        self._traffic = Traffic()
        return traffic

    async def size(self, name: str) -> int | None:
        self._traffic.requests["HEAD"] += 1
        return len(self.objects[name]) if name in self.objects else None

    async def read(self, name: str, start: int, end: int) -> AsyncGenerator[bytes]:
        self._traffic.requests["GET"] += 1
        if name not in self.objects:
            raise NotFound(f"{name} doesn't exist")
        data = self.objects[name][start:end]
        self._traffic += Traffic(read_bytes=len(data))
        yield data

    async def write(self, name: str, body: AsyncIterator[bytes], _size: int | None) -> None:
        self._traffic.requests["PUT"] += 1
        self.objects[name] = b"".join([piece async for piece in body])
        self._traffic += Traffic(written_bytes=len(self.objects[name]))

    async def delete(self, name: str) -> None:
        self._traffic.requests["DELETE"] += 1
        self.objects.pop(name, None)

    async def names(self, prefix: str = "") -> AsyncGenerator[tuple[str, int, float]]:
        self._traffic.requests["GET"] += 1
        for name in sorted(self.objects):
            if name.startswith(prefix):
                yield name, len(self.objects[name]), 0.0


class Night(NamedTuple):
    """What one night has cost in one zone's store. `stored_bytes` is the store's size after garbage collection."""

    backup: Traffic
    collection: Traffic
    stored_bytes: int


class Zone:
    """The backups of one server in one zone's store, of which the latest `KEPT` stay. Close it after use.

    Each step begins with an empty cache of indexes, as at a gateway that handles many servers.
    """

    def __init__(self, name: str, directory: Path) -> None:
        self.store = CountingStore()
        self.keys: list[str] = []
        self.nights: list[Night] = []
        # The bytes of chunks that each night's copy has fetched from the other zone.
        self.fetched_bytes: list[int] = []
        self._name = name
        self._directory = directory
        self._database = LocalStore(directory / name, Limits(), sync=False)
        self._chance = random.Random(name)

    def close(self) -> None:
        self._database.close()

    async def back_up(self, pieces: Iterable[bytes]) -> writer.Written:
        """Upload the next backup, delete the oldest, and collect the garbage."""

        async def body() -> AsyncIterator[bytes]:
            for piece in pieces:
                yield piece

        return await self._run_night(body())

    async def copy_from(self, home: "Zone", uploaded: writer.Written) -> None:
        """Copy the latest backup of `home` by its lists of chunks, delete the oldest copy, and collect the garbage.

        The requests that `home` needs to serve the copy count as part of the copy.
        """
        manifest = await home._latest()
        self.fetched_bytes.append(0)

        async def chunks(start: int) -> list[Entry]:
            batches = manifest.entries(start, start + PAGE_BYTES)
            return [entry async for batch in batches for entry in batch]

        def read(ranges: Sequence[tuple[int, int]]) -> AsyncGenerator[bytes]:
            self.fetched_bytes[-1] += sum(end - start for start, end in ranges)
            return manifest.ranges(ranges, MIB)

        digest = manifest.description.chunks_blake3
        source = writer.ChunkListSource(manifest.size, uploaded.md5, uploaded.sha512, digest, chunks, read)
        await self._run_night(source)
        night = self.nights.pop()
        self.nights.append(night._replace(backup=night.backup + home.store.take_traffic()))

    async def restore(self, expected: Iterable[bytes]) -> Traffic:
        """Download the latest backup, and return the traffic. Raises RuntimeError if it differs from `expected`."""
        manifest = await self._latest()
        restored = blake3()
        async with aclosing(manifest.read(0, manifest.size, MIB)) as pieces:
            async for piece in pieces:
                restored.update(piece)
        original = blake3()
        for piece in expected:
            original.update(piece)
        if restored.digest() != original.digest():
            raise RuntimeError("the restored image differs from the disk")
        return self.store.take_traffic()

    async def _latest(self) -> Manifest:
        manifest = await Manifest.open(PackStore.at(self.store), self.keys[-1])
        if manifest is None:
            raise RuntimeError(f"the latest backup in zone {self._name} has no manifest")
        return manifest

    async def _run_night(self, body: AsyncIterator[bytes] | writer.ChunkListSource) -> writer.Written:
        written = await self._write(body)
        backup = self.store.take_traffic()
        await self._rotate()
        stored_bytes = sum(map(len, self.store.objects.values()))
        self.nights.append(Night(backup, self.store.take_traffic(), stored_bytes))
        return written

    async def _write(self, body: AsyncIterator[bytes] | writer.ChunkListSource) -> writer.Written:
        key = self._chance.randbytes(16).hex()
        description = Description(key, self._name, _STORE, server="one")
        family = family_of(description)
        with self._database.transaction() as txn:
            parents = manifests.begin(txn, _STORE, key, self.keys[:-3:-1], family=family).parents
        scrubbed = Trust(self._database.read, _STORE, scrubbed_us=1, lately_us=0, verified_us=1)
        options = writer.Options(trust=scrubbed)
        written = await writer.write(PackStore.at(self.store), self._directory, description, parents, body, options)
        with self._database.transaction() as txn:
            manifests.note_written(txn, _STORE, key, written.size, written.stored_bytes)
            manifests.index(txn, key, family, written.uploads)
        self.keys.append(key)
        return written

    async def _rotate(self) -> None:
        if len(self.keys) > KEPT:
            oldest = self.keys.pop(0)
            with self._database.transaction() as txn:
                manifests.delete(txn, _STORE, oldest)
        sweep = Sweep(MaintainedStore(self._database, PackStore.at(self.store), self._directory, self._name, _STORE))
        await sweep.remove_deleted()
        await sweep.free_due()
