"""Learning: the zone's leader reads images by project, through the registry's indexes.

It adds projects to the catalogue on demand if `registry.learn_tenants` is set, and those of a restricted zone's list.

The changefeed is closed while images are read, and is reopened at its old position with the wider filter. The images
are from that position or later, so no change is missed, and no image that the feed has deleted reappears.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable
from itertools import islice

from raftreg.protocol.feed_filter import PARTS_MAX
from raftreg.service.workers import Worker
from raftreg.state.images.zone_lookups import lookups_of_projects, lookups_of_zone
from zonegw.blobs.steps import Handlers, Step
from zonegw.config.gateway import Config
from zonegw.database import learnt_projects
from zonegw.database.store import Store
from zonegw.errors import Degraded, FeedGone, RegistryAway, RegistryRefused, Unavailable
from zonegw.records import BootstrapChunk, Position
from zonegw.sync.bulk_reads import OnFailure, Part
from zonegw.sync.forgetting import Forgetting
from zonegw.sync.intake import Intake
from zonegw.sync.own_restriction import OwnRestriction
from zonegw.sync.registry_images import is_valid
from zonegw.sync.tenant_set import TenantSet
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

# The pages, of up to 500 images each, that are read before the changefeed resumes.
ROUND_PAGES = 4


class LearnProjects(Step[bool]):
    """A request to the zone's leader to load these projects' images into the catalogue, or to keep them there.

    The result is whether all are held or the registry is reachable. Otherwise the images are loaded once it is.
    """

    projects: list[str]


class FindOwners(Step[list[str]]):
    """A request to the zone's leader to look up the owners of these images, given by UUID or number, in the
    registry.
    """

    images: list[str | int]


class OwnsNothing(Step[bool]):
    """A request to the zone's leader to check that the project owns no image. The result is False if the lookup
    fails.
    """

    project: str


class Learning:
    """The loader that adds projects' images to the catalogue, for `registry.learn_tenants` or a restriction.

    `is_on` is whether projects are loaded on demand. It and the changefeed's filter change only in `decide`,
    `read_some` and `run_round`, while the feed is closed.
    """

    def __init__(
        self,
        config: Config,
        store: Store,
        uplink: Uplink,
        intake: Intake,
        tenants: TenantSet,
        forgetting: Forgetting,
        restriction: OwnRestriction,
    ) -> None:
        self._config = config
        self._store = store
        self._uplink = uplink
        self._intake = intake
        self._tenants = tenants
        self._forgetting = forgetting
        self.restriction = restriction
        self.is_on = config.learn_tenants and learnt_projects.is_partial(store.read())
        self._listener: Callable[[], None] = lambda: None
        self._read_stored_projects()
        self._follow_new()

    def _read_stored_projects(self) -> None:
        stored = learnt_projects.projects(self._store.read())
        self._followed = {project for project, is_held in stored.items() if is_held}
        self._new = [project for project, is_held in stored.items() if not is_held]
        self._parts: deque[Part] = deque()
        self._forgetting.reset()

    def on_work(self, listener: Callable[[], None]) -> None:
        """Call `listener()` whenever a project is to be loaded or dropped."""
        self._listener = listener

    def worker(self) -> Worker:
        """Return the worker that finds the projects that no longer use this zone."""
        return self._forgetting.worker(lambda: self._listener())

    @property
    def has_work(self) -> bool:
        """Whether the changefeed must be closed to load or drop projects, or to switch on-demand loading on or off."""
        has_projects = bool(self._new or self._parts) or self._forgetting.has_work
        return self._is_possible() != self.is_on or (self.is_on and has_projects) or self.restriction.has_work

    def _is_possible(self) -> bool:
        return self._config.learn_tenants and not self._uplink.restricted

    def decide(self) -> None:
        """Switch on-demand loading of projects on if it is configured, unless the zone is restricted.

        A restricted zone holds all images that it may read.
        """
        if not self._config.learn_tenants:
            return
        if self.is_on != self._is_possible():
            self.is_on = not self.is_on
            self._read_stored_projects()  # a bootstrap without on-demand loading deletes them
        self._tenants.want(frozenset([learnt_projects.MARK] if self.is_on else []))
        if self.is_on:
            self._add(list(self._config.tenants))
        self._follow_new()

    def _follow_new(self) -> None:
        self._parts.extendleft(Part(*lookup) for lookup in lookups_of_projects(self._new))
        self._followed.update(self._new)
        self._new = []
        if self._config.learn_tenants:
            self._uplink.set_feed_filter(frozenset(self._followed) if self.is_on else None)

    # Reading images.

    def can_bootstrap(self) -> bool:
        """Return whether `bootstrap` finds this zone's images."""
        return self.is_on or self._uplink.restricted is not None

    async def bootstrap(self, on_failure: OnFailure) -> AsyncIterator[BootstrapChunk]:
        """Yield, in pages, the images that a restricted zone, or a catalogue with on-demand loading, must hold.

        These include public and community images, this zone's own images, and those of the listed or requested
        projects.
        """
        restricted = self._uplink.restricted
        projects = sorted(restricted.projects) if restricted else self._followed
        parts = deque(Part(*lookup) for lookup in lookups_of_zone(self._config.zone, projects))
        while parts:
            chunk, done, after = await self._page(parts, on_failure)
            yield chunk
            _advance(parts, done, after)

    async def run_round(self, position: Position) -> None:
        """Do a part of the work for which the changefeed was closed. The catalogue is at `position`."""
        self.restriction.adopt()
        await self.restriction.drop_some(position[1])
        await self.read_some(position)
        if self.is_on and self._is_possible():
            await self._forgetting.drop_some(position[1], self._followed)
            self._follow_new()
        await self.restriction.finish()

    async def read_some(self, position: Position) -> None:
        """Read up to ROUND_PAGES pages of newly added projects' images into the catalogue, which is at `position`.

        Projects take turns, so that a large project doesn't delay a small one.
        """
        for _ in range(ROUND_PAGES):
            if unread := self.restriction.unread:
                done, after = await self._store_page(unread, position)
                _advance(unread, done, after)
            elif self.is_on and self._is_possible() and (self._new or self._parts):
                await self._read_requested(position)
            else:
                return
            await self._store.durable()

    async def _read_requested(self, position: Position) -> None:
        """Read one page of the requested projects' images, and record the projects that are complete then."""
        self._follow_new()
        done, after = await self._store_page(self._parts, position)
        projects = [part.value for part in self._parts]
        with self._store.transaction() as txn:
            for project in set(projects[:done]).difference(projects[done:]):
                learnt_projects.put(txn, project, held=True)
                logger.info("this zone holds the images of project %r from now on", project)
        _advance(self._parts, done, after)

    async def _store_page(self, parts: deque[Part], position: Position) -> tuple[int, str]:
        """Read the next page of `parts` into the catalogue at `position`. Return the arguments for `_advance`."""
        chunk, done, after = await self._page(parts)
        if chunk["start"][0] != position[0]:
            raise FeedGone(f"the registry is in epoch {chunk['start'][0]}, but the catalogue is in epoch {position[0]}")
        if chunk["start"] < position:
            raise RegistryAway(
                f"the registry's peer lags behind: it is at position {chunk['start']}, and this zone knows changes up "
                f"to {position}"
            )
        self._intake.store_images(chunk["images"], chunk["start"][1])
        return done, after

    async def _page(self, parts: deque[Part], on_failure: OnFailure | None = None) -> tuple[BootstrapChunk, int, str]:
        chunk, done, after = await self._uplink.bulk.selection(list(islice(parts, PARTS_MAX)), on_failure)
        chunk["images"] = [image for image in chunk["images"] if not is_valid(image) or self._uplink.shows(image)]
        return chunk, done, after

    # Steps.

    def handlers(self) -> Handlers:
        return {LearnProjects: self._learn, FindOwners: self._find_owners, OwnsNothing: self._owns_nothing}

    async def _learn(self, step: LearnProjects) -> bool:
        new = []
        with self._store.transaction() as txn:
            for project in step.projects:
                if not learnt_projects.is_requested(txn, project):
                    new.append(project)
                elif self._forgetting.keep(txn, project):
                    self._new.append(project)
                    self._listener()
            count, limit = self._forgetting.room(txn)
        if new and count + len(new) > limit:
            raise Unavailable(
                f"this zone holds the images of {count} projects, which is its limit, and forgets only idle projects: "
                "use another zone, or ask the operator to switch registry.learn_tenants off"
            )
        self._add(new)
        return self._uplink.up or all(learnt_projects.is_held(self._store.read(), project) for project in step.projects)

    def _add(self, projects: list[str]) -> None:
        new = {project for project in projects if not learnt_projects.is_requested(self._store.read(), project)}
        if new:
            with self._store.transaction(reserved=True) as txn:
                for project in new:
                    learnt_projects.put(txn, project, held=False)
                    learnt_projects.record_use(txn, project)
            self._new += new
            self._listener()

    async def _find_owners(self, step: FindOwners) -> list[str]:
        message = "this zone does not hold that image, and can't reach the registry to look it up: try again later"
        if not self._uplink.up:
            raise Degraded(message)
        try:
            owners = await asyncio.gather(*map(self._uplink.bulk.owner, step.images))
        except (RegistryAway, RegistryRefused) as error:
            raise Degraded(message, cause=error) from error
        return [owner for owner in set(owners) if owner]

    async def _owns_nothing(self, step: OwnsNothing) -> bool:
        if not self._uplink.up:
            return False
        try:
            chunk, _, _ = await self._uplink.bulk.selection([Part("owner", step.project)])
        except (RegistryAway, RegistryRefused):
            return False
        return not chunk["images"]


def _advance(parts: deque[Part], done: int, after: str) -> None:
    """Update the queue of image selectors after a page was read: remove the first `done`, which are complete.

    If the next was read up to the cursor `after`, it moves to the end, so that the selectors take turns.
    """
    for _ in range(done):
        parts.popleft()
    if after:
        parts.append(parts.popleft()._replace(after=after))
