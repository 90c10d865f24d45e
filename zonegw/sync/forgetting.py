"""Forgetting: the zone's leader removes the projects that no longer use a zone with `registry.learn_tenants`.

A project's idle time counts only while the zone follows the changefeed. It is measured in periods of a worker, so
neither a partition nor a step of any clock adds to it. An idle project leaves in three stages:

1. It is stored as requested instead of held, so that new requests wait for the leader, which then keeps the project.
2. One period later, when earlier requests have ended, its images are dropped while the changefeed is closed.
3. Its row is deleted, and the changefeed is reopened without it.

Until the last stage the changefeed includes the project. So after a crash, the gateway simply loads it again.
"""

import logging
from collections.abc import AsyncGenerator, Callable, Set
from contextlib import aclosing
from itertools import islice

from raftreg.protocol.feed_filter import PROJECTS_MAX, FeedFilter
from raftreg.service.limit_use import Limit, Use
from raftreg.service.workers import Worker
from raftreg.state.encoding.index_definitions import zones_of
from zonegw.blobs.ledger import Ledger, trash
from zonegw.database import learnt_projects, listing, queue_shares, replicas, schema
from zonegw.database.catalogue import key_of
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.records import Image
from zonegw.sync.intake import DataLifecycle
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

REVIEW_PERIOD_S = 600.0
"""The interval at which the leader looks for idle projects."""
IDLE_MAX_S = 30 * 86_400.0
"""The idle time after which a project is forgotten."""
IDLE_MIN_S = 86_400.0
"""The idle time after which a project can be forgotten early, because the zone is short of room."""
# Above this share of the limit, the longest idle projects are forgotten early. It is below the limit's warning.
_CROWDED_SHARE = 0.6
# The projects that one review changes: 72,000 a day, which is seven times the limit.
_REVIEW_PROJECTS_MAX = 500
# The total length of the project IDs: half of the request body that the registry accepts by default.
_PROJECTS_MAX_BYTES = 512 << 10
ROUND_IMAGES = 2000
"""The images that are dropped before the changefeed resumes."""


def choose_idle(idle_s: dict[str, float], surplus: int) -> list[str]:
    """Return the projects to forget, longest idle first, if the zone wants to lose `surplus` projects for room."""
    ranked = sorted(idle_s, key=idle_s.__getitem__, reverse=True)
    return [
        project
        for rank, project in enumerate(ranked)
        if idle_s[project] >= (IDLE_MIN_S if rank < surplus else IDLE_MAX_S)
    ]


