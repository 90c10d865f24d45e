"""This zone's data stores by name.

A zone without [[stores]] has the store `default`: files below `data_dir`. If all entries have other names, `default`
gets only staged data, but its old data are still read and deleted. Staged data are always files.
"""

import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, cast

from raftreg.model import server_disks
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.blobs import keys
from zonegw.blobs.checksum_files import ChecksumFiles, Content
from zonegw.blobs.data import Data
from zonegw.blobs.dedup.known import Candidates, ChunkIndex, Relatives, open_chunk_index
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import KINDS, PackStore, Place
from zonegw.blobs.dedup.parents import latest_build, may_build_on, parents_of, relatives_of
from zonegw.blobs.ledger import manifests
from zonegw.config.gateway import Config
from zonegw.config.stores import STAGING, DeduplicableConfig, FilesystemConfig
from zonegw.database.store import Txn
from zonegw.errors import BadRequest, DataUnavailable, GatewaysAway, StorageFull, StoreAway
from zonegw.stores.checks import StoreChecks
from zonegw.stores.checksums import Checksums
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import DEFAULT_STORE, Addressed, Buffering, DataStore, Listing, Stored, is_key
from zonegw.stores.opening import open_data_store
from zonegw.stores.part_memory import PartMemory
from zonegw.transient_errors import retry_transient

logger = logging.getLogger(__name__)

GiveWay = Callable[[list[str], int, str], Awaitable[bool]]


