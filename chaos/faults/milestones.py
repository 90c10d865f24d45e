"""Waits until the clients or the cluster have reached a goal, and records that for `validators.milestones`.

A fault that waits for goals, and not for a time, exercises the same behaviour on a machine of any speed.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

from chaos import config
from chaos.checker.history import FAULTS_PROCESS, Operation
from chaos.checker.validators.milestones import MILESTONE
from chaos.workloads.workload import RunContext

# Short, so that a process can be killed right after an acknowledgement.
_POLL_S = 0.01
_FAILURES_SHOWN_MAX = 2


class MilestoneMissed(Exception):
    """A goal was not reached within RECOVERY_MAX_S. The history has the details."""


@dataclass(frozen=True)
class Goal:
    """Something that must happen within RECOVERY_MAX_S, and the guarantee that is violated otherwise.

    A goal without a guarantee only prepares a test.
    """

    text: str
    guarantee: str | None = None


async def wait_for_requests(
    site: RunContext,
    goal: Goal,
    kinds: Collection[str],
    count: int,
    is_wanted: Callable[[Operation], bool] = lambda _: True,
) -> None:
    """Wait until `count` new wanted requests of each of the `kinds` were acknowledged.

    Raises MilestoneMissed after RECOVERY_MAX_S without progress, so a slow machine only takes longer.
    """
    began = time.monotonic()
    progressed = began
    milestone = _begin(site, goal)
    acknowledged = Counter[str]()
    first_failures: dict[str, int] = {}
    with site.history.watching() as completed:
        while lacking := [kind for kind in kinds if acknowledged[kind] < count]:
            if time.monotonic() - progressed > config.RECOVERY_MAX_S:
                counts = ", ".join(f"{kind}: {acknowledged[kind]} of {count}" for kind in lacking)
                failures = [first_failures[kind] for kind in lacking if kind in first_failures]
                _fail(site, milestone, goal, f"too few requests succeeded ({counts})", failures[:_FAILURES_SHOWN_MAX])
            await asyncio.sleep(_POLL_S)
            while completed:
                request = completed.popleft()
                if request.kind not in lacking or request.invoked < began or not is_wanted(request):
                    continue
                if request.acknowledged:
                    acknowledged[request.kind] += 1
                    progressed = time.monotonic()
                else:
                    first_failures.setdefault(request.kind, request.number)
    site.history.ok(milestone)


async def wait_for_state(site: RunContext, goal: Goal, find_problem: Callable[[], str | None]) -> None:
    """Call the blocking `find_problem` until it returns None. Raises MilestoneMissed."""
    await wait_for(site, goal, partial(asyncio.to_thread, find_problem), config.POLL_S)


async def wait_for(
    site: RunContext, goal: Goal, find_problem: Callable[[], Awaitable[str | None]], poll_s: float = _POLL_S
) -> None:
    """Await `find_problem` until it returns None. Raises MilestoneMissed."""
    began = time.monotonic()
    milestone = _begin(site, goal)
    while (problem := await find_problem()) is not None:
        if time.monotonic() - began > config.RECOVERY_MAX_S:
            _fail(site, milestone, goal, problem, ())
        await asyncio.sleep(poll_s)
    site.history.ok(milestone)


def _begin(site: RunContext, goal: Goal) -> int:
    return site.history.invoke(FAULTS_PROCESS, MILESTONE, goal=goal.text, guarantee=goal.guarantee)


def _fail(site: RunContext, milestone: int, goal: Goal, problem: str, operations: Sequence[int]) -> NoReturn:
    sentence = f"waited {config.RECOVERY_MAX_S:.0f} s until {goal.text}, but {problem}"
    site.history.fail(milestone, problem=sentence, operations=operations)
    raise MilestoneMissed(sentence)
