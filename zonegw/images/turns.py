"""Time-slices the reading of long lists, so that they don't block other requests.

The event loop serves no other request while rows are read. So a list is read in *turns*, time slices of about a
millisecond, and each project has one turn at a time. Only a few lists of one project are in memory at once, until their
responses are complete.

After a turn, the project *rests* for a multiple of the turn's duration. So other requests get most of the event loop,
however many lists the project requests. If the loop is idle, the next turn begins at once. A project that has been idle
may read for one turn without a rest, so that its short lists never wait. If such a project requests a single list, its
first rests are postponed.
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
_REST_FACTOR = 3
# How many turns the single list of an idle project gets before it rests. A usual page takes two, and more on a busy
# machine.
_GRACE_TURNS = 5
# An iteration of the event loop that took less did nothing for other requests.
_IDLE_S = 0.0001
# How many loop iterations are checked for idleness before a rest. The first ones send the project's own response and
# read its next request.
_IDLE_CHECKS = 4


class _Project:
    """The scheduling state of one project's list requests.

    `wanted` counts the operations that are running or waiting. `rests_until` is the time, on the performance counter,
    at which the project's pause ends.
    """

    def __init__(self, lists_running_max: int) -> None:
        self.places = asyncio.Semaphore(lists_running_max)
        self.turn = asyncio.Lock()
        self.rests_until = 0.0
        self.grace_turns = 0  # turns that may still begin during a rest
        self.wanted = 0


class Turn:
    """Divides the work on one list into time slices (turns), between which other requests can run."""

    def __init__(
        self, project: _Project, turn_max_s: float, projects: Callable[[], int], clock: Callable[[], float]
    ) -> None:
        self._project = project
        self._turn_max_s = turn_max_s
        self._projects = projects
        self._clock = clock
        self._began: float | None = None

    async def begin(self) -> None:
        """Start a time slice for reading a list.

        This first waits for the project's running slice and its pause, and lets clients that cause less load go first.
        """
        await self._project.turn.acquire()
        self._began = self._clock()
        try:
            if not self._project.grace_turns:
                await self._rest()
            await precedence.give_way()
        finally:
            self._began = self._clock()

    async def _rest(self) -> None:
        for _ in range(_IDLE_CHECKS):
            if (before := self._clock()) >= self._project.rests_until:
                return
            await asyncio.sleep(0)
            if self._clock() - before < _IDLE_S:
                return
        await asyncio.sleep(self._project.rests_until - self._clock())

    def end(self) -> None:
        """End the current time slice, and compute how long the project must pause.

        The pause grows with the number of projects that read lists, so that other requests keep the same share of time.
        """
        if self._began is not None:
            now = self._clock()
            began = self._began
            self._began = None
            took_s = now - began
            rest = _REST_FACTOR * self._projects()
            # Credit any extra time that the project has rested, up to the rest for one full turn.
            rested_s = min(max(0.0, began - self._project.rests_until), rest * self._turn_max_s)
            owed_s = max(0.0, self._project.rests_until - began) if self._project.grace_turns else 0.0
            self._project.grace_turns = max(0, self._project.grace_turns - 1)
            self._project.rests_until = now + rest * took_s - rested_s + owed_s
            self._project.turn.release()

    def is_over(self) -> bool:
        return self._began is None or self._clock() >= self._began + self._turn_max_s

    async def give_way(self) -> None:
        """Let other requests run, then begin the next time slice. Rows that were read before may have changed."""
        self.end()
        await asyncio.sleep(0)
        await self.begin()

    async def iterate(self, items: Iterable[Item]) -> AsyncIterator[Item]:
        """Yield the items, and let other requests run whenever the time slice is used up."""
        for item in items:
            yield item
            if self.is_over():
                await self.give_way()

    async def apply(self, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """Return `work(item)` for each item, and let other requests run whenever the time slice is used up."""
        results = []
        for item in items:
            results.append(work(item))
            if self.is_over():
                await self.give_way()
        return results


class Turns:
    """The scheduler that shares the event loop among the list requests of all projects."""

    def __init__(self, limits: Limits, *, clock: Callable[[], float] = time.perf_counter) -> None:
        self._limits = limits
        self._clock = clock
        self._projects: dict[str, _Project] = {}

    @contextlib.asynccontextmanager
    async def listing(self, project: str) -> AsyncIterator[None]:
        """Hold one of the project's `lists_running_max` slots while the block reads a list and encodes the response."""
        state = self._project(project)
        state.grace_turns = _GRACE_TURNS if not state.wanted and self._clock() >= state.rests_until else 0
        state.wanted += 1
        try:
            async with state.places:
                yield
        finally:
            state.wanted -= 1

    @contextlib.asynccontextmanager
    async def reading(self, project: str) -> AsyncIterator[Turn]:
        """Yield a `Turn` that time-slices the block's work on a list of the project.

        Its first slice has already begun.
        """
        state = self._project(project)
        turn = Turn(state, self._limits.list_turn_max_s, lambda: len(self._projects), self._clock)
        state.wanted += 1
        try:
            await turn.begin()
            yield turn
        finally:
            turn.end()
            state.wanted -= 1

    async def apply(self, project: str, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """Return `work(item)` for each item, computed in time slices that are charged to `project`."""
        async with self.reading(project) as turn:
            return await turn.apply(work, items)

    def is_full(self, project: str) -> bool:
        """Return whether all of the project's slots for lists are taken, so that a further list would have to wait."""
        return self._project(project).places.locked()

    def _project(self, name: str) -> _Project:
        if name not in self._projects:
            now = self._clock()
            for other, project in list(self._projects.items()):
                if not project.wanted and now >= project.rests_until:
                    del self._projects[other]
            self._projects[name] = _Project(self._limits.lists_running_max)
        return self._projects[name]
