"""Repair: the leader creates missing copies of files, and repeats the deletes that an unreachable gateway missed.

It compares the connected gateways' files with the database when it becomes leader, whenever a gateway connects, is
removed or reports a missing copy, and every `lost_data_check_s`. If a gateway becomes unreachable, the next comparison
waits until it returns or `repair_after_s` has passed. Copies are made one at a time, at `repair_bytes_per_s`, and are
checked on the way against their SHA-512, if that is known.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice, product

from raftreg.raft.clock import now
from raftreg.service.backoff import Backoff
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker, Workers, long_wait
from zonegw.blobs.dedup.layout import id_of
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import Copy, PackStore
from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.garbage import Garbage, copy_of
from zonegw.blobs.remote.bandwidth import Bandwidth
from zonegw.blobs.remote.expected import Expected
from zonegw.config.group import GroupRules
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Store, pages
from zonegw.database.table import AnyTable
from zonegw.database.write_queue import WriteQueue
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.group.copies import ReplicatedStores, placement_order
from zonegw.group.peers import Peers
from zonegw.group.places import AtGateway
from zonegw.migrations import subsystem as migrations
from zonegw.records import Location
from zonegw.stores.interface import KEY_CHARS, is_container, is_key

logger = logging.getLogger(__name__)

# The interval between two checks of which gateways are connected.
_POLL_INTERVAL_S = 0.25
# The pause between two size queries for `list_chunk_rows` files, each of which takes a disk some milliseconds.
_PAUSE_S = 0.05

Wanted = dict[str, str | None]
"""The keys of data that must have copies, each with its SHA-512 if known."""


@dataclass(frozen=True, slots=True)
class _File:
    """A file of a replicated data store, with its size at each gateway, or None where it is missing."""

    store: str
    key: str
    sha512: str | None
    sizes: dict[str, int | None]

    @property
    def size(self) -> int:
        return max(size or 0 for size in self.sizes.values())

    @property
    def holders(self) -> list[str]:
        """The gateways whose copy is not truncated, that is, has the largest size."""
        return [gateway for gateway, size in self.sizes.items() if size == self.size]


class Repair:
    """Keeps, at the leader, the configured number of copies of each file on the group's gateways."""

    def __init__(self, stores: ReplicatedStores, peers: Peers, rules: GroupRules) -> None:
        self._stores = stores
        self._peers = peers
        self._rules = rules
        self._bandwidth = Bandwidth(rules.repair_bytes_per_s)
        self._comparing = asyncio.Lock()
        self._linked_at: dict[str, float] = {}
        self._seen: object = None  # the `_situation` at the last poll
        self._changes = 0
        self._due_at = 0.0
        self._missing: int | None = None
        self._pass_error: str | None = None
        self.problem = Problem("copies", logger, self._describe_problem, of_leader=True)

    @property
    def are_uploads_refused(self) -> bool:
        """Whether a data store refuses all uploads, because too few gateways are connected to hold their copies."""
        stores = self._stores
        needs_copies = not all(map(stores.is_shared, stores.offered))
        return needs_copies and 1 + len(self._peers.linked()) < stores.copies_needed

    @property
    def missing(self) -> int | None:
        """The number of files with too few copies; None while a recount is due, as after a gateway has connected."""
        return self._missing if self._seen == self._situation() else None

    def _describe_problem(self) -> str | None:
        """Return the status message if too few gateways are connected for uploads, or the last repair pass had an
        error.
        """
        connected = 1 + len(self._peers.linked())
        needed = self._stores.copies_needed
        if connected < needed:
            return f"uploads are refused: they need {needed} gateways (group.copies_min), {connected} are connected"
        return self._pass_error and f"image data may have too few copies: {self._pass_error}"

    def _situation(self) -> object:
        return self._peers.others(), self._peers.linked(), self._peers.links_made(), self._stores.rechecks

    def workers(self, store: Store) -> Workers:
        """Return the leader's workers, which create missing copies and delete leftover copies when that is due."""
        limits = store.limits
        backoff = Backoff(limits.retry_delay_max_s, limits.lost_data_check_s)
        compare = partial(self._compare_if_due, store, backoff)
        return {
            "gateways for repair": Worker(self._watch_gateways, _POLL_INTERVAL_S, scope=self._leading),
            "repair": Worker(compare, _POLL_INTERVAL_S, waits_first=True, scope=self._comparing_anew),
            "leftover copies": Worker(
                partial(self._delete_leftovers, store), limits.retry_delay_max_s, waits_first=True
            ),
        }

    @asynccontextmanager
    async def _leading(self) -> AsyncIterator[None]:
        """Forget what was seen of the gateways outside the block, since another leader may have made changes."""
        self._linked_at = {}
        self._seen = None
        self._pass_error = None
        try:
            yield
        finally:
            self._seen = None

    @asynccontextmanager
    async def _comparing_anew(self) -> AsyncIterator[None]:
        """Make a repair pass due, because an error may have interrupted the last one."""
        self._due_at = 0.0
        yield

    async def _watch_gateways(self) -> None:
        """Poll the gateways, and schedule a repair pass if they have changed or one has missed a copy."""
        if self._seen != self._situation():
            self._seen = self._situation()
            self._due_at = 0.0
            self._missing = None
            self._changes += 1
        unreachable = {name: since for name, since in self._linked_at.items() if name not in self._peers.linked()}
        self._linked_at = {name: unreachable.get(name, now()) for name in self._peers.others()}

    def _may_be_restarting(self) -> bool:
        """Return whether a gateway has been unreachable for less than `repair_after_s`, and so may only be
        restarting.
        """
        unreachable = self._linked_at.keys() - self._peers.linked()
        return any(now() - self._linked_at[name] < self._rules.repair_after_s for name in unreachable)

    async def _compare_if_due(self, store: Store, backoff: Backoff) -> None:
        if now() < self._due_at or self._may_be_restarting():
            return
        self._due_at = now() + store.limits.lost_data_check_s
        if await self.compare(store):
            backoff.reset()
        else:
            self._due_at = min(self._due_at, now() + backoff.next_s())

    async def compare(self, store: Store) -> bool:
        """Run one repair pass: count the files with too few copies, and copy them. Return whether it fully succeeded.

        This first waits for a running pass, which would make the same copies.
        """
        async with self._comparing:
            return await self._compare(store)

    async def _compare(self, store: Store) -> bool:
        changes = self._changes
        problems = list[str]()

        def note(missing: int) -> None:
            if self._changes == changes:
                self._missing = missing

        missing = sum([1 async for _ in self._find_under_replicated(store, problems)])
        if missing or not problems:  # a gateway that could not be asked may lack some
            note(missing)
        if missing:
            left = 0
            async for file in self._find_under_replicated(store, problems):
                if self._changes != changes:
                    return False
                if await self._complete_copies(store, file, problems):
                    missing -= 1
                    note(max(missing, left, 1))
                else:
                    left += 1
            if left or not problems:
                note(left)
            missing = left
        self._pass_error = problems[-1] if problems else None
        return not missing and not problems

    async def _find_under_replicated(self, store: Store, problems: list[str]) -> AsyncIterator[_File]:
        """Yield the files that have too few copies, or a truncated copy. `problems` receives the last error."""
        async for wanted in self._with_containers(store, problems):
            for name in self._stores.replicated:
                sizes = {}
                for gateway in (self._peers.name, *self._peers.linked()):
                    try:
                        sizes[gateway] = await self._stores.sizes_at(gateway, name, list(wanted))
                    except DataUnavailable as error:
                        problems[:] = [str(error)]
                for index, (key, sha512) in enumerate(wanted.items()):
                    file = _File(
                        name, key, sha512, {gateway: their_sizes[index] for gateway, their_sizes in sizes.items()}
                    )
                    # A file that no gateway has is in another data store, or lost (`zonegw.copies.lost_data`).
                    copy_count = sum(size is not None for size in file.sizes.values())
                    if (
                        copy_count
                        and len(file.holders) < max(copy_count, self._stores.copies)
                        and not _is_gone(store, key)
                    ):
                        yield file

    async def is_needed(self, store: Store, gateway: str) -> bool:
        """Return whether removing `gateway` could lose data of which no other connected gateway has a complete copy.

        This covers staged data and all data that have an owner (`_recorded_copies`). Only sizes are compared, not
        hashes. `gateway` itself may be unreachable. Raises DataUnavailable.
        """
        others = [name for name in (self._peers.name, *self._peers.linked()) if name != gateway]
        chunked = filter(self._stores.may_have_manifests, self._stores.replicated) if others else ()
        pack_stores = [PackStore.at(*self._stores.places(name, without=gateway)) for name in chunked]
        async for wanted in self._wanted(store):
            largest: dict[str, int] = {}
            for name, other in product(self._stores.replicated, others):
                sizes = await self._stores.sizes_at(other, name, list(wanted))
                for key, size in zip(wanted, sizes, strict=True):
                    if size is not None:
                        largest[key] = max(size, largest.get(key, 0))
            for key in wanted:
                required = self._required_size(store, key)
                if required is None or (key in largest and largest[key] >= required):
                    continue
                if not await _is_in_packs(pack_stores, key):
                    return True
        return False

    def _required_size(self, store: Store, key: str) -> int | None:
        """Return the size of a complete copy of the data, or 0 if it is not recorded.

        Return None if the data don't belong in a replicated data store, or are already known to be lost.
        """
        read = store.committed()
        uuid = owners.owner(read, key)
        if uuid is not None:
            copies = _recorded_copies(store, uuid, key)
            return next((size for name, size in copies if name is None or name in self._stores.replicated), None)
        if self._stores.local.name not in self._stores.replicated or _is_gone(store, key):
            return None
        staged = (
            read.decode(schema.STAGED, image, packed)
            for image, packed in read.scan(schema.STAGED)
            if key.encode() in packed
        )
        return next((row["size"] for row in staged), 0)

    async def _wanted(self, store: Store) -> AsyncIterator[Wanted]:
        """Yield the keys and SHA-512 hashes of this zone's data that are staged for an import or belong to an image, in
        batches.

        Staged data come first, so that data which an image takes over meanwhile are not missed.
        """
        await migrations.wait_until_complete(store)  # until then, data may lack their row in OWNERS
        tables: tuple[AnyTable, ...] = (schema.STAGED, schema.OWNERS)
        for table in tables:
            for rows in pages(store.committed, table, store.limits.list_chunk_rows):
                wanted: Wanted = {}
                for key, packed in rows:
                    with skip_bad_record(f"a row of {table}"):
                        if table is schema.STAGED:
                            staged = store.committed().decode(schema.STAGED, key, packed)
                            wanted[staged["key"]] = staged["sha512"]
                        else:
                            wanted[key.decode()] = store.committed().decode(schema.OWNERS, key, packed)["sha512"]
                yield {key: sha512 for key, sha512 in wanted.items() if is_key(key)}
                await asyncio.sleep(_PAUSE_S)

    async def _with_containers(self, store: Store, problems: list[str]) -> AsyncIterator[Wanted]:
        """Yield batches of the files that need copies: the zone's data, then all packs and manifests that any gateway
        has.

        Garbage collection, not repair, decides which packs and manifests are obsolete.
        """
        async for wanted in self._wanted(store):
            yield wanted
        for name, digit in product(filter(self._stores.may_have_manifests, self._stores.replicated), sorted(KEY_CHARS)):
            names: set[str] = set()
            for gateway in (self._peers.name, *self._peers.linked()):
                try:
                    names.update(row[0] for row in await self._stores.containers_at(gateway, name, digit))
                except DataUnavailable as error:
                    problems[:] = [str(error)]
            rest = iter(names)
            while batch := list(islice(rest, store.limits.list_chunk_rows)):
                yield dict.fromkeys(batch)

    async def _complete_copies(self, store: Store, file: _File, problems: list[str]) -> bool:
        """Copy a file until it has enough copies and none is truncated. Return whether it needs no further repair."""
        holders = file.holders
        sizes = file.sizes
        is_whole = True
        # Truncated copies are replaced in any case.
        for target in sorted(
            placement_order(file.key, [*sizes.keys() - holders]), key=lambda gateway: sizes[gateway] is None
        ):
            if sizes[target] is None and len(holders) >= self._stores.copies:
                break
            if await self._copy(store, file, target, problems):
                holders.append(target)
            elif sizes[target] is not None:
                is_whole = False
        if len(sizes) < self._stores.copies:
            problems[:] = ["too few gateways are available to store copies"]
        return (is_whole and len(holders) >= self._stores.copies) or _is_gone(store, file.key)

    async def _copy(self, store: Store, file: _File, target: str, problems: list[str]) -> bool:
        for source in file.holders:
            try:
                if is_container(file.key):
                    await self._check_container(source, file)
                with long_wait():
                    await self._stores.send(target, file.store, file.key, self._read_verified(source, file), file.size)
            except GatewayError as error:
                problems[:] = [str(error)]
                logger.warning(
                    "data key %s can't be copied from gateway %s to %s now: %s", file.key, source, target, error
                )
                continue
            if _is_gone(store, file.key):
                await self._stores.delete_at(target, file.store, file.key)
            return True
        return False

    async def _check_container(self, source: str, file: _File) -> None:
        if not await Copy(AtGateway(self._stores, self._peers, source, file.store), file.key, file.size).is_intact():
            self._stores.pack_stores[file.store].suspect(id_of(file.key))
            raise DataUnavailable(f"the copy of {file.key} at {source} is corrupt")

    async def _read_verified(self, source: str, file: _File) -> AsyncIterator[bytes]:
        body = self._stores.read_at(source, file.store, file.key, file.size)
        async with aclosing(Expected(file.key, file.size, file.sha512, None, ()).verified(body)) as pieces:
            async for piece in pieces:
                await self._bandwidth.take(len(piece), urgent=lambda: True)
                yield piece

    async def _delete_leftovers(self, store: Store) -> None:
        """Repeat the deletes of copies that a gateway missed, as while it was unreachable.

        For a gateway that was removed from the group, or a store that was removed from the configuration, only
        the records are dropped.
        """
        after = b""
        while row := next(store.committed().scan_after(schema.GARBAGE_COPIES, after), None):
            gateway, name, key = copy_of(row[0])
            after = row[0]
            is_here = gateway in (self._peers.name, *self._peers.linked())
            is_removed = not self._stores.has(name) or not (is_here or gateway in self._peers.others())
            if is_removed or (is_here and await self._stores.delete_at(gateway, name, key)):
                with store.transaction() as txn:
                    Garbage.copy_removed(txn, row[0])
                await store.pause()
            else:
                after = f"{gateway}\x00{name}\x01".encode()  # its other copies in this store wait too


