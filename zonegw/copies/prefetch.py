"""Prefetch: fetches image data of other zones before a client requests them.

It fetches the images that an operator has pinned or queued, and those that the settings select (see `builds`). It finds
them by scanning the catalogue at start, after changes and every `prefetch_scan_s`, so that a crash loses nothing. Each
gateway fills its own cache; only the leader fills stores.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice

from raftreg.model import public_images
from raftreg.model.public_images import Why
from raftreg.service.backoff import Backoff
from raftreg.service.human_values import counted
from raftreg.service.limit_use import Limit, Use
from raftreg.service.pacing import Pace
from raftreg.service.problems import Problem
from raftreg.service.workers import Due, Worker, Workers
from zonegw.blobs.cache.cached_images import POLICY
from zonegw.blobs.cache.incoming import Fetch
from zonegw.blobs.steps import Handlers, Step
from zonegw.blobs.subsystem import Blobs
from zonegw.copies import builds
from zonegw.copies.builds import Build, Place, Target
from zonegw.copies.copier import Copier
from zonegw.copies.pins import Pins
from zonegw.copies.spare_copies import SpareCopies
from zonegw.database import former_names, listing, prefetched, replicas, withdrawals
from zonegw.database.origin import holds_public
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.subsystem import Database
from zonegw.errors import Conflict, GatewayError, OutcomeUnknown, StorageFull, Unavailable, ZoneDown
from zonegw.records import Image, Position
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

SCOPES = {"public": listing.PUBLIC, "community": listing.COMMUNITY}
_RETRY_MAX_S = 60.0
# Scans are paced by their CPU time, so that a wait for a slow disk doesn't delay the next scan.
_SCAN_PACE = Pace(busy_share=0.05, rest_min_s=0.05, rest_max_s=_RETRY_MAX_S)
# How often a fetch that waits for its retry is looked at.
_POLL_MAX_S = 0.5


class Seeded(Step[None]):
    """The step that notifies the leader that an operator has loaded an image's data into a gateway's cache."""

    uuid: str


@dataclass(slots=True)
class _Attempt:
    """The retry state of one image that is to be prefetched. `why` and `error` describe the last failure.

    `is_rescue` means that the cache has the image's only data, which are to be copied into a store.
    """

    backoff: Backoff
    due_at: float = 0.0
    why: Why = "fetching"
    error: str = ""
    is_rescue: bool = False


class Prefetch:
    """Scans the catalogue for images that this zone should hold, and fetches their data in the background.

    `builds` has the images of the last scan, by UUID and in fetch order. It is None before the first scan.
    """

    def __init__(self, db: Database, blobs: Blobs, link: Uplink) -> None:
        self._config = db.config
        self._store = db.store
        self._catalogue = db.catalogue
        self._limits = db.config.limits
        self._cache = blobs.cache
        self._cached = blobs.machine.cached
        self._predecessors = blobs.predecessors
        self._zone = db.config.zone
        self._link = link
        self._holds_public = False
        self._pins = Pins(db, blobs)
        self.spare = SpareCopies(db, blobs, link)
        self._scan_due = blobs.cache.scan_due
        self._wake = asyncio.Event()
        self._attempts: dict[str, _Attempt] = {}
        self._running: set[str] = set()
        self._fetches = asyncio.TaskGroup()
        self._seeded: set[str] = set()
        # The UUIDs of superseded builds in eviction order, and the size of each new build's predecessor by the new
        # UUID.
        self._superseded: list[str] = []
        self._replaced: dict[str, int] = {}
        self.builds: dict[str, Build] | None = None
        self.problem = Problem("rescue", logger, self._describe_failed_rescues)
        link.on_link_change(lambda _is_up: self._retry("unreachable", "failed"))
        link.on_position(self._on_position)

    @property
    def failed(self) -> int:
        """The number of images whose last prefetch failed for a reason other than lack of space."""
        return sum(attempt.why in ("unreachable", "failed") for attempt in self._attempts.values())

    @property
    def refused(self) -> int:
        """The number of images whose last prefetch failed because a data store or the cache had no space for them."""
        return sum(attempt.why == "no_space" for attempt in self._attempts.values())

    def _describe_failed_rescues(self) -> str | None:
        """Return a status message if images have their only data in this gateway's cache, and no store takes them."""
        errors = [attempt.error for attempt in self._attempts.values() if attempt.is_rescue and attempt.error]
        if not errors:
            return None
        return (
            f"this gateway's cache has the only data of {counted(len(errors), 'image')}, and they can't be copied into "
            f"a store: {errors[0]}. They stay until that works; `zonegw cache list` shows them"
        )

    def is_running(self, uuid: str) -> bool:
        return uuid in self._running

    def missing_reason(self, build: Build) -> tuple[Why, str] | None:
        """Return why this zone can't serve the build's data, with the last fetch error if any; None if it can."""
        if build.lack is None:
            return None
        if build.is_superseded:
            return "superseded", ""
        attempt = self._attempts.get(build.uuid)
        is_final = build.lack in ("lost", "withdrawn")
        if attempt and not is_final:
            return attempt.why, attempt.error
        return build.lack, ""

    def limits(self) -> list[Limit]:
        """Return the limits on pinned data and on the fetches that operators have queued."""
        pins = Limit(
            "pinned_bytes",
            "bytes for pinned images (limits.data_pinned_max_bytes)",
            self._use_of_pins,
            refused="no further image is pinned in the data cache",
            remedy="unpin images with `zonegw cache unpin`, or raise the limit",
        )
        queue = Limit(
            "prefetch_queue",
            "places for queued fetches (limits.prefetch_queue_max)",
            lambda: Use(len(self._cached.requested()), self._limits.prefetch_queue_max),
            refused="no further image can be queued for the data cache",
            remedy="clear the queue with `openstack cached image clear --queue`, or raise the limit",
        )
        return [pins, queue]

    def _use_of_pins(self) -> Use:
        """Return the size of the pinned images, without the superseded builds that make way for a new pin."""
        superseded = filter(None, map(self._cached.get, self._superseded))
        evictable = sum(known.size for known in superseded if known.pinned == POLICY)
        return Use(self._cached.pinned_bytes - evictable, self._limits.data_pinned_max_bytes)

    # What to fetch.

    def request_fetch(self, uuid: str, size: int) -> None:
        """Queue a fetch of the image for an operator.

        It survives a restart. Raises Unavailable if the queue is full.
        """
        if len(self._cached.requested()) >= self._limits.prefetch_queue_max:
            raise Unavailable("too many images wait to be fetched (limits.prefetch_queue_max)")
        self._cached.request_fetch(uuid, size)
        self._attempts.pop(uuid, None)
        self.scan()

    def scan(self) -> None:
        """Wake the worker that scans the catalogue for images to prefetch."""
        self._scan_due.set()

    def image_changed(self, image: Image) -> None:
        """Request a new scan if this changed or deleted image may matter to prefetch."""
        if image["visibility"] in SCOPES or image["uuid"] in (self.builds or ()) or self._cached.get(image["uuid"]):
            self.scan()

    def follow(self, uuid: str) -> None:
        """Request a prefetch scan if another gateway's change of this image may affect this gateway's cache."""
        if self._cached.get(uuid) is not None:
            self.scan()
        elif self._config.cache.prefetch is not None and (image := self._catalogue.get(self._store.read(), uuid)):
            self.image_changed(image)

    def _on_position(self, _position: Position, _age_s: float) -> None:
        holds = holds_public(self._config, self._store.committed())
        if self._holds_public != holds:
            self._holds_public = holds
            self.scan()

    def handlers(self) -> Handlers:
        return {Seeded: self._note_seeded}

    async def _note_seeded(self, step: Seeded) -> None:
        self._seeded.add(step.uuid)
        self._wake.set()

    def _retry(self, *reasons: Why) -> None:
        for attempt in self._attempts.values():
            if attempt.why in reasons:
                attempt.due_at = 0.0
                attempt.backoff.reset()
        self._wake.set()

    def target(self, image: Image) -> Target | Why:
        holds = holds_public(self._config, self._store.committed())
        return builds.target_of(image, self._config, holds_public=holds)

    def _due_target(self, image: Image) -> Target | None:
        """Return where this gateway still has to prefetch the image's data to, or None if there is nothing to do."""
        target = self.target(image)
        places = {(location["zone"], location["store"]) for location in image["locations"]}
        zones = {zone for zone, _ in places}
        if not isinstance(target, Target) or image["status"] != "active" or not zones - {self._zone}:
            return None
        if target.is_default and (image["os_hidden"] or self._zone in replicas.of(image)):
            return None
        if target.is_store:
            is_there = (self._zone, target.store) in places or (target.is_default and self._zone in zones)
            return None if is_there or not self._store.is_writable else target
        known = self._cached.get(image["uuid"])
        rules = self._config.cache.prefetch
        is_again = rules is not None and rules.again and not self._cache.has(image["locations"])
        return target if self._zone not in zones and (known is None or not known.prefetched or is_again) else None

    def _wants_copy(self, image: Image) -> bool:
        """Return whether to keep the image's prefetched copy.

        That is so if the settings still select the image, and the same store has no permanent copy of it.
        """
        target = self.target(image)
        own = prefetched.in_zone(image, self._zone)
        here = (
            location
            for location in image["locations"]
            if location["zone"] == self._zone and prefetched.is_permanent(image, location)
        )
        return isinstance(target, Target) and not (own and any(location["store"] == own["store"] for location in here))

    def _is_wanted(self, image: Image) -> bool:
        return self._pins.is_due(image) or self._due_target(image) is not None

    # Background.

    def workers(self, copier: Copier) -> Workers:
        """Return the workers that scan the catalogue, fetch the wanted images and, at the leader, manage the copies."""
        workers = {
            "prefetch": Worker(partial(self._start_fetches, copier), wake=self._wake, scope=self._fetching),
            "prefetch scan": Worker(self._scan_and_rest, self._limits.prefetch_scan_s, self._scan_due),
        }
        if self._store.is_writable:
            workers["spare copies"] = self.spare.worker(self._wants_copy)
        return workers

    @asynccontextmanager
    async def _fetching(self) -> AsyncIterator[None]:
        """Hold the task group of the running fetches, which are cancelled when the block fails or is cancelled."""
        self._running.clear()
        async with asyncio.TaskGroup() as self._fetches:
            yield

    async def _start_fetches(self, copier: Copier) -> Due | None:
        while self._seeded:
            uuid = self._seeded.pop()
            await copier.interrupt(uuid)
            self._attempts.pop(uuid, None)
            self.scan()
        while due := self._next():
            self._running.add(due)
            self._fetches.create_task(self._store.writer(self._attempt_fetch, copier, due))
        return Due(min(self._limits.prefetch_retry_min_s, _POLL_MAX_S)) if self._attempts else None

    # Scanning.

    async def _scan_and_rest(self) -> None:
        began = time.thread_time()
        await self._scan_once()
        self._wake.set()
        await _SCAN_PACE.rest(time.thread_time() - began)

    async def _scan_once(self) -> None:
        self._cache.drop_useless_parts()
        found = {build.uuid: build for build in builds.ranked(await self._read_builds())}
        rollouts = self._predecessors.rollouts(self._store.read())
        needed = {rollout.predecessor.row["uuid"]: rollout for rollout in rollouts if rollout.needs_predecessor}
        self._replaced = {
            successor["uuid"]: predecessor["size"] or 0
            for rollout in needed.values()
            if (successor := rollout.decision.successor) and (predecessor := rollout.predecessor.image)
        }
        superseded = [uuid for uuid, build in reversed(found.items()) if build.is_superseded and uuid not in needed]
        if superseded != self._superseded or found.keys() != (self.builds or {}).keys():
            self._retry("no_space")
        self.builds = found
        self._superseded = superseded
        due = [*self._pins.reconcile(self.target, needed), *(uuid for uuid, build in found.items() if build.is_due)]
        self._attempts = {uuid: self._attempts.get(uuid) or self._first_attempt(uuid) for uuid in due}
        self.spare.note_scan(list(reversed(found)), superseded, needed.keys())

    def _first_attempt(self, uuid: str) -> _Attempt:
        limits = self._limits
        image = self._catalogue.get(self._store.read(), uuid)
        target = self._due_target(image) if image and self._cached.get(uuid) is None else None
        delay_s = limits.prefetch_delay_s if target and target.is_default else 0
        backoff = Backoff(limits.prefetch_retry_min_s, min(_RETRY_MAX_S, limits.prefetch_scan_s))
        return _Attempt(backoff, time.monotonic() + delay_s)

    async def _read_builds(self) -> list[Build]:
        """Return a summary of the public images, and of other images that the prefetch rule covers, newest first.

        Rows are read in bounded batches, so that clients are served in between.
        """
        rules = self._config.cache.prefetch
        found = list[Build]()
        after = None
        scopes = [SCOPES[name] for name in {"public", *(rules.visibility if rules else ())}]
        reads_all = rules is not None or holds_public(self._config, self._store.read())
        while reads_all or len(found) < public_images.IMAGES_MAX:
            walker = listing.walk(self._store.read(), scopes, "created_at", reverse=True, after=after)
            chunk = list(islice(walker, self._limits.list_chunk_rows))
            del walker
            for _, uuid in chunk:
                with skip_bad_record(f"image {uuid}"):
                    image = self._catalogue.get(self._store.read(), uuid)
                    if image:
                        found.append(self._build(image))
            if len(chunk) < self._limits.list_chunk_rows:
                break
            after = chunk[-1][0]
            await asyncio.sleep(0)
        return found

    def _build(self, image: Image) -> Build:
        read = self._store.read()
        uuid = image["uuid"]
        target = self.target(image)
        is_due = self._due_target(image) is not None
        lack: Why | None = None
        if withdrawals.has(read, uuid):
            lack = "withdrawn"
        elif not self._predecessors.holds(read, image):
            is_lost = not any(
                location["zone"] != self._zone and location["status"] == "active" for location in image["locations"]
            )
            needs_repair = any(location["zone"] == self._zone for location in image["locations"])
            is_coming = is_due or self._zone in replicas.of(image)
            if is_lost:
                lack = "lost"
            elif needs_repair:
                lack = "failed"
            elif is_coming:
                lack = "fetching"
            elif isinstance(target, Target):  # the data were evicted
                lack = "no_space"
            else:
                lack = target
        is_superseded = image["os_hidden"] or image["status"] != "active" or former_names.is_superseded(read, uuid)
        return Build(
            uuid,
            image["number"],
            image["owner"],
            image["name"] or "",
            builds.kind_of(image),
            image["size"] or 0,
            image["created_at"],
            public_images.is_base_image(image),
            is_superseded,
            is_due,
            lack,
            public_images.architecture(image),
        )

    # Fetching.

    def _is_superseded(self, uuid: str) -> bool:
        build = (self.builds or {}).get(uuid)
        return build is not None and build.is_superseded

    def _next(self) -> str | None:
        """Return the UUID of the next image to fetch, or None if none can start now.

        A superseded build starts only while nothing else runs, so that a new build finds a free slot.
        """
        now = time.monotonic()
        if len(self._running) >= self._limits.prefetch_running_max:
            return None
        for uuid, attempt in self._attempts.items():
            is_ready = uuid not in self._running and attempt.due_at <= now
            if is_ready and not (self._running and self._is_superseded(uuid)):
                return uuid
        return None

    async def _attempt_fetch(self, copier: Copier, uuid: str) -> None:
        attempt = self._attempts.get(uuid) or self._first_attempt(uuid)
        attempt.due_at = float("inf")
        try:
            with skip_bad_record(f"image {uuid}"):
                if image := self._catalogue.get(self._store.read(), uuid):
                    await self._fetch(copier, image, attempt)
            self._cached.cancel_request(uuid)
            self.scan()
        except (GatewayError, OSError) as error:
            is_transient = isinstance(error, Unavailable | OutcomeUnknown | OSError) or self._is_superseded(uuid)
            why: Why = "unreachable" if isinstance(error, ZoneDown) else "failed"
            attempt.why = "no_space" if isinstance(error, StorageFull) else why
            if attempt.error != str(error):
                log = logger.info if is_transient else logger.warning
                log("image %s can't be prefetched now, will retry: %s", uuid, error)
            attempt.error = str(error)
        finally:
            attempt.due_at = min(attempt.due_at, time.monotonic() + attempt.backoff.next_s())
            self._running.discard(uuid)
            self._wake.set()

    async def _fetch(self, copier: Copier, image: Image, attempt: _Attempt) -> None:
        uuid = image["uuid"]
        size = image["size"]
        target = self._due_target(image)
        attempt.is_rescue = self._cache.awaiting_rescue(uuid) is not None
        if not self._is_wanted(image):
            return None
        if size is None:
            raise Conflict("the registry has no size for the image, so its data can't be fetched")
        if await self._pins.rescue(copier, image):
            return None
        if target and target.place is Place.PREFETCHED_COPY:
            if self._is_superseded(uuid) and prefetched.get(self._store.read(), uuid):
                raise StorageFull("this superseded image was evicted to free space, and is not prefetched again")
            try:
                async with self.spare.space_for(image, target.store, self._replaced.get(uuid, 0), copier):
                    if attempt.why == "no_space" or self._link.up:
                        attempt.why = "fetching"
                    return await copier.ensure_copy(uuid, target.store, is_prefetched=True)
            except StorageFull:
                if not self._pins.is_due(image):  # else an operator wants the image cached, so fall back to the cache
                    raise
                target = None
        if target and target.is_store:
            return await copier.ensure_copy(uuid, target.store)
        is_final = target is not None and self._admit_to_cache(uuid, size, target)
        if attempt.why == "no_space" or self._link.up:
            attempt.why = "fetching"
        opened = await self._cache.open(uuid, image["locations"], wanted=False)
        if isinstance(opened, Fetch):
            await opened.until_verified()
        if is_final and self._cache.has(image["locations"]):  # else the image lost them meanwhile
            self._cached.mark_prefetched(uuid, size)
        return None

    def _admit_to_cache(self, uuid: str, size: int, target: Target) -> bool:
        """Check that the data cache has space for the image, and pin the image if `target` requires it.

        Returns False if the image can't be pinned until the earlier build that it replaces is unpinned. Raises
        StorageFull.
        """
        known = self._cached.get(uuid)
        if target.place is Place.CACHE:
            if not ((known and known.asked) or self._cache.has_free_space(size)):
                raise StorageFull(
                    "the data cache has no free space for the image (limits.data_cache_max_bytes, or its disk)"
                )
        elif not self._cached.is_pinned(uuid):
            self._pins.unpin_superseded(size, [] if self._is_superseded(uuid) else self._superseded)
            try:
                self._cache.pin(uuid, size, POLICY)
            except Conflict as error:
                if uuid not in self._replaced or size > self._limits.data_cache_max_bytes:
                    raise StorageFull(error.message) from None
                return False
        return True
