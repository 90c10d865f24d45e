"""Lets a request at any gateway wait until the leader has loaded a project's images (`registry.learn_tenants`).

Each gateway also reports to the leader which projects it serves, so that these are not forgotten.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from raftreg.service.backoff import Backoff
from raftreg.service.workers import Delays, Worker, Workers
from raftreg.state.validators.image_rules import MEMBER_CHARS_MAX
from zonegw.blobs.cache.cached_images import CachedImages
from zonegw.blobs.steps import Result, SendStep, Step
from zonegw.database import learnt_projects
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Store
from zonegw.errors import Degraded, GatewayError, NotLeader, OutcomeUnknown, Unavailable
from zonegw.sync.learning import FindOwners, LearnProjects, OwnsNothing

# The longest wait for a project: enough for some hundred thousand images. Clients and balancers hardly wait longer.
_WAIT_MAX_S = 120.0
_POLL_MIN_S = 0.02
_POLL_MAX_S = 0.25
# After this many polls, the request to the leader is repeated, to check that the link is still up.
_POLLS_PER_REQUEST = 8
# The timeout of `note`: a read must not hang when the disk does.
_NOTE_MAX_S = 1.0
USE_PERIOD_S = 3600.0
"""A gateway reports a project's use at most once in this time. It must be far below `forgetting.IDLE_MIN_S`."""
_REPORT_PROJECTS_MAX = 500
_REPORT_RETRY = Delays(1.0, 60.0)


class HeldProjects:
    """The interface through which requests make sure that a catalogue with `registry.learn_tenants` holds a project.

    `take` runs a step on this gateway's `store`, and `ask` sends a step to the current leader. `cached` has the
    images in this gateway's data cache.
    """

    def __init__(self, store: Store, take: SendStep, ask: SendStep, cached: CachedImages) -> None:
        self._store = store
        self._take = take
        self._ask = ask
        self._cached = cached
        # The learnt projects that were served in this period, and those of them that the leader doesn't know of yet.
        self._used: set[str] = set()
        self._unreported: set[str] = set()
        self._report_due = asyncio.Event()

    def note_use(self, project: str) -> None:
        """Keep the project in the catalogue, if it is there, because this gateway serves it."""
        if project not in self._used and learnt_projects.is_requested(self._store.committed(), project):
            self._used.add(project)
            self._unreported.add(project)
            self._report_due.set()

    def workers(self) -> Workers:
        """Return the workers that report this gateway's projects to the leader."""
        return {
            "project use": Worker(
                self._report_use, wake=self._report_due, retry_on=(GatewayError,), retry=_REPORT_RETRY
            ),
            "cached projects": Worker(self._begin_period, USE_PERIOD_S),
        }

    async def _report_use(self) -> None:
        while projects := sorted(self._unreported)[:_REPORT_PROJECTS_MAX]:
            read = self._store.committed()
            if learnt := [project for project in projects if learnt_projects.is_requested(read, project)]:
                await self._run_at_leader(LearnProjects(learnt))
            self._unreported.difference_update(projects)

    async def _begin_period(self) -> None:
        """Let each project's next request be reported again, and report the projects that can use cached data."""
        self._used.clear()
        if not learnt_projects.is_partial(self._store.committed()):
            return
        for cached in self._cached.all():
            with skip_bad_record(f"cached image {cached.uuid}"):
                image = self._cached.find(cached.uuid)
                if image is not None and image["visibility"] in ("private", "shared"):
                    for project in (image["owner"] or "", *image["members"]):
                        self.note_use(project)
            await asyncio.sleep(0)

    async def note(self, project: str) -> None:
        """Request that the project's images be loaded, without waiting for them.

        A failure is ignored: the project's next request tries again.
        """
        # A project that is requested but not held may be about to be forgotten, which the leader must stop first.
        is_known_to_leader = project in self._used and learnt_projects.is_requested(self._store.committed(), project)
        self.note_use(project)
        if not is_known_to_leader and self._missing_projects([project]):
            with suppress(GatewayError, TimeoutError):
                async with asyncio.timeout(_NOTE_MAX_S):
                    await self._run_at_leader(LearnProjects([project]))

    async def require(self, projects: list[str]) -> None:
        """Wait until readers see all images of the projects. Raises Degraded, Unavailable, StorageFull."""
        now = asyncio.get_running_loop().time
        backoff = Backoff(_POLL_MIN_S, _POLL_MAX_S)
        deadline = now() + _WAIT_MAX_S
        polls = 0
        for project in projects:
            self.note_use(project)
        while missing := self._missing_projects(projects):
            if polls % _POLLS_PER_REQUEST == 0 and not await self._run_at_leader(LearnProjects(missing)):
                raise Degraded(
                    "this zone does not hold the project's images yet, and can't reach the registry now. Public "
                    "images (list them with --public, or visibility=public) and images created in this zone can be "
                    "used by their ID; for other images, try again later"
                )
            if now() > deadline:
                raise Unavailable("this zone is still receiving the project's images: try again")
            polls += 1
            await asyncio.sleep(backoff.next_s())

    async def require_owners(self, images: list[str | int]) -> None:
        """Wait until readers see all images of the projects that own `images`, which are given by UUID or number."""
        await self.require(await self._run_at_leader(FindOwners(images)))

    async def require_owned(self, project: str) -> None:
        """Wait until readers see all images that the project owns.

        If the registry confirms that the project owns no image, the project is not added to the catalogue, because its
        ID may be mistyped.
        """
        self.note_use(project)
        if self._missing_projects([project]) and not await self._run_at_leader(OwnsNothing(project)):
            await self.require([project])

    def _missing_projects(self, projects: Iterable[str]) -> list[str]:
        read = self._store.committed()
        if not learnt_projects.is_partial(read):
            return []
        return [project for project in projects if _can_own(project) and not learnt_projects.is_held(read, project)]

    async def _run_at_leader(self, step: Step[Result]) -> Result:
        if self._store.is_writable:  # `ask` would wait for a leadership transfer, which waits for this request
            with suppress(NotLeader, OutcomeUnknown):
                return await self._take(step)
        return await self._ask(step)


def _can_own(project: str) -> bool:
    return 0 < len(project) <= MEMBER_CHARS_MAX and project.encode(errors="replace").decode() == project
