"""Manages prefetched copies at the zone's leader: admits them, registers them, and evicts them to free space.

A file system store admits them up to half of the space that other data leave. Other stores don't report their free
space, so `data_pinned_max_bytes` is the limit there. A new build may exceed the limit by the size of the build that it
replaces. Superseded builds are evicted for current builds, and current builds too are evicted for uploads.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

from raftreg.model import public_images
from raftreg.service.limit_use import Limit, Use
from raftreg.service.workers import Delays, Worker
from zonegw.blobs import retention
from zonegw.blobs.cache.cached_images import OPERATOR
from zonegw.blobs.ledger import arrivals, prefetched_copies, trash, unregistered
from zonegw.blobs.retention import GROUNDS, Evidence, Reason
from zonegw.blobs.steps import Handlers, Step
from zonegw.blobs.subsystem import Blobs
from zonegw.copies.copier import Copier
from zonegw.database import prefetched, replicas
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.subsystem import Database
from zonegw.errors import GatewayError, RegistryAway, RegistryRefused, StorageFull
from zonegw.records import Image, Location
from zonegw.stores.filesystem import FilesystemStore
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

# A copy of a superseded build is registered only while other zones have fewer copies than this, or if a replication
# rule wants it. Otherwise every freed slot in the image's list of locations would be taken again.
_COPIES_MIN = 3
_FREEING_S = 2.0


class GiveWay(Step[bool]):
    """The step that asks the leader to evict data, because the write of `key` needs `size` more bytes.

    Prefetched copies give way first, then deleted backups without a copy. The result is whether space is being freed.
    """

    stores: list[str]
    size: int
    key: str


class _Copy(NamedTuple):
    image: Image
    location: Location
    stored_bytes: int


class SpareCopies:
    """Reserves space for prefetched copies, reports them to the registry, and evicts them when space is needed."""

    def __init__(self, db: Database, blobs: Blobs, link: Uplink) -> None:
        self._db = db
        self._store = db.store
        self._catalogue = db.catalogue
        self._limits = db.config.limits
        self._blobs = blobs
        self._own = blobs.own_stores
        self._ledger = blobs.ledger
        self._link = link
        self._wake = asyncio.Event()
        self._order: list[str] = []
        self._superseded: list[str] = []
        self._predecessors: Collection[str] = ()
        # By UUID, the store and size of running copies, and what the registry was sent last.
        self._coming: dict[str, tuple[str, int, Copier]] = {}
        self._sent: dict[str, object] = {}
        # The last write for which space was freed, and when.
        self._giving_way = asyncio.Lock()
        self._served = ("", -_FREEING_S)
        # The prefetched copies at the last count, and their bytes by store.
        self._counted: list[str] = []
        self._evictable_bytes: Counter[str] = Counter()
        self.limit = Limit(
            "data_store_bytes",
            "bytes (max_bytes, or limits.data_store_max_bytes)",
            self._read_fullest_store,
            refused="uploads into that store are refused",
            remedy="raise the limit, or delete images",
        )
        self._own.on_full(self._request_space)
        link.on_link_change(lambda _is_up: self._wake.set())

    def note_scan(self, order: list[str], superseded: list[str], predecessors: Collection[str]) -> None:
        """Record the result of a prefetch scan, and wake the worker.

        `order` has the UUIDs of all builds, and `superseded` those of the outdated builds. Both start with the first to
        evict.
        """
        self._order = order
        self._superseded = superseded
        self._predecessors = predecessors
        self._wake.set()

    def _copies(self, uuids: Iterable[str] | None = None, stores: Collection[str] | None = None) -> list[_Copy]:
        """Return the prefetched copies, including those in the trash, optionally filtered by image and store."""
        read = self._store.read()
        found = []
        for uuid in prefetched.uuids(read) if uuids is None else uuids:
            with skip_bad_record(f"the prefetched copy of image {uuid}"):
                if (location := prefetched.location(read, uuid)) and (stores is None or location["store"] in stores):
                    trashed = self._ledger.trash.get(read, uuid)
                    image = self._catalogue.get(read, uuid) or (trashed["image"] if trashed else None)
                    if image:
                        found.append(_Copy(image, location, trash.stored_bytes(read, location)))
        return found

    def _read_fullest_store(self) -> Use | None:
        """Return the use of the fullest filesystem store, without the prefetched copies that an upload would evict."""
        read = self._store.committed()
        if (uuids := list(prefetched.uuids(read))) != self._counted:
            self._counted = uuids
            self._evictable_bytes.clear()
            for uuid in uuids:
                with skip_bad_record(f"the prefetched copy of image {uuid}"):
                    if location := prefetched.location(read, uuid):
                        self._evictable_bytes[location["store"]] += trash.stored_bytes(read, location)
        uses = (
            Use(max(0, files.used_bytes - self._evictable_bytes[files.name]), files.max_bytes, f"store {files.name}")
            for files in self._own.files()
        )
        return max(uses, key=lambda use: use.ratio, default=None)

    # Admission.

    @asynccontextmanager
    async def space_for(self, image: Image, store: str | None, replaced: int, copier: Copier) -> AsyncIterator[None]:
        """Reserve space for a prefetched copy of the image while the block runs. Raises StorageFull.

        `replaced` is the size in bytes of the previous build, which can be evicted once the copy is complete.
        """
        uuid = image["uuid"]
        size = image["size"] or 0
        name = self._own.chosen(store or self._own.default_for(image["properties"])).name
        has_files = isinstance(self._own.get(name), FilesystemStore)
        key, freed_at = self._served
        # In a store other than a file system, the upload that needed the space has failed, and its client may retry.
        may_return = not has_files and time.monotonic() < freed_at + self._limits.prefetch_scan_s
        if self._giving_way.locked() or (key and (may_return or arrivals.of_object(self._store.read(), key))):
            raise StorageFull(f"prefetch is paused, because an upload needs the space in store {name}")
        self._coming[uuid] = name, size, copier
        try:
            missing_bytes = self._excess(name, replaced)
            if uuid in self._superseded:
                is_admitted = max(missing_bytes, self._superseded_excess() + size) <= 0
            else:
                is_admitted = missing_bytes <= 0 or await self._evict(
                    self._copies(self._superseded, [name]), missing_bytes
                )
            if not is_admitted:
                is_disk_bound = has_files and missing_bytes > 0
                bound = "half of the available space" if is_disk_bound else "limits.data_pinned_max_bytes"
                raise StorageFull(f"prefetched images would take more than {bound} in store {name}")
            yield
        finally:
            del self._coming[uuid]

    def _excess(self, name: str, replaced: int = 0) -> int:
        """Return how many bytes must be evicted so that a store's finished and running prefetched copies fit.

        The result is 0 or negative if they fit. `replaced` is the size of a previous build that can be evicted soon.
        """
        coming = sum(size for store, size, _ in self._coming.values() if store == name)
        held = coming + sum(copy.stored_bytes for copy in self._copies(stores=[name]))
        store = self._own.get(name)
        if not isinstance(store, FilesystemStore):
            return held - replaced - self._limits.data_pinned_max_bytes
        free = store.available_bytes() - coming
        return max(-free, (held - free) // 2 - replaced)

    def _superseded_excess(self) -> int:
        return sum(copy.stored_bytes for copy in self._copies(self._superseded)) - self._limits.data_pinned_max_bytes

    # Giving up space.

    async def _request_space(self, stores: list[str], size: int, key: str) -> bool:
        """Request that the leader evict data for the write of `key`. Return whether it does so.

        This works at any gateway of a group.
        """
        with suppress(GatewayError):
            return await self._blobs.ingest.ask(GiveWay(stores, size, key))
        return False

    def handlers(self) -> Handlers:
        return {GiveWay: self._give_way}

    async def _give_way(self, step: GiveWay) -> bool:
        if (arrival := arrivals.of_object(self._store.read(), step.key)) and arrival.get("is_prefetched"):
            return False
        async with self._giving_way:  # each gateway of a group that gets a copy of the upload sends this step
            if self._served[0] != step.key or time.monotonic() > self._served[1] + _FREEING_S:
                if not await self._free(step):
                    return await self._blobs.uncopied.give_way(step.stores, step.size)
                self._served = step.key, time.monotonic()
        return True

    async def _free(self, step: GiveWay) -> bool:
        coming = {uuid: entry for uuid, entry in self._coming.items() if entry[0] in step.stores}
        places = {uuid: place for place, uuid in enumerate([*self._order, *self._predecessors])}
        copies = sorted(self._copies(stores=step.stores), key=lambda copy: places.get(copy.image["uuid"], -1))
        if step.size > sum(copy.stored_bytes for copy in copies) + sum(size for _, size, _ in coming.values()):
            return False
        stopped = [await copier.interrupt(uuid) for uuid, (_, _, copier) in coming.items()]
        return any(stopped) or await self._evict(copies, step.size, for_upload=True)

    async def _evict(self, copies: list[_Copy], size: int, *, for_upload: bool = False, partly: bool = False) -> bool:
        """Evict prefetched `copies`, in order, until `size` bytes are freed.

        If that much can't be freed, evict nothing and return False, unless `partly` is set. A copy is evicted only if a
        zone with a permanent copy responds, because it could otherwise be the only one left.
        """
        zones = sorted({zone for copy in copies for zone in self._originals(copy.image)})
        reachable = await asyncio.gather(*map(self._reaches, zones))
        zones = [zone for zone, is_reachable in zip(zones, reachable, strict=True) if is_reachable]
        chosen = []
        for copy in self._copies(copy.image["uuid"] for copy in copies):
            is_spare = not self._originals(copy.image).isdisjoint(zones)
            evidence = Evidence(
                "spare" if is_spare else "live", is_predecessor=copy.image["uuid"] in self._predecessors
            )
            if size > 0 and not retention.reasons(evidence, [Reason.PREDECESSOR] if for_upload else ()):
                chosen.append(copy)
                size -= copy.stored_bytes
        if size > 0 and not partly:
            return False
        for image, _, _ in chosen:
            with self._store.transaction() as txn:
                prefetched_copies.replace(txn, self._catalogue, self._ledger.garbage, image, None, GROUNDS["spare"])
                if (trashed := self._ledger.trash.get(txn, image["uuid"])) and len(trashed["locations"]) == 1:
                    self._blobs.deletions.purge(txn, trashed, GROUNDS["spare"])
                txn.after_commit(self._blobs.cache.scan_due.set)
        return True

    async def _reaches(self, zone: str) -> bool:
        return zone == self._own.zone or await self._blobs.machine.link.client.reaches(zone)

    def _originals(self, image: Image) -> set[str]:
        """Return the zones with a permanent copy of the image; an empty set if its prefetched copy here must stay."""
        zone = self._own.zone
        cached = self._blobs.machine.cached.get(image["uuid"])
        if (cached and cached.pinned == OPERATOR) or self._catalogue.has_pending(self._store.read(), image["uuid"]):
            return set()
        if zone in (image["home_zone"], *replicas.of(image)) or unregistered.row_of(self._store.read(), image["uuid"]):
            return set()
        return {
            location["zone"]
            for location in image["locations"]
            if location["zone"] and prefetched.is_permanent(image, location)
        }

    # Background.

    def worker(self, is_wanted: Callable[[Image], bool]) -> Worker:
        """Return the worker that registers prefetched copies and evicts surplus ones after each scan or link change.

        `is_wanted(image)` returns whether the settings still want a prefetched copy of the image.
        """
        delay_s = self._limits.retry_delay_max_s
        step = partial(self._register_and_trim, is_wanted)
        return Worker(step, wake=self._wake, waits_first=True, retry_on=(RegistryAway,), retry=Delays(delay_s, delay_s))

    async def _register_and_trim(self, is_wanted: Callable[[Image], bool]) -> None:
        try:
            await self._register_all()
        except RegistryAway:
            await self._trim(is_wanted)  # eviction doesn't need the registry
            raise
        await self._trim(is_wanted)

    async def _trim(self, is_wanted: Callable[[Image], bool]) -> None:
        copies = self._copies()
        read = self._store.read()
        device = self._store.directory.stat().st_dev if copies else None
        beside = [store.name for store in self._own.files() if store.device == device]
        self._store.set_evictable_bytes(sum(copy.stored_bytes for copy in copies if copy.location["store"] in beside))
        live = (copy for copy in copies if not self._ledger.trash.get(read, copy.image["uuid"]))
        if unwanted := [copy for copy in live if not is_wanted(copy.image)]:
            await self._evict(unwanted, 1 + sum(copy.stored_bytes for copy in unwanted), partly=True)
        for name in filter(self._own.has, {copy.location["store"] for copy in copies}):
            if not self._coming and (excess := max(self._excess(name), self._superseded_excess())) > 0:
                await self._evict(self._copies(self._superseded, [name]), excess, partly=True)

    async def _register_all(self) -> None:
        for uuid in list(prefetched.uuids(self._store.read())):
            with skip_bad_record(f"the prefetched copy of image {uuid}"):
                await self._register(uuid)

    async def _register(self, uuid: str) -> None:
        read = self._store.committed()
        row = prefetched.get(read, uuid)
        own = prefetched.location(read, uuid)
        if (image := self._catalogue.registered(read, uuid)) is None and own is None:
            with self._store.transaction() as txn:
                prefetched.forget(txn, uuid)
            self._sent.pop(uuid, None)
        if row is None or image is None or not self._link.up:
            return
        own = prefetched.in_zone(image, self._own.zone)
        if own == row["registered"] or (row["registered"] is None and not self._should_register(image)):
            return
        state = (own, image["version"], self._catalogue.epoch(read))
        if self._sent.get(uuid) != state:
            try:
                await self._link.set_prefetched(uuid, own)
            except RegistryRefused as error:
                logger.info("the registry has not recorded the prefetched copy of image %s: %s", uuid, error)
            self._sent[uuid] = state

    def _should_register(self, image: Image) -> bool:
        others = [location for location in image["locations"] if location["zone"] != self._own.zone]
        is_needed = sum(
            location["status"] == "active" for location in others
        ) < _COPIES_MIN or self._own.zone in replicas.of(image)
        return is_needed or (len(others) < public_images.LOCATIONS_MAX and image["uuid"] not in self._superseded)
