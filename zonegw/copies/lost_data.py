"""Lost data: images whose data this zone lacks, after a disk was replaced or the scrub has found damage.

The registry is told by the status of the location: `pending` while the data are missing. Such images are in the list of
lost ones (`raftreg image lost`) unless another zone has a copy. The copier then brings the data back, from a
copy or from another zone's cache.

Nothing counts as lost in a file system that is not mounted (`mounts`).

Stores without files are asked about one image after the other, slowly. If one has no data at all, it may be the wrong
container, and nothing counts as lost there.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Collection
from heapq import merge
from itertools import islice
from typing import Literal, cast

from raftreg.service.backoff import Backoff
from zonegw.access.identity import Identity
from zonegw.blobs import scrub
from zonegw.blobs.hashes import sha512_of
from zonegw.blobs.keys import is_borrowed, is_valid
from zonegw.blobs.ledger import manifests, owners
from zonegw.blobs.mounts import Mounts
from zonegw.blobs.remote.expected import Copy as Source
from zonegw.blobs.stores import OwnStores
from zonegw.copies.copier import Copier
from zonegw.copies.steps import has_copy
from zonegw.database import replicas
from zonegw.database.feed_state import FeedState
from zonegw.database.quarantine import skipped
from zonegw.database.store import pack, uuid_text
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.images.images import Changes, Images, Request
from zonegw.records import Image, Location, StoredLocation
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import DataStore
from zonegw.sync.zones import Zones

logger = logging.getLogger(__name__)

FILES, REMOTE = "files", "remote"  # kinds of stores
Copy = tuple[str, Location]
"""An image's UUID and a location of its data in this zone."""
# The first images take a second or two. Millions would occupy the event loop for minutes, so they get a part of it.
_UNPACED_IMAGES, _BUSY_PART = 100_000, 0.1


