"""Finds and repairs copies whose data this zone has lost, for example with a replaced disk or through corruption.

A loss is reported to the registry by setting the location's status to `pending`. Unless another zone has a copy, the
image then appears in `raftreg image lost`. The copier restores the data from another copy or from another zone's cache.

*Remote* stores are those that are not directories, such as S3, Swift and Ceph. They are checked one image at a time,
and slowly as long as they have the data.

A store is *in doubt* if its file system is not mounted (`mounts`), if it is no longer configured, or if it is remote
and has none of its data, as with a wrong container. Its data may well exist. So only the data of replicated images
count as missing there, and only after a grace period.
"""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from heapq import merge
from itertools import islice
from typing import Literal, cast

from raftreg.service.backoff import Backoff
from raftreg.service.pacing import UNPACED, Pace
from raftreg.service.problems import Problem
from raftreg.service.workers import Due, Worker, Workers
from zonegw.access.identity import Identity
from zonegw.blobs import scrub
from zonegw.blobs.hashes import sha512_of
from zonegw.blobs.keys import is_borrowed, is_valid
from zonegw.blobs.ledger import manifests, owners
from zonegw.blobs.mounts import Mounts
from zonegw.blobs.remote.expected import Copy as Source
from zonegw.blobs.stores import OwnStores
from zonegw.copies.copier import Copier
from zonegw.copies.spot_checks import SpotChecks
from zonegw.copies.steps import has_copy, totals
from zonegw.database import replicas, schema
from zonegw.database.feed_state import FeedState
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import pack, uuid_text
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.images.images import Images
from zonegw.images.writes import Changes, Request
from zonegw.records import Image, Location, StoredLocation
from zonegw.stores.interface import DataStore
from zonegw.sync.zones import Zones

logger = logging.getLogger(__name__)

# The kinds of stores.
FILES = "files"
REMOTE = "remote"
Copy = tuple[str, Location]
"""An image's UUID and a location of its data in this zone."""
# The first images are checked at full speed, in a second or two. Millions would occupy the event loop for minutes, so
# the others get only a fraction of its time.
_UNPACED_IMAGES = 100_000
_PACE = Pace(busy_share=0.1)


@dataclass(slots=True)
class _Schedule:
    """When the next check of one kind of stores is due: at the loop's time `due_at`, or as soon as `has_news()`."""

    backoff: Backoff
    due_at: float = -math.inf
    has_news: Callable[[], bool] = lambda: False