def _recorded_copies(store: Store, uuid: str, key: str) -> Iterator[tuple[str | None, int]]:
    """Yield data store and size from each active location or remote upload that has the data `key` of image `uuid`.

    An unknown data store is None, and an unknown size is 0.
    """
    for location in _locations(store, uuid):
        if location["key"] == key and location["status"] == "active":
            yield location["store"], location["size"] or 0
    if upload := store.committed().row(schema.DEPOSITS, key.encode()):
        yield upload.get("store"), upload.get("size", 0)


def _locations(store: Store, uuid: str) -> Iterator[Location]:
    """Yield the image's locations from the catalogue, the trash, the parked writes, and the table `unseen`, which has
    the images and copies that the registry didn't list.
    """
    read = store.committed()
    catalogue = Catalogue()
    # The registry may refuse a pending delete.
    if image := catalogue.get(read, uuid) or catalogue.registered(read, uuid):
        yield from image["locations"]
    if trashed := read.row(schema.GRAVES, key_of(uuid)):
        yield from trashed["locations"]
    if unseen := read.row(schema.UNSEEN, key_of(uuid)):
        yield from unseen["image"]["locations"]
    for parked in WriteQueue(store.limits).parked_of(read, uuid):
        command = parked["write"]["command"]
        if command["op"] == "update_image":
            yield from command.get("add_locations", ())


async def _is_in_packs(pack_stores: list[PackStore], key: str) -> bool:
    """Return whether any of the pack stores has the manifest for the data `key`, and all of its packs."""
    manifests = [await Manifest.open(pack_store, key) for pack_store in pack_stores]
    return any([await manifest.has_packs() for manifest in manifests if manifest is not None])


def _is_gone(store: Store, key: str) -> bool:
    """Return whether the data were deleted or have become garbage. Always False for a pack or manifest."""
    if is_container(key):
        return False
    read = store.read()
    if read.get(schema.OWNERS, key.encode()) is not None:
        return False
    return not any(
        key.encode() in packed for table in (schema.STAGED, schema.IMPORTS) for _, packed in read.scan(table)
    )