class LostData:
    """Two background tasks, `run` and `run_remote`."""

    def __init__(
        self, images: Images, own: OwnStores, mounts: Mounts, copier: Copier, zones: Zones, feed: FeedState
    ) -> None:
        self._images, self._own, self._mounts, self._copier = images, own, mounts, copier
        self._zones, self._feed, self._limits = zones, feed, images.limits
        self._was_current = False
        self._lost = {FILES: 0, REMOTE: 0}
        self._untold = {FILES: False, REMOTE: False}  # what the registry does not know yet
        self._empty: str | None = None
        self._silent: set[str] = set()  # stores whose file system hung or failed during the last check

    @property
    def count(self) -> int:
        """How many images lack data here, as of the last checks."""
        return sum(self._lost.values())

    @property
    def problem(self) -> str | None:
        """Names a store whose file system hangs or may not be mounted, or that may be the wrong container."""
        hangs = next(filter(None, (store.disk.problem for store in self._own.files())), None)
        return hangs or self._mounts.unmounted or self._empty

    def _usable(self) -> dict[str, FilesystemStore]:
        return {store.name: store for store in self._own.files() if not (store.is_absent or store.name in self._silent)}

    # Background.

    async def run(self) -> None:
        """Compare catalogue and files at start and every `lost_data_check_s`, sooner while data are missing; never
        returns."""
        limits = self._limits
        backoff = Backoff(limits.lost_data_retry_s, limits.lost_data_check_s)
        while True:
            if self._images.catalogue.position(self._images.store.read()) is None:
                await asyncio.sleep(limits.retry_delay_max_s)
                continue
            self._was_current = self._was_current or self._feed.is_current
            rechecks = self._own.rechecks
            await self.check()
            if not self._lost[FILES]:
                backoff.reset()
            is_over = not self._lost[FILES] and not self._untold[FILES] and not self._silent
            await self._pause(limits.lost_data_check_s if is_over else backoff.next_s(), rechecks)

    async def _pause(self, seconds: float, rechecks: int) -> None:
        """Wait. A file system that gets mounted ends the pause, and so does the first contact with the registry, which
        may know data as missing that are here: another process had this gateway's name, or a wrong directory."""
        end = asyncio.get_running_loop().time() + seconds
        while (left_s := end - asyncio.get_running_loop().time()) > 0:
            await asyncio.sleep(min(left_s, self._limits.lost_data_retry_s, scrub.LOOK_S))
            if self._own.rechecks != rechecks or (self._feed.is_current and not self._was_current):
                return
            if self._mounts.unmounted is not None:
                self._silent |= await self._mounts.identify()
                if self._mounts.unmounted is None:
                    return

    async def run_remote(self) -> None:
        """Ask the stores without files at start and every `lost_remote_check_s`; never returns."""
        while True:
            if self._images.catalogue.position(self._images.store.read()) is None:
                await asyncio.sleep(self._limits.retry_delay_max_s)
                continue
            await self.check_remote()
            limits = self._limits
            await asyncio.sleep(limits.lost_data_retry_s if self._untold[REMOTE] else limits.lost_remote_check_s)

    async def check(self) -> None:
        """Compare catalogue and files."""
        self._silent = await self._mounts.identify()
        if len(self._zones.endpoints(self._own.zone)) > 1:
            return  # what is missing here may be in files of the zone's other gateway
        lost, found = await self._compare()
        await self._settle(FILES, lost + self._withheld(), found)

    def _withheld(self) -> list[Copy]:
        """Damaged objects that are still in their stores."""
        read = self._images.store.read()
        images = {key: owners.owner(read, key) for key in owners.damaged(read)}
        found = ((key, self._images.catalogue.registered(read, uuid)) for key, uuid in images.items() if uuid)
        return [(image["uuid"], at) for key, image in found if image for at in image["locations"] if at["key"] == key]

    async def check_remote(self) -> None:
        """Compare catalogue and stores without files."""
        await self._settle(REMOTE, *await self._ask())

    async def _settle(self, kind: str, lost: list[Copy], found: list[Copy]) -> None:
        """Tell the registry of lost data and of those that are back, and fetch the lost ones from elsewhere."""
        before, self._lost[kind] = self._lost[kind], len(lost)
        if lost and len(lost) != before:
            first = ", ".join(uuid for uuid, _ in lost[:5])
            logger.error("the data of %d images are missing in this zone, among them %s", len(lost), first)
        missing = await self._tell([copy for copy in lost if copy[1]["status"] == "active"], "pending")
        back = await self._tell(found, "active")
        self._untold[kind] = not (missing and back) or (bool(lost) and not self._images.is_connected)
        async for uuid, location in self._oldest_first(lost):
            with skipped(f"lost data of image {uuid}"):
                is_owed = replicas.owed(
                    self._images.catalogue.registered(self._images.store.read(), uuid), self._own.zone
                )
                if is_owed or await self._fetch(uuid, location):  # the replicator makes the copies that a rule wants
                    self._lost[kind] -= 1

    async def _oldest_first(self, lost: list[Copy]) -> AsyncIterator[Copy]:
        """So each backup builds on the chunks of the one before."""
        created: dict[str, int] = {}
        for uuid, _ in lost:
            with skipped(f"image {uuid}"):
                image = self._images.catalogue.shared(self._images.store.committed(), uuid)
                created[uuid] = image["created_at"] if image else 0
            await asyncio.sleep(0)
        for copy in sorted(lost, key=lambda copy: created.get(copy[0], 0)):
            yield copy

    async def _compare(self) -> tuple[list[Copy], list[Copy]]:
        """Copies that are missing, and those that are here but count as missing."""
        lost: list[Copy] = []
        found: list[Copy] = []
        after: bytes | None = None
        seen = 0
        while files := self._usable():
            began = time.perf_counter()
            if not (copies := self._copies(after, files)):
                break
            after, seen, busy_s = copies[-1][0], seen + self._limits.list_chunk_rows, time.perf_counter() - began
            for store in files.values():
                here = [(uuid, at) for _, uuid, locations in copies for at in locations if at["store"] == store.name]
                try:
                    sizes = await self._own.sizes(store, [location["key"] for _, location in here])
                except DataUnavailable:
                    self._silent.add(store.name)
                    continue
                for (uuid, location), size in zip(here, sizes, strict=True):
                    if size is None or location["size"] not in (None, size):
                        lost.append((uuid, location))
                    elif location["status"] == "pending":
                        found.append((uuid, location))
            if seen > _UNPACED_IMAGES:
                await asyncio.sleep(busy_s * (1 / _BUSY_PART - 1))
        if lost:  # an operator may have unmounted a file system meanwhile, because it hung
            self._silent |= await self._mounts.identify()
        usable = self._usable()
        return [copy for copy in lost if copy[1]["store"] in usable], found

    async def _ask(self) -> tuple[list[Copy], list[Copy]]:
        """The same for stores without files. One that doesn't answer is left out until the next check."""
        stores = {store.name: store for store in self._own.remote()}
        lost: list[Copy] = []
        found: list[Copy] = []
        used: set[str] = set()
        after: bytes | None = None
        while stores and (copies := self._copies(after, stores)):
            await asyncio.sleep(self._limits.lost_remote_pause_s)  # also if no image has data there
            after = copies[-1][0]
            for uuid, location in [(uuid, location) for _, uuid, locations in copies for location in locations]:
                there = await self._is_there(stores, location)
                if there:
                    used.add(location["store"])
                    found += [(uuid, location)] if location["status"] == "pending" else []
                elif there is False:
                    lost.append((uuid, location))
        empty = sorted({location["store"] for _, location in lost} - used)
        self._empty = f"data store {empty[0]} has no data of any image: is it the right container?" if empty else None
        if self._empty:
            logger.error("%s", self._empty)
        # Ask again: a store may have been wrong for a moment, or the image was deleted meanwhile.
        lost = [copy for copy in lost if copy[1]["store"] in used and await self._is_there(stores, copy[1]) is False]
        return lost, found

    async def _is_there(self, stores: dict[str, DataStore], location: Location) -> bool | None:
        """Whether a store has the data, with their size; None if it can't say."""
        await asyncio.sleep(self._limits.lost_remote_pause_s)
        name = location["store"]
        if name not in stores:
            return None
        try:
            found = await self._own.find_in(name, location["key"])
        except GatewayError as error:
            logger.warning("data store %s can't be asked for its data now: %s", name, error)
            del stores[name]
            return None
        return found is not None and location["size"] in (None, found.size)

    def _copies(self, after: bytes | None, stores: Collection[str]) -> list[tuple[bytes, str, list[Location]]]:
        """Of the next images, the last one and those with data in this zone: key, UUID, locations in these stores.
        In a large cloud most images are elsewhere, so rows are read in their order and searched without decoding."""
        read, catalogue = self._images.store.read(), self._images.catalogue
        start, here = b"" if after is None else after + b"\x00", pack("zone") + pack(self._own.zone)
        stored = merge(read.scan("catalogue", start), read.scan("overlay", start))
        found = list(islice(stored, self._limits.list_chunk_rows))
        rows: list[tuple[bytes, str, list[Location]]] = []
        for key in dict.fromkeys(key for key, row in found if here in row or key == found[-1][0]):
            uuid = uuid_text(key)
            rows.append((key, uuid, []))
            with skipped(f"image {uuid}"):
                image = catalogue.registered(read, uuid)
                if catalogue.has_pending(read, uuid) and catalogue.get(read, uuid) is None:
                    continue  # deleted here
                checked = [at for at in (image["locations"] if image else ()) if self._is_in(stores, at)]
                checked = [at for at in checked if not owners.is_damaged(read, at["key"])]
                rows[-1][2].extend(at for at in checked if image and owners.owns(read, image, at))
        return rows

    def _is_in(self, stores: Collection[str], location: Location) -> bool:
        is_own = location["zone"] == self._own.zone and location["store"] in stores
        return is_own and location["status"] != "deleted" and is_valid(location["key"])

    # Registry.

    async def _tell(self, copies: list[Copy], status: Literal["active", "pending"]) -> bool:
        """Set the status of locations in the registry. False: it refused some, or can't answer now, so the next check
        must come soon."""
        if not self._images.is_connected:
            return not copies
        is_told = True
        for start in range(0, len(copies), self._limits.park_batch_max):
            part = copies[start : start + self._limits.park_batch_max]
            setting = (self._images.store.writer(self._set, *copy, status) for copy in part)
            results = await asyncio.gather(*setting, return_exceptions=True)
            for (uuid, _), result in zip(part, results, strict=True):
                if isinstance(result, GatewayError):
                    logger.warning("the registry can't be told of the data of image %s: %s", uuid, result)
                    is_told = False
                elif isinstance(result, BaseException):
                    raise result
        return is_told

    async def _set(self, uuid: str, location: Location, status: Literal["active", "pending"]) -> None:
        images = self._images
        request = Request(Identity("zonegw", "", frozenset({"admin"})), wait_s=self._limits.registry_wait_max_s)
        with images.store.transaction() as txn:
            image = images.find(txn, request.who, uuid)
            images.check_changeable(txn, image)  # the policy is for clients
            now = next((at for at in image["locations"] if at["key"] == location["key"]), None)
            if now is None or now["status"] == status:
                return
            changed: Location = {**now, "status": status, "sha512": now["sha512"] or sha512_of(image)}
            position = images.append_update(
                txn, request, image, Changes(), add_locations=[changed], conditional=False
            )  # fmt: skip
        await images.settle(image, position, request)

    # Repair.

    async def _fetch(self, uuid: str, location: Location) -> bool:
        """Fetch lost data from a copy, or from the cache of any zone; returns whether they are here again."""
        read, key = self._images.store.read(), location["key"]
        image = self._images.catalogue.get(read, uuid)
        if image is not None and all(at["key"] != key for at in image["locations"]):
            return True  # replaced since
        sha512 = location["sha512"] or (sha512_of(image) if image else None) or owners.measured(read, key)
        if image is None or sha512 is None or location["size"] is None or is_borrowed(key):
            return False
        try:
            return await self._repair(image, cast("StoredLocation", location | {"sha512": sha512}))
        except GatewayError as error:
            logger.info("lost data of image %s can't be brought back now: %s", uuid, error)
            return False

    async def _repair(self, image: Image, lost: StoredLocation) -> bool:
        """The data keep their key, except in a deduplicating store. That gets a new copy, of only the chunks that it
        lacks, and so must wait until the registry can exchange the locations: whole images might not fit."""
        images, own, uuid, store, key = self._images, self._own, image["uuid"], lost["store"], lost["key"]
        is_damaged = owners.is_damaged(images.store.read(), key)
        if is_damaged or await own.find_in(store, key, lost["size"]) is None:  # else they are back since
            having = {at["zone"] for at in image["locations"] if at["status"] == "active"}
            caches = [Source(zone, key) for zone in self._zones.with_endpoints() if zone not in having]
            if own.deduplicates(store) and sha512_of(image):
                if not images.is_connected or has_copy(image, own.zone, store):
                    return False
                await self._copier.bring(uuid, store, caches=caches)
                logger.warning("the lost data of image %s are back", uuid)
                return True
            await self._copier.put_back(image, lost, caches, is_damaged=is_damaged)
            logger.warning("the lost data of image %s are back", uuid)
            with images.store.transaction() as txn:
                owners.note_checked(txn, key, lost["sha512"], is_damaged=False)
                if manifests.get(txn, key) is not None:
                    manifests.delete(txn, store, key)
            now = images.catalogue.get(images.store.read(), uuid)
            if now is None or all(at["key"] != key for at in now["locations"]):  # deleted meanwhile
                await own.delete(store, key)
                return False
        await self._tell([(uuid, lost)], "active")
        return True