class Forgetting:
    """Finds the learnt projects that have stopped using this zone, and drops their images from the catalogue.

    Only metadata go, and only of images that have no data here.
    """

    def __init__(self, db: Database, uplink: Uplink, ledger: Ledger, data: DataLifecycle) -> None:
        self._db = db
        self._store = db.store
        self._catalogue = db.catalogue
        self._config = db.config
        self._uplink = uplink
        self._ledger = ledger
        self._data = data
        # The projects of stage 1 and of stage 2, and those of stage 2 that have lost images already.
        self._leaving: set[str] = set()
        self._due: set[str] = set()
        self._incomplete: set[str] = set()

    @property
    def has_work(self) -> bool:
        """Whether the changefeed must be closed for `drop_some`."""
        return bool(self._due)

    def room(self, txn: Txn) -> tuple[int, int]:
        """Return the number of learnt projects and its limit, which is lower if the projects have long IDs."""
        count, size_bytes = learnt_projects.size(txn)
        limit = max(0, PROJECTS_MAX - self._config.limits.tenants_max)  # some room is kept for `registry.tenants`
        return count, min(limit, count * _PROJECTS_MAX_BYTES // size_bytes) if size_bytes else limit

    def limit(self) -> Limit:
        """Return the limit on the number of learnt projects."""

        def read() -> Use | None:
            txn = self._store.committed()
            return Use(*self.room(txn)) if learnt_projects.is_partial(txn) else None

        return Limit(
            "learnt_projects",
            "places for projects (registry.learn_tenants)",
            read,
            refused="further projects can't list their images in this zone",
            remedy="delete the images that departed projects have left in this zone, so that it forgets them, or "
            "switch registry.learn_tenants off",
        )

    def keep(self, txn: Txn, project: str) -> bool:
        """Record that a requested or held project uses the zone now, and stop its removal if that has begun.

        Returns whether some of its images were dropped already, so that it must be loaded again.
        """
        learnt_projects.record_use(txn, project)
        is_incomplete = project in self._incomplete
        if not is_incomplete and (project in self._leaving or project in self._due):
            learnt_projects.put(txn, project, held=True)
        self._end_removal(project)
        return is_incomplete

    def reset(self) -> None:
        """Stop all removals, because the zone has stopped or begun to load projects on demand."""
        for project in self._leaving | self._due:
            self._end_removal(project)

    def _end_removal(self, project: str) -> None:
        self._leaving.discard(project)
        self._due.discard(project)
        self._incomplete.discard(project)

    # Finding idle projects.

    def worker(self, on_work: Callable[[], None]) -> Worker:
        """Return the worker that counts idle time and finds idle projects. It calls `on_work` if `has_work`."""

        async def step() -> None:
            await self._review()
            if self.has_work:
                on_work()

        return Worker(step, REVIEW_PERIOD_S, waits_first=True)

    def _can_observe_use(self) -> bool:
        """Return whether the zone loads projects on demand, and is connected."""
        return learnt_projects.is_partial(self._store.read()) and self._uplink.up and self._db.feed_state.is_current

    async def _review(self) -> None:
        if not self._can_observe_use():
            return
        self._due |= self._leaving
        self._leaving = set()
        with self._store.transaction() as txn:
            learnt_projects.advance_clock(txn, REVIEW_PERIOD_S)
            idle_s = learnt_projects.idle_times(txn)
            count, limit = self.room(txn)
        for project in self._config.tenants:
            idle_s.pop(project, None)
        surplus = count - len(self._due) - int(_CROWDED_SHARE * limit)
        for project in choose_idle(idle_s, surplus)[:_REVIEW_PROJECTS_MAX]:
            is_in_use = await self._has_anything_here(project)
            with self._store.transaction() as txn:
                if not learnt_projects.is_held(txn, project) or learnt_projects.idle_s(txn, project) < idle_s[project]:
                    continue
                if is_in_use:
                    learnt_projects.record_use(txn, project)
                else:
                    learnt_projects.put(txn, project, held=False)
                    self._leaving.add(project)
            await self._store.pause()
        await self._store.durable()

    async def _has_anything_here(self, project: str) -> bool:
        """Return whether the project has images, retained copies, or pending or parked writes in this zone."""
        read = self._store.read()
        if any(queue_shares.of(read, project)) or trash.retained_usage(read, project).images:
            return True
        async with aclosing(self._pages([listing.owner_scope(project)])) as pages:
            async for images in pages:
                if any(self._is_here(self._store.read(), image) for image in images):
                    return True
        return False

    def _is_here(self, txn: Txn, image: Image) -> bool:
        """Return whether the image is at home here, has or is getting data here, or has writes of this zone."""
        uuid = image["uuid"]
        if any(txn.get(table, key_of(uuid)) is not None for table in (schema.OVERLAY, schema.STAGED, schema.UNSEEN)):
            return True
        return self._ledger.arrivals.may_have(uuid) or self._config.zone in (*zones_of(image), *replicas.of(image))

    async def _pages(self, scopes: list[bytes]) -> AsyncGenerator[list[Image]]:
        """Yield the catalogue's images in these scopes of its index, in pages. Other tasks run between two pages."""
        after = None
        while True:
            read = self._store.read()
            entries = listing.walk(read, listing.with_unlisted(scopes), "id", reverse=False, after=after)
            page = list(islice(entries, self._config.limits.prune_batch_max))
            del entries
            if not page:
                return
            after = page[-1][0]
            yield [image for _, uuid in page if (image := self._catalogue.get(read, uuid))]
            await self._store.pause()

    # Dropping their images.

    async def drop_some(self, revision: int, followed: set[str]) -> None:
        """Drop about ROUND_IMAGES images of idle projects. The changefeed must be closed, and be at `revision`.

        `followed` has the projects of the changefeed's filter. Each project that is now forgotten is removed from it.
        """
        budget = ROUND_IMAGES
        while self._due and budget > 0:
            project = next(iter(self._incomplete or self._due))
            if project not in self._incomplete and await self._has_anything_here(project):
                with self._store.transaction() as txn:
                    self.keep(txn, project)
            else:
                budget -= await self._drop_project(project, revision, followed, budget)
            await self._store.pause()
        await self._store.durable()

    async def _drop_project(self, project: str, revision: int, followed: set[str], images_max: int) -> int:
        """Drop the images that only `project` needs, and then the project; stop after about `images_max` images.

        Returns the number of dropped images. Each call reads from the start, since the changefeed may have added some.
        """
        dropped = 0
        async with aclosing(self._pages(listing.project_scopes(project))) as pages:
            async for images in pages:
                if project not in self._due or dropped >= images_max:
                    return dropped
                with self._store.transaction() as txn:
                    for image in images:
                        if not self._is_needed(txn, image, project, followed):
                            self._incomplete.add(project)
                            for last in self._catalogue.leave_tenant_set(txn, image["uuid"], revision):
                                self._data.image_missing(txn, last)
                            dropped += 1
        if project in self._due:
            with self._store.transaction() as txn:
                learnt_projects.forget(txn, project)
            followed.discard(project)
            self._end_removal(project)
            logger.info("project %r no longer uses this zone: its images are loaded again at its next request", project)
        return dropped

    def _is_needed(self, txn: Txn, image: Image, leaving: str, followed: Set[str]) -> bool:
        """Return whether the changefeed still includes the registry's version of the image without `leaving`."""
        registered = self._catalogue.registered(txn, image["uuid"])
        if registered is None:  # its create is pending here
            return True
        others = {project for project in (registered["owner"] or "", *registered["members"]) if project in followed}
        return FeedFilter(tenants=frozenset(others - {leaving}), zone=self._config.zone).shows(registered)