class OwnStores:
    """This zone's data stores by name, with reads, writes and deletes by data key.

    `local` is the file store for staged data. `offered` lists the stores that accept new data. Methods translate keys
    to object names (`keys`), and never change borrowed data, which belong to another service.
    """

    def __init__(self, config: Config) -> None:
        self.zone = config.zone
        entries = [entry for entry in config.stores if entry.zone is None]
        user = f"{config.gateway} {socket.gethostname()} {config.data_dir}"
        made = {entry.name: open_data_store(entry, config.limits, user) for entry in entries}
        self.local = self._local(made, config)
        self.aliases = {alias: entry.name for entry in entries for alias in entry.aliases}
        self.offered = list(made) or [DEFAULT_STORE]
        self.default = next((entry.name for entry in entries if entry.default), self.offered[0])
        self._for_backups = next((entry.name for entry in entries if entry.backups), self.default)
        # Files first: they respond without a round trip.
        self._stores: dict[str, DataStore] = {self.local.name: self.local, **made}
        self._part_memory = PartMemory(config.limits, config.data_dir)
        self.checks = StoreChecks(self._stores.values(), config.limits)
        self.checksums = ChecksumFiles(config.data_dir / "checksums")
        # Missing copies that this gateway has yet to report to the leader; and the reports that it has received.
        self.shortfalls = 0
        self.rechecks = 0
        # The same two counts for reads that contradict the catalogue. Only these cause a search of remote stores.
        self.misses = 0
        self.remote_rechecks = 0
        self.scratch = config.data_dir
        self._wait_max_s = config.limits.upload_wait_max_s
        self.deduplicating = {
            entry.name for entry in entries if isinstance(entry, DeduplicableConfig) and entry.deduplicate
        }
        self.pack_stores = {
            name: PackStore(partial(self.places, name), partial(self.write, store, caller="packs"))
            for name, store in self._stores.items()
            if store.kind in KINDS and name != STAGING
        }
        # For each remote store that was full at the last write, the error message.
        self._refusals: dict[str, str] = {}
        self.problem = Problem("data room", logger, self._describe_problem)
        self._give_way: GiveWay | None = None
        self._rows: Callable[[], Txn] | None = None
        self.shared: dict[str, list[DataStore]] = {}
        for entry in config.stores:
            if entry.zone is not None:
                # Opening a directory that is not shared would remove the uploads of its zone.
                theirs = replace(entry, shared=True) if isinstance(entry, FilesystemConfig) else entry
                self.shared.setdefault(entry.zone, []).append(open_data_store(theirs, config.limits))

    @staticmethod
    def _local(made: dict[str, DataStore], config: Config) -> FilesystemStore:
        default = made.get(DEFAULT_STORE)
        if isinstance(default, FilesystemStore):
            return default
        entry = FilesystemConfig(name=STAGING if default else DEFAULT_STORE, directory=config.data_dir / "data")
        local = open_data_store(entry, config.limits)
        assert isinstance(local, FilesystemStore)
        return local

    def get(self, name: str) -> DataStore:
        """Return the store with this name. Raises DataUnavailable if it is no longer configured."""
        if name not in self._stores:
            raise DataUnavailable(
                f"zone {self.zone} no longer has a store {name!r:.80}", cause="put it back into zonegw.toml"
            )
        return self._stores[name]

    def files(self) -> list[FilesystemStore]:
        """Return the stores that are directories in a file system."""
        return [store for store in self._stores.values() if isinstance(store, FilesystemStore)]

    def remote(self) -> list[DataStore]:
        """Return the stores that are not directories: those in Swift, S3 and Ceph."""
        return [store for store in self._stores.values() if not isinstance(store, FilesystemStore)]

    def listing(self) -> list[Listing]:
        return [store for store in self._stores.values() if isinstance(store, Listing)]

    def by_speed(self) -> list[str]:
        """Return all store names in the order to search them: the local store first, but hanging file systems last."""
        hanging = {store.name for store in self.files() if store.disk.describe_problem()}
        return sorted(self._stores, key=lambda name: name in hanging)

    def has(self, name: str) -> bool:
        return name in self._stores

    def is_absent(self, name: str) -> bool:
        """Return whether the store's directory is unmounted at this gateway, judging by its ID file (`mounts`)."""
        return any(store.name == name and store.is_absent for store in self.files())

    def is_shared(self, name: str) -> bool:
        """Return whether all gateways of the zone see the same objects in this store; always True for a single
        gateway.
        """
        return True

    def gateways(self) -> list[str]:
        """Return the names of the group's gateways, this one first. The list is empty for a single gateway."""
        return []

    def on_full(self, give_way: GiveWay) -> None:
        """Register the callback that frees space when a store is full.

        `give_way(stores, size, key)` returns whether `size` bytes are being freed in these stores for the write of
        `key`.
        """

        async def for_files(store: FilesystemStore, size: int, key: str) -> bool:
            return await give_way(self._sharing_space(store), size, key)

        self._give_way = give_way
        for store in self.files():
            store.on_full(partial(for_files, store))

    def count_reclaimable(self, reclaimable_bytes: Callable[[list[str]], Awaitable[int]]) -> None:
        """Register the callback that returns how many bytes of deleted images in these stores give way to writes."""

        async def for_files(store: FilesystemStore) -> int:
            return await reclaimable_bytes(self._sharing_space(store))

        for store in self.files():
            store.count_reclaimable(partial(for_files, store))

    def _sharing_space(self, store: FilesystemStore) -> list[str]:
        """Return the names of the stores in which a removal makes space for `store`."""
        is_over_quota = store.available_bytes() == store.max_bytes - store.used_bytes
        return [store.name] if is_over_quota else [other.name for other in self.files() if other.device == store.device]

    def is_low_on_space(self) -> bool:
        return any(store.is_low_on_space() for store in self.files())

    def _describe_problem(self) -> str | None:
        """Return a status message that names the full stores, or None if there are none.

        A remote store is known to be full only after it has refused a write.
        """
        problems = {store.name: store.describe_problem() for store in self.files()} | self._refusals
        return "; ".join(f"store {name}: {problem}" for name, problem in problems.items() if problem) or None

    async def reaches(self, name: str) -> bool:
        return name in self._stores and await self._stores[name].reachable()

    def default_for(self, properties: Mapping[str, str]) -> str:
        """Return the name of the store that takes the data of an image with these properties if no store is named."""
        return self._for_backups if properties.get("image_type") == "backup" else self.default

    def chosen(self, name: str | None) -> DataStore:
        """Return the store `name` for new data, or the default store for None.

        Raises BadRequest if no such store accepts new data.
        """
        if name is not None and name not in self.offered:
            raise BadRequest(
                f"zone {self.zone} has no store {name!r:.80} for new data; there are: {', '.join(self.offered)}"
            )
        return self._stores[name or self.default]

    def follow(self, rows: Callable[[], Txn]) -> None:
        """Register `rows()`, which reads the zone's database. Lookups use it to learn which data are deduplicated."""
        self._rows = rows

    def deduplicates(self, name: str) -> bool:
        """Return whether new data in this store are deduplicated."""
        return name in self.deduplicating

    def may_have_manifests(self, name: str) -> bool:
        if name in self.deduplicating:
            return True
        return self._rows is not None and name in self.pack_stores and name in manifests.usage(self._rows())

    def _is_chunked(self, name: str, key: str) -> bool:
        return self._rows is not None and is_key(key) and manifests.is_written(self._rows(), name, key)

    def places(self, name: str) -> list[Place]:
        """Return the backends that hold the packs and manifests of the store `name`: at a single gateway, just the
        store.
        """
        return [cast("Place", self._stores[name])]

    @asynccontextmanager
    async def known(self, name: str, image: Mapping[str, Any]) -> AsyncIterator[ChunkIndex | None]:
        """Yield an index of the chunks in the store `name` that `image` may reuse, or None if there are none."""
        rows = self._rows if self.may_have_manifests(name) else None
        parents = [] if rows is None else parents_of(rows(), self.zone, name, image)
        if rows is None or not parents:
            yield None
            return

        async def admit(uuid: str, key: str) -> bool:
            return may_build_on(rows(), self.zone, name, image["owner"], uuid, key)

        relatives = Relatives(self.relatives(name, image["owner"], server_disks.lineage(image["properties"])), admit)
        async with open_chunk_index(self.pack_stores[name], self.scratch, parents, relatives) as known:
            yield known

    def relatives(self, name: str, owner: str | None, server: str | None) -> Candidates:
        """Return a way to find the project's images in the store `name` that may share chunks with a new image.

        The result is for `Relatives.candidates`.
        """
        if self._rows is None:
            return ()
        if server:
            return relatives_of(self._rows, name, owner, server)
        return partial(latest_build, self._rows, self.zone, name, owner)

    async def write(
        self, store: DataStore, key: str, body: AsyncIterator[bytes], size: int | None, caller: str
    ) -> Stored:
        """Write `body` to the store as one object, without deduplication. Raises the errors of `DataStore.write`.

        Buffer memory is charged to `caller`, such as a project or a zone. After StoreAway or GatewaysAway, the write is
        retried for up to `upload_wait_max_s`, unless it has begun to read `body`.
        """
        has_begun = False

        async def pieces() -> AsyncIterator[bytes]:
            nonlocal has_begun
            has_begun = True
            async for piece in body:
                yield piece

        try:
            stored = await retry_transient(
                lambda: self._write(store, key, pieces(), size, caller),
                lambda error: isinstance(error, StoreAway | GatewaysAway) and not has_begun,
                self._wait_max_s,
            )
        except StorageFull as error:
            if not isinstance(store, FilesystemStore):
                self._refusals[store.name] = f"the last write was refused: {error}"
                if self._give_way is not None:  # for the client's next attempt
                    await self._give_way([store.name], size or 1, key)
            raise
        self._refusals.pop(store.name, None)
        await self.checksums.save_written(key, stored)
        return stored

    async def _write(
        self, store: DataStore, key: str, body: AsyncIterator[bytes], size: int | None, caller: str
    ) -> Stored:
        if keys.is_borrowed(key):
            raise DataUnavailable(f"data key {key} can't be written: its object belongs to another service")
        if not isinstance(store, Buffering):
            return await store.write(keys.name_of(key), body, size)
        async with self._part_memory.reserved(caller, body, size) as fitting:
            return await store.write(keys.name_of(key), fitting, size)

    async def delete(self, name: str, key: str) -> list[str]:
        """Delete data from the store with this name; it is no error if there are none. Returns the gateways of a group
        that may still have a copy. Raises DataUnavailable."""
        if not keys.is_borrowed(key):
            await self.get(name).delete(keys.name_of(key))
        return []

    async def sizes(self, store: FilesystemStore, wanted: list[str]) -> list[int | None]:
        """Return the size of the data under each key in `wanted`, or None for missing data. Raises DataUnavailable."""
        sizes = await self._whole_sizes(store, wanted)
        for index, key in enumerate(wanted):
            if sizes[index] is None:
                data = await self._find_chunked(store.name, key, None)
                sizes[index] = None if data is None else data.size
        return sizes

    async def _whole_sizes(self, store: FilesystemStore, wanted: list[str]) -> list[int | None]:
        return await store.sizes([keys.name_of(key) for key in wanted])

    def url(self, store: str, key: str) -> str | None:
        """Return the URL at which other services can read the data without a gateway, or None if there is none."""
        backend: object = None if self._is_chunked(store, key) else self._stores.get(store)
        return backend.url(keys.name_of(key)) if isinstance(backend, Addressed) else None

    async def find_in(self, name: str, key: str, size: int | None = None) -> Data | None:
        """Return the key's data in the store `name`, whole or deduplicated.

        Returns None if no gateway of the zone has a usable copy, with the expected `size` if that is given. Raises
        DataUnavailable if that can't be determined.
        """
        problem: DataUnavailable | None = None
        if self._is_chunked(name, key):
            forms = [self._find_chunked, self._find_whole]
        else:
            forms = [self._find_whole, self._find_chunked]
        for find in forms:
            try:
                if (data := await find(name, key, size)) is not None:
                    return data
            except DataUnavailable as error:
                if self.is_shared(name):
                    raise
                problem = error
        if problem is not None:
            raise problem
        return None

    async def _find_chunked(self, name: str, key: str, size: int | None) -> Data | None:
        if not is_key(key) or not self.may_have_manifests(name):
            return None
        row = None if self._rows is None else manifests.get(self._rows(), key)
        if row is not None and row.is_deleted:
            return None
        manifest = await Manifest.open(self.pack_stores[name], key)
        return None if manifest is None or size not in (None, manifest.size) else Data.in_chunks(manifest)

    async def _find_whole(self, name: str, key: str, size: int | None) -> Data | None:
        try:
            here = await self.find_here(name, key, size)
        except DataUnavailable:
            if (data := await self.find_elsewhere(name, key, size)) is None:
                raise
            return data
        return here or await self.find_elsewhere(name, key, size)

    async def find_here(self, name: str, key: str, size: int | None = None) -> Data | None:
        """Return the key's data if this gateway can read them as a whole object in the store `name`; otherwise None.

        An object with another `size` than expected is corrupt and treated as missing, because a client could mistake it
        for the complete image.
        """
        store = self.get(name)
        object_name = keys.name_of(key)
        stored_size = await store.size(object_name)
        if stored_size is None:
            return None
        if size not in (None, stored_size):
            logger.error(
                "the data of key %s in store %s are corrupt: they have %d bytes instead of %s",
                key,
                name,
                stored_size,
                size,
            )
            return None
        if isinstance(store, FilesystemStore):
            return Data.in_file(store.file(object_name), stored_size)
        return Data.in_store(store, object_name, stored_size, is_local=True)

    async def find_elsewhere(self, name: str, key: str, size: int | None = None) -> Data | None:
        """Return a copy of the data at another gateway of the group. A single gateway always returns None."""
        return None

    async def checksums_elsewhere(self, key: str, content: Content, page: int) -> Checksums | None:
        """Return a page of the data's checksums from another gateway of the group. A single gateway returns None."""
        return None

    async def quarantine_file(self, name: str, key: str) -> bool:
        """Try to move a corrupt file to its store's quarantine directory. Raises DataUnavailable.

        Return False for remote objects and for files adopted from another service, which stay where they are.
        """
        store = self.get(name)
        if not isinstance(store, FilesystemStore) or keys.is_adopted(key):
            return False
        try:
            await store.quarantine_file(key)
        except OSError as error:  # the next check finds it again
            logger.error("the corrupt file of data key %s in store %s can't be quarantined: %s", key, name, error)
        self.shortfalls += 1
        return True

    def workers(self) -> Workers:
        """Return the workers that measure the free space of the file stores, and that check and maintain all stores."""
        others = {
            f"free space of store {store.name}": store.worker() for store in self.files() if store is not self.local
        }
        return {"data stores": self.local.worker()} | others | self.checks.workers()

    async def close(self) -> None:
        for store in (*self._stores.values(), *(store for stores in self.shared.values() for store in stores)):
            await store.close()
