"""Learning: how the zone's leader adds projects to a catalogue with `registry.learn_tenants`.

The changefeed is closed while images are read, and opened again at its old position with the wider filter. The images
are from that position or later, so no change is missed, and none that the feed has deleted comes back.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable
from itertools import islice

from raftreg.protocol.feed_filter import EVERY_ZONE, PARTS_MAX, PROJECTS_MAX, ZONE_LEVEL
from zonegw.blobs.steps import Handlers, Step
from zonegw.config.gateway import Config
from zonegw.database import learnt, level
from zonegw.database.store import Store
from zonegw.errors import Degraded, FeedGone, RegistryAway, RegistryRefused, Unavailable
from zonegw.records import BootstrapChunk, Position
from zonegw.sync.bulk_reads import OnFailure, Part
from zonegw.sync.intake import Intake
from zonegw.sync.registry_images import is_valid
from zonegw.sync.tenant_set import TenantSet
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

# Half of the body that the registry takes by default.
_PROJECTS_MAX_BYTES = 512 << 10
# Of 500 images each, before the changefeed has its turn again.
ROUND_PAGES = 4


class LearnProjects(Step[bool]):
    """Returns whether the registry can be asked now. Otherwise they are learnt when it is back."""

    projects: list[str]


class FindOwners(Step[list[str]]):
    """Of those images, by UUID or number, that the registry has."""

    images: list[str | int]


class OwnsNothing(Step[bool]):
    """Whether the registry says that it has no image of this owner."""

    project: str


class Learning:
    """`is_on` and the filter change in `decide` and `read_some` only, while the changefeed is closed."""

    def __init__(self, config: Config, store: Store, uplink: Uplink, intake: Intake, tenants: TenantSet) -> None:
        self._config = config
        self._store = store
        self._uplink = uplink
        self._intake = intake
        self._tenants = tenants
        self.is_on = config.learn_tenants and learnt.is_partial(store.read())
        found = learnt.projects(store.read())
        self._followed = frozenset(project for project, is_held in found.items() if is_held)
        self._new = [project for project, is_held in found.items() if not is_held]
        self._parts: deque[Part] = deque()
        self._listener: Callable[[], None] = lambda: None
        self._follow_new()

    def on_work(self, listener: Callable[[], None]) -> None:
        """Call `listener()` when a project is asked for."""
        self._listener = listener

    @property
    def has_work(self) -> bool:
        """Whether the changefeed should be closed."""
        return self._is_possible() != self.is_on or (self.is_on and bool(self._new or self._parts))

    def _is_possible(self) -> bool:
        return self._config.learn_tenants and self._level() >= ZONE_LEVEL

    def _level(self) -> int:
        return self._uplink.level or level.in_force(self._store.committed())

    def decide(self) -> None:
        """Choose what the catalogue is to hold: all images below the feature level. Raises RegistryAway."""
        if not self._config.learn_tenants:
            return
        if not self._level():
            raise RegistryAway("the registry was not reached yet")
        self.is_on = self._is_possible()
        self._tenants.want(frozenset([learnt.MARK] if self.is_on else []))
        if self.is_on:
            self._add(list(self._config.tenants))
        else:
            logger.warning("registry.learn_tenants needs `raftreg level raise`; until then this zone holds all images")
        self._follow_new()

    def _follow_new(self) -> None:
        self._parts.extendleft(part for project in self._new for part in _parts_of(project))
        self._followed = self._followed.union(self._new)
        self._new = []
        if self._config.learn_tenants:
            self._uplink.want(self._followed if self.is_on else None)

    # Reading images.

    async def bootstrap(self, on_failure: OnFailure) -> AsyncIterator[BootstrapChunk]:
        """All images that the catalogue is to hold."""
        zone = self._config.zone
        parts = deque([Part("visibility", "public"), Part("visibility", "community"), Part("held_by", EVERY_ZONE)])
        parts += [Part("home_zone", zone), Part("held_by", zone)]
        parts += (part for project in self._followed for part in _parts_of(project))
        while parts:
            chunk, done, after = await self._page(parts, on_failure)
            yield chunk
            _advance(parts, done, after)

    async def read_some(self, position: Position) -> None:
        """Read images of new projects into a catalogue at `position`. A large project holds up no small one."""
        for _ in range(ROUND_PAGES):
            if not (self.is_on and self._is_possible() and (self._new or self._parts)):
                return
            self._follow_new()
            chunk, done, after = await self._page(self._parts)
            if chunk["start"][0] != position[0]:
                raise FeedGone(f"epoch {chunk['start'][0]} instead of {position[0]}")
            if chunk["start"] < position:
                raise RegistryAway(f"the registry is at {chunk['start']}, and this zone knows changes up to {position}")
            self._intake.images(chunk["images"], chunk["start"][1])
            projects = [part.value for part in self._parts]
            with self._store.transaction() as txn:
                for project in set(projects[:done]).difference(projects[done:]):
                    learnt.put(txn, project, held=True)
                    logger.info("this zone holds the images of project %r from now on", project)
            _advance(self._parts, done, after)
            await self._store.durable()

    async def _page(self, parts: deque[Part], on_failure: OnFailure | None = None) -> tuple[BootstrapChunk, int, str]:
        chunk, done, after = await self._uplink.bulk.selection(list(islice(parts, PARTS_MAX)), on_failure)
        chunk["images"] = [image for image in chunk["images"] if not is_valid(image) or self._uplink.shows(image)]
        return chunk, done, after

    # Steps.

    def handlers(self) -> Handlers:
        return {LearnProjects: self._learn, FindOwners: self._find_owners, OwnsNothing: self._owns_nothing}

    async def _learn(self, step: LearnProjects) -> bool:
        read = self._store.read()
        new = [project for project in step.projects if not learnt.is_asked_for(read, project)]
        count, size_bytes = learnt.size(read)
        room = PROJECTS_MAX - self._config.limits.tenants_max - count  # some is kept for `registry.tenants`
        if new and (len(new) > room or size_bytes > _PROJECTS_MAX_BYTES):
            raise Unavailable(
                f"this zone holds the images of {count} projects, and takes no more: use another zone, or ask the "
                "operator to switch registry.learn_tenants off"
            )
        self._add(new)
        return self._uplink.up

    def _add(self, projects: list[str]) -> None:
        if new := {project for project in projects if not learnt.is_asked_for(self._store.read(), project)}:
            with self._store.transaction(reserved=True) as txn:
                for project in new:
                    learnt.put(txn, project, held=False)
            self._new += new
            self._listener()

    async def _find_owners(self, step: FindOwners) -> list[str]:
        text = "this zone does not hold that image, and can't ask the registry now: try again when it is back"
        if not self._uplink.up:
            raise Degraded(text)
        try:
            owners = await asyncio.gather(*map(self._uplink.bulk.owner, step.images))
        except (RegistryAway, RegistryRefused) as error:
            raise Degraded(text, cause=error) from error
        return [owner for owner in set(owners) if owner]

    async def _owns_nothing(self, step: OwnsNothing) -> bool:
        if not self._uplink.up:
            return False
        try:
            chunk, _, _ = await self._uplink.bulk.selection([Part("owner", step.project)])
        except (RegistryAway, RegistryRefused):
            return False
        return not chunk["images"]


def _parts_of(project: str) -> list[Part]:
    return [Part("owner", project), Part("member", project)]


def _advance(parts: deque[Part], done: int, after: str) -> None:
    """Drop the parts that are `done`. The next one, if it was read up to `after`, goes on last."""
    for _ in range(done):
        parts.popleft()
    if after:
        parts.append(parts.popleft()._replace(after=after))
