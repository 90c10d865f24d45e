"""Lets a request at any gateway wait until the leader has loaded a project's images (`registry.learn_tenants`)."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from raftreg.service.backoff import Backoff
from raftreg.state.validators.image_rules import MEMBER_CHARS_MAX
from zonegw.blobs.steps import Result, SendStep, Step
from zonegw.database import learnt_projects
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


class HeldProjects:
    """The interface through which requests make sure that a catalogue with `registry.learn_tenants` holds a project.

    `take` runs a step on this gateway's `store`, and `ask` sends a step to the current leader.
    """

    def __init__(self, store: Store, take: SendStep, ask: SendStep) -> None:
        self._store = store
        self._take = take
        self._ask = ask

    async def note(self, project: str) -> None:
        """Request that the project's images be loaded, without waiting for them.

        A failure is ignored: the project's next request tries again.
        """
        if self._missing_projects([project]) and not learnt_projects.is_requested(self._store.committed(), project):
            with suppress(GatewayError, TimeoutError):
                async with asyncio.timeout(_NOTE_MAX_S):
                    await self._run_at_leader(LearnProjects([project]))

    async def require(self, projects: list[str]) -> None:
        """Wait until readers see all images of the projects. Raises Degraded, Unavailable, StorageFull."""
        now = asyncio.get_running_loop().time
        backoff = Backoff(_POLL_MIN_S, _POLL_MAX_S)
        deadline = now() + _WAIT_MAX_S
        polls = 0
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
