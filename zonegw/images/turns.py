"""Long reads give way to other requests.

The event loop serves no other request while rows are read. So a list is read in turns of a millisecond, one turn
of a project after another. Only a few lists of one project are in memory at a time, until their answers are complete.
After a turn the project rests while other requests have work, for a multiple of the turn: however many lists it asks
for, others get most of the event loop. While they have no work, the next turn begins at once. A project that has been
quiet may read for the time of one turn without a rest, so that its short lists never wait. A single list of such
a project has its first rests afterwards.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import TypeVar

from raftreg.listeners import precedence
from zonegw.config.limits import Limits

Item = TypeVar("Item")
Result = TypeVar("Result")

# How long a project rests after a turn, as a multiple of that turn.
_REST = 3
# Of such a single list. A usual page takes two, and more on a busy machine.
_GRACE_TURNS = 5
# An iteration of the event loop that took less did nothing for other requests.
_IDLE_S = 0.0001
# For such an iteration, before a rest. The first ones send the project's own answer and read its next request.
_LOOKS = 4


class _Project:
    """The lists of one project: `wanted` of them run or wait. It rests until a time of the performance counter."""

    def __init__(self, lists_running_max: int) -> None:
        self.places = asyncio.Semaphore(lists_running_max)
        self.turn = asyncio.Lock()
        self.rests_until = 0.0
        self.grace_turns = 0  # that may still begin during a rest
        self.wanted = 0


class Turn:
    """The turns of one list, of which at most one is under way."""

    def __init__(
        self, project: _Project, turn_max_s: float, projects: Callable[[], int], clock: Callable[[], float]
    ) -> None:
        self._project = project
        self._turn_max_s = turn_max_s
        self._projects = projects
        self._clock = clock
        self._began: float | None = None

    async def begin(self) -> None:
        """Wait for the other lists of the project, while it rests, and for quiet callers."""
        await self._project.turn.acquire()
        self._began = self._clock()
        try:
            if not self._project.grace_turns:
                await self._rest()
            await precedence.give_way()
        finally:
            self._began = self._clock()

    async def _rest(self) -> None:
        for _ in range(_LOOKS):
            if (before := self._clock()) >= self._project.rests_until:
                return
            await asyncio.sleep(0)
            if self._clock() - before < _IDLE_S:
                return
        await asyncio.sleep(self._project.rests_until - self._clock())

    def end(self) -> None:
        """The project rests longer if other projects read lists too, so that all together leave as much."""
        if self._began is not None:
            now = self._clock()
            began = self._began
            self._began = None
            took_s = now - began
            rest = _REST * self._projects()
            # Rest that it has had beyond what it owed counts, up to that for one turn.
            rested_s = min(max(0.0, began - self._project.rests_until), rest * self._turn_max_s)
            owed_s = max(0.0, self._project.rests_until - began) if self._project.grace_turns else 0.0
            self._project.grace_turns = max(0, self._project.grace_turns - 1)
            self._project.rests_until = now + rest * took_s - rested_s + owed_s
            self._project.turn.release()

    def is_over(self) -> bool:
        return self._began is None or self._clock() >= self._began + self._turn_max_s

    async def give_way(self) -> None:
        """Let other requests run, then begin the next turn. What was read before may have changed."""
        self.end()
        await asyncio.sleep(0)
        await self.begin()

    async def each(self, items: Iterable[Item]) -> AsyncIterator[Item]:
        """The items, for work on each of them."""
        for item in items:
            yield item
            if self.is_over():
                await self.give_way()

    async def apply(self, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """The results of the work on each item."""
        results = []
        for item in items:
            results.append(work(item))
            if self.is_over():
                await self.give_way()
        return results


class Turns:
    """The lists of all projects."""

    def __init__(self, limits: Limits, *, clock: Callable[[], float] = time.perf_counter) -> None:
        self._limits = limits
        self._clock = clock
        self._projects: dict[str, _Project] = {}

    @contextlib.asynccontextmanager
    async def listing(self, project: str) -> AsyncIterator[None]:
        """Read a list of the project and encode it for the answer in this block, of which a few run at a time."""
        own = self._project(project)
        own.grace_turns = _GRACE_TURNS if not own.wanted and self._clock() >= own.rests_until else 0
        own.wanted += 1
        try:
            async with own.places:
                yield
        finally:
            own.wanted -= 1

    @contextlib.asynccontextmanager
    async def reading(self, project: str) -> AsyncIterator[Turn]:
        """Work on a list of the project in this block, which begins with its first turn."""
        own = self._project(project)
        turn = Turn(own, self._limits.list_turn_max_s, lambda: len(self._projects), self._clock)
        own.wanted += 1
        try:
            await turn.begin()
            yield turn
        finally:
            turn.end()
            own.wanted -= 1

    async def apply(self, project: str, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """The results of the work on each item of a list."""
        async with self.reading(project) as turn:
            return await turn.apply(work, items)

    def is_full(self, project: str) -> bool:
        """Whether another list of the project has to wait."""
        return self._project(project).places.locked()

    def _project(self, name: str) -> _Project:
        if name not in self._projects:
            now = self._clock()
            for other, project in list(self._projects.items()):
                if not project.wanted and now >= project.rests_until:
                    del self._projects[other]
            self._projects[name] = _Project(self._limits.lists_running_max)
        return self._projects[name]