class LostData:
    """Compares the catalogue with this zone's data stores, reports missing data to the registry, and restores them.

    Its `problem` also shows what `spot_checks` can't read.
    """

    def __init__(
        self,
        images: Images,
        own: OwnStores,
        mounts: Mounts,
        copier: Copier,
        zones: Zones,
        feed: FeedState,
        spot_checks: SpotChecks,
    ) -> None:
        self._images = images
        self._own = own
        self._mounts = mounts
        self._copier = copier
        self._zones = zones
        self._feed = feed
        self._spot_checks = spot_checks
        self._limits = images.limits
        self._was_current = False
        self._checking = asyncio.Lock()  # two checks would repair the same file
        self._lost = {FILES: 0, REMOTE: 0}
        self._unreported = {FILES: False, REMOTE: False}  # whether changes are still to be reported to the registry
        self._in_doubt: dict[str, dict[str, float]] = {FILES: {}, REMOTE: {}}  # since when, by store
        self._grace_s = self._limits.lost_data_retry_s / 2  # a mount that is late by less than this changes nothing
        self._checked_at = {FILES: 0.0, REMOTE: 0.0}
        self._unresponsive: set[str] = set()  # stores whose file system hung or failed during the last check
        self._was_incomplete = False  # whether a remote store did not respond during the last check
        self._schedules = {
            FILES: _Schedule(Backoff(self._limits.lost_data_retry_s, self._limits.lost_data_check_s)),
            REMOTE: _Schedule(Backoff(self._limits.lost_data_retry_s, self._limits.lost_remote_check_s)),
        }
        self.problem = Problem("data", logger, self._describe_problem, level=logging.DEBUG)

    @property
    def count(self) -> int:
        """The number of missing or corrupt copies that the last checks found and have not repaired.

        Copies that the replicator will restore are not counted.
        """
        return sum(self._lost.values())

    def _describe_problem(self) -> str | None:
        """Return a status message if a data store hangs, or is unmounted, unconfigured, empty or unreadable."""
        hangs = (store.disk.describe_problem() for store in self._own.files())
        removed = (
            f"data store {name} has data of images, but is not in zonegw.toml: configure it again"
            for name in self._in_doubt[FILES]
            if not self._own.has(name)
        )
        empty = map(_seems_empty, self._in_doubt[REMOTE])
        return (
            next(filter(None, (*hangs, self._mounts.unmounted, *removed, *empty)), None)
            or self._spot_checks.describe_problem()
        )

    # Background.

    def workers(self) -> Workers:
        """Return the workers that check the data stores for lost data, at start and then periodically.

        File system stores are checked every `lost_data_check_s`, and the others every `lost_remote_check_s`. Checks are
        more frequent while data are missing.
        """
        return {"lost data": Worker(self._poll_files), "lost data in remote stores": Worker(self._poll_remote)}

    async def _poll_files(self) -> Due:
        schedule = self._schedules[FILES]
        if self._mounts.unmounted is not None:
            self._unresponsive |= await self._mounts.identify()
        if wait := self._wait_before_check(schedule):
            return wait
        self._was_current = self._was_current or self._feed.is_current
        schedule.has_news = partial(self._needs_early_check, self._own.rechecks, self._mounts.unmounted)
        await self.check()
        is_missing = self._lost[FILES] or self._in_doubt[FILES]
        if not is_missing:
            schedule.backoff.reset()
        is_healthy = not (is_missing or self._unreported[FILES] or self._unresponsive)
        return self._schedule_check(FILES, self._limits.lost_data_check_s if is_healthy else schedule.backoff.next_s())

    def _needs_early_check(self, rechecks: int, unmounted: str | None) -> bool:
        """Return whether the file system stores should be checked for lost data before the next periodic check.

        That is so on request, after a mount change, and when the changefeed is current for the first time. The registry
        may list data as missing that are here, because another process used this gateway's name or a wrong directory.
        """
        is_first_contact = self._feed.is_current and not self._was_current
        return is_first_contact or (rechecks, unmounted) != (self._own.rechecks, self._mounts.unmounted)

    async def _poll_remote(self) -> Due:
        schedule = self._schedules[REMOTE]
        if wait := self._wait_before_check(schedule):
            return wait
        copies = totals(self._images.store.committed()).copies
        schedule.has_news = partial(self._needs_early_remote_check, self._own.remote_rechecks, copies)
        await self.check_remote()
        is_healthy = not (
            self._lost[REMOTE] or self._unreported[REMOTE] or self._in_doubt[REMOTE] or self._was_incomplete
        )
        if is_healthy or self._unreported[REMOTE]:
            schedule.backoff.reset()
        in_s = self._limits.lost_remote_check_s if is_healthy else schedule.backoff.next_s()
        return self._schedule_check(REMOTE, in_s)

    def _needs_early_remote_check(self, rechecks: int, copies: int) -> bool:
        may_have_data = bool(self._in_doubt[REMOTE]) and totals(self._images.store.committed()).copies != copies
        return may_have_data or self._own.remote_rechecks != rechecks

    def _wait_before_check(self, schedule: _Schedule) -> Due | None:
        """Delay the check for lost data until it is due and the zone has a catalogue to compare its stores with.

        Return when to poll again, or None if the check can begin now.
        """
        left_s = schedule.due_at - asyncio.get_running_loop().time()
        if left_s > 0 and not schedule.has_news():
            return self._next_poll(left_s)
        schedule.due_at = -math.inf  # the check stays due until it has succeeded
        has_catalogue = self._images.catalogue.position(self._images.store.read()) is not None
        return None if has_catalogue else Due(self._limits.retry_delay_max_s)

    def _schedule_check(self, kind: str, in_s: float) -> Due:
        """Schedule the next check for lost data in `in_s`, and return when to poll for a reason to check earlier.

        The check is due earlier if the grace period of an unmounted, unconfigured or seemingly empty store ends.
        """
        now = asyncio.get_running_loop().time()
        ends = (since + self._grace_s for since in self._in_doubt[kind].values())
        due_at = min([now + in_s, *(end for end in ends if end > self._checked_at[kind])])
        self._schedules[kind].due_at = due_at
        return self._next_poll(max(0.0, due_at - now))

    def _next_poll(self, left_s: float) -> Due:
        return Due(min(left_s, self._limits.lost_data_retry_s, scrub.POLL_S))

    async def check(self) -> None:
        """Compare the catalogue with the file system stores, then report and repair missing or corrupt copies.

        This is skipped while the registry lists several endpoints for this zone, because another gateway may have the
        files.
        """
        async with self._checking:
            self._unresponsive = await self._mounts.identify()
            if len(self._zones.endpoints(self._own.zone)) > 1:
                return  # what is missing here may be in files of the zone's other gateway
            lost, found = await self._scan_files()
            await self._report_and_repair(FILES, lost + self._corrupt_copies(), found)

    def _corrupt_copies(self) -> list[Copy]:
        """Return the copies that the ledger marks as corrupt, and that their registered images still list."""
        read = self._images.store.read()
        uuids_by_key = {key: owners.owner(read, key) for key in owners.damaged(read)}
        corrupt: list[Copy] = []
        for key, uuid in uuids_by_key.items():
            image = self._images.catalogue.registered(read, uuid) if uuid else None
            if image:
                corrupt += [(image["uuid"], location) for location in image["locations"] if location["key"] == key]
        return corrupt

    async def check_remote(self) -> None:
        """Compare the catalogue with the S3, Swift and Ceph stores, then report and repair missing copies."""
        await self._report_and_repair(REMOTE, *await self._scan_remote())

    async def _report_and_repair(self, kind: str, lost: list[Copy], found: list[Copy]) -> None:
        """Report the `lost` and the reappeared (`found`) copies to the registry, and try to restore lost copies."""
        before = self._lost[kind]
        self._lost[kind] = len(lost)
        if lost and len(lost) != before:
            first = ", ".join(uuid for uuid, _ in lost[:5])
            logger.error(
                "%d copies are missing or corrupt in this zone, including those of images %s", len(lost), first
            )
        lost_reported = await self._report_status([copy for copy in lost if copy[1]["status"] == "active"], "pending")
        found_reported = await self._report_status(found, "active")
        self._unreported[kind] = not (lost_reported and found_reported) or (
            bool(lost) and not self._images.is_connected
        )
        async for uuid, location in self._oldest_first(lost):
            with skip_bad_record(f"lost data of image {uuid}"):
                if self._is_left_to_replicator(uuid, location) or await self._fetch(uuid, location):
                    self._lost[kind] -= 1

    def _is_left_to_replicator(self, uuid: str, lost: Location) -> bool:
        """Return whether the replicator will restore this lost copy, so that no repair is needed here.

        The replicator restores an image's original only into the store that lost it, which must still be configured.
        """
        image = self._images.catalogue.registered(self._images.store.read(), uuid)
        own = self._own
        if image is None or not replicas.backlog_key_if_missing(image, own.zone):
            return False
        return own.zone in replicas.of(image) or own.has(lost["store"])

    def _apply_grace_period(self, kind: str, lost: list[Copy], in_doubt: set[str]) -> list[Copy]:
        """Return the `lost` copies that count as missing, and record since when each store has been `in_doubt`.

        Those stores are unmounted, unconfigured or seemingly empty, so their data may still exist. In them only copies
        of replicated images count as missing, and only after a grace period.
        """
        now = self._checked_at[kind] = asyncio.get_running_loop().time()
        since = self._in_doubt[kind] = {name: self._in_doubt[kind].get(name, now) for name in sorted(in_doubt)}
        return [
            (uuid, location)
            for uuid, location in lost
            if location["store"] not in since
            or (now >= since[location["store"]] + self._grace_s and self._is_replicated(uuid))
        ]

    def _is_replicated(self, uuid: str) -> bool:
        """Return whether the image is replicated to this zone, or is replicated and has a copy in another zone."""
        image = self._images.catalogue.registered(self._images.store.read(), uuid)
        zone = self._own.zone
        if image is None or not (zones := replicas.of(image)):
            return False
        return zone in zones or any(
            location["zone"] != zone and location["status"] == "active" for location in image["locations"]
        )

    async def _oldest_first(self, lost: list[Copy]) -> AsyncIterator[Copy]:
        """Yield the lost copies, oldest first, so that each restored backup reuses the previous one's chunks."""
        created: dict[str, int] = {}
        for uuid, _ in lost:
            with skip_bad_record(f"image {uuid}"):
                image = self._images.catalogue.get_cached(self._images.store.committed(), uuid)
                created[uuid] = image["created_at"] if image else 0
            await asyncio.sleep(0)
        for copy in sorted(lost, key=lambda copy: created.get(copy[0], 0)):
            yield copy

    async def _scan_files(self) -> tuple[list[Copy], list[Copy]]:
        """Scan the file system stores, and return the missing copies and the copies that are marked lost but exist."""
        own = self._own
        remote = {store.name for store in self._own.remote()}
        lost: list[Copy] = []
        found: list[Copy] = []
        after: bytes | None = None
        seen = 0
        absent = set[str]()
        while True:
            began = time.perf_counter()
            if not (rows := self._copies(after, lambda name: name not in remote and name not in self._unresponsive)):
                break
            after = rows[-1][0]
            seen += self._limits.list_chunk_rows
            busy_s = time.perf_counter() - began
            copies = [(uuid, location) for _, uuid, locations in rows for location in locations]
            lost += [copy for copy in copies if not own.has(copy[1]["store"])]
            for store in own.files():
                here = [copy for copy in copies if copy[1]["store"] == store.name]
                if store.is_absent:
                    absent.add(store.name)
                try:
                    sizes = await own.sizes(store, [location["key"] for _, location in here]) if here else []
                except DataUnavailable:
                    self._unresponsive.add(store.name)
                    continue
                for (uuid, location), size in zip(here, sizes, strict=True):
                    if size is None or location["size"] not in (None, size):
                        lost.append((uuid, location))
                    elif location["status"] == "pending":
                        found.append((uuid, location))
            await (_PACE if seen > _UNPACED_IMAGES else UNPACED).rest(busy_s)
        if lost:  # an operator may have unmounted a file system meanwhile, because it hung
            self._unresponsive |= await self._mounts.identify()
        left_out = self._unresponsive | {name for name in absent if not own.is_absent(name)}  # or mounted one
        lost = [copy for copy in lost if copy[1]["store"] not in left_out]
        stores = {location["store"] for _, location in lost}
        in_doubt = {name for name in stores if own.is_absent(name) or not own.has(name)}
        return self._apply_grace_period(FILES, lost, in_doubt), found

    async def _scan_remote(self) -> tuple[list[Copy], list[Copy]]:
        """Scan the S3, Swift and Ceph stores, and return the missing copies and those that are marked lost but exist.

        A store that doesn't respond is skipped until the next check.
        """
        stores = {store.name: store for store in self._own.remote()}
        lost: list[Copy] = []
        found: list[Copy] = []
        used: set[str] = set()
        after: bytes | None = None
        while stores and (copies := self._copies(after, stores.__contains__)):
            await asyncio.sleep(self._limits.lost_remote_pause_s)  # also if no image has data there
            after = copies[-1][0]
            for uuid, location in [(uuid, location) for _, uuid, locations in copies for location in locations]:
                there = await self._is_there(stores, location)
                if there:
                    used.add(location["store"])
                    if location["status"] == "pending":
                        found.append((uuid, location))
                elif there is False:
                    lost.append((uuid, location))
        empty = {location["store"] for _, location in lost} & stores.keys() - used
        for name in empty:
            logger.error("%s", _seems_empty(name))
        # Check again: a store may have been wrong for a moment, or the image was deleted meanwhile.
        lost = [
            copy
            for copy in self._apply_grace_period(REMOTE, lost, empty)
            if await self._is_there(stores, copy[1]) is False
        ]
        self._was_incomplete = len(stores) < len(self._own.remote())
        return lost, found

    async def _is_there(self, stores: dict[str, DataStore], location: Location) -> bool | None:
        """Return whether the location's store has the data with the right size, or None if the store can't be queried.

        A store that fails is removed from `stores`.
        """
        name = location["store"]
        if name not in stores:
            return None
        try:
            found = await self._own.find_in(name, location["key"])
        except GatewayError as error:
            logger.warning("data store %s can't be checked for lost data now: %s", name, error)
            del stores[name]
            return None
        if found is not None and location["status"] == "active":  # a store that has changed is searched at full speed
            await asyncio.sleep(self._limits.lost_remote_pause_s)
        return found is not None and location["size"] in (None, found.size)

    def _copies(self, after: bytes | None, chosen: Callable[[str], bool]) -> list[tuple[bytes, str, list[Location]]]:
        """Return (row key, UUID, locations in `chosen` stores) for the next batch of images with data here.

        The batch's last image is always included, so that the caller can continue after it. In a large cloud most
        images are elsewhere, so rows are read in key order and filtered before they are decoded.
        """
        read = self._images.store.read()
        catalogue = self._images.catalogue
        zone = pack("zone") + pack(self._own.zone)
        stored = merge(read.scan_after(schema.CATALOGUE, after or b""), read.scan_after(schema.OVERLAY, after or b""))
        found = list(islice(stored, self._limits.list_chunk_rows))
        rows: list[tuple[bytes, str, list[Location]]] = []
        for key in dict.fromkeys(key for key, row in found if zone in row or key == found[-1][0]):
            uuid = uuid_text(key)
            rows.append((key, uuid, []))
            with skip_bad_record(f"image {uuid}"):
                image = catalogue.registered(read, uuid)
                if catalogue.has_pending(read, uuid) and catalogue.get(read, uuid) is None:
                    continue  # deleted here
                here = [location for location in (image["locations"] if image else ()) if self._is_here(location)]
                checked = [
                    location
                    for location in here
                    if chosen(location["store"]) and not owners.is_damaged(read, location["key"])
                ]
                if any(location["status"] == "active" and self._own.has(location["store"]) for location in here):
                    # This copy has replaced those in stores that are no longer configured.
                    checked = [
                        location
                        for location in checked
                        if location["status"] == "active" or self._own.has(location["store"])
                    ]
                rows[-1][2].extend(location for location in checked if image and owners.owns(read, image, location))
        return rows

    def _is_here(self, location: Location) -> bool:
        return location["zone"] == self._own.zone and location["status"] != "deleted" and is_valid(location["key"])

    # Registry.

    async def _report_status(self, copies: list[Copy], status: Literal["active", "pending"]) -> bool:
        """Set the status of these locations in the registry, and return whether that succeeded for all of them.

        After a refusal, or while the registry is unreachable, the next check must come soon.
        """
        is_reported = self._images.is_connected or all("prefetched" in location for _, location in copies)
        if not is_reported:
            copies = [copy for copy in copies if "prefetched" in copy[1]]
        for start in range(0, len(copies), self._limits.park_batch_max):
            part = copies[start : start + self._limits.park_batch_max]
            setting = (self._images.store.writer(self._set_status, *copy, status) for copy in part)
            results = await asyncio.gather(*setting, return_exceptions=True)
            for (uuid, _), result in zip(part, results, strict=True):
                if isinstance(result, GatewayError):
                    logger.warning(
                        "can't report the lost or restored data of image %s to the registry: %s", uuid, result
                    )
                    is_reported = False
                elif isinstance(result, BaseException):
                    raise result
        return is_reported

    async def _set_status(self, uuid: str, location: Location, status: Literal["active", "pending"]) -> None:
        images = self._images
        request = Request(Identity("zonegw", "", frozenset({"admin"})), wait_s=self._limits.registry_wait_max_s)
        with images.store.transaction() as txn:
            image = images.find(txn, request.who, uuid)
            if "prefetched" not in location:
                images.check_changeable(txn, image)  # the policy is for clients
            current = next((other for other in image["locations"] if other["key"] == location["key"]), None)
            if current is None or current["status"] == status:
                return
            changed: Location = {**current, "status": status, "sha512": current["sha512"] or sha512_of(image)}
            position = images.append_update(txn, request, image, Changes(), add_locations=[changed], conditional=False)
        await images.settle(image, position, request)

    # Repair.

    async def _fetch(self, uuid: str, location: Location) -> bool:
        """Fetch lost data from another copy or from any zone's cache, and return whether the loss is resolved."""
        read = self._images.store.read()
        key = location["key"]
        image = self._images.catalogue.get(read, uuid)
        if image is not None and all(location["key"] != key for location in image["locations"]):
            return True  # replaced since
        sha512 = location["sha512"] or (sha512_of(image) if image else None) or owners.measured(read, key)
        if image is None or sha512 is None or location["size"] is None or is_borrowed(key):
            return False
        try:
            return await self._repair(image, cast("StoredLocation", location | {"sha512": sha512}))
        except GatewayError as error:
            logger.info("lost data of image %s can't be restored now: %s", uuid, error)
            return False

    async def _repair(self, image: Image, lost: StoredLocation) -> bool:
        """Restore one lost copy, and return whether its data are available again.

        The data normally keep their key. A deduplicating store instead gets a new copy of only the chunks that it
        lacks, because whole images might not fit. That must wait until the registry can exchange the locations.
        """
        images = self._images
        own = self._own
        uuid = image["uuid"]
        store = lost["store"]
        key = lost["key"]
        if not own.has(store) and own.zone not in replicas.of(image):  # a rule's copy goes where the rule says
            await self._copier.ensure_copy(uuid)
            return True
        if own.is_absent(store):
            return False
        is_damaged = owners.is_damaged(images.store.read(), key)
        if is_damaged or await own.find_in(store, key, lost["size"]) is None:  # else the data have reappeared
            zones_with_copy = {location["zone"] for location in image["locations"] if location["status"] == "active"}
            caches = [Source(zone, key) for zone in self._zones.with_endpoints() if zone not in zones_with_copy]
            if own.deduplicates(store) and sha512_of(image):
                if not images.is_connected or has_copy(image, own.zone, store):
                    return False
                await self._copier.ensure_copy(uuid, store, caches=caches)
                logger.warning("the lost data of image %s were restored", uuid)
                return True
            await self._copier.restore_lost(image, lost, caches, is_damaged=is_damaged)
            logger.warning("the lost data of image %s were restored", uuid)
            with images.store.transaction() as txn:
                owners.note_checked(txn, key, lost["sha512"], is_damaged=False)
                if manifests.get(txn, key) is not None:
                    manifests.delete(txn, store, key)
            current = images.catalogue.get(images.store.read(), uuid)
            if current is None or all(location["key"] != key for location in current["locations"]):  # deleted meanwhile
                await own.delete(store, key)
                return False
        await self._report_status([(uuid, lost)], "active")
        return True


def _seems_empty(store: str) -> str:
    return f"data store {store} has no data of any image: is it the right container?"
