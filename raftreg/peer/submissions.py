"""The requests that wait for the Raft log: which of them form the next entry, and how ID allocations are merged."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import cast

from raftreg.state.encoding.tables import pack
from raftreg.state.limits import IDS_PER_COMMAND_MAX
from raftreg.state.schema import AllocateIds, IdsAllocated, Result


@dataclass(slots=True)
class Submission:
    """The encoded commands of one request, and the future for their results."""

    commands: list[bytes]
    weight: int
    size: int
    caller: str
    queued_at: float
    deadline: float
    future: asyncio.Future[list[Result]]
    is_abandoned: Callable[[], bool]
    is_bulk: bool
    """Whether this request is a batch, or a write from a gateway's queue. Such requests keep their order among
    themselves, but single commands may overtake them.
    """
    allocation: AllocateIds | None
    """The request's only command, if that is an allocation of IDs without an idempotency key."""
    proposed: bool = False


class MergedAllocations:
    """Allocations without an idempotency key that share one command, whose range of IDs is divided in their order.

    All of them have arrived before the command enters the log, and none returns before it is applied. So their IDs are
    as monotonic as those of separate commands.
    """

    def __init__(self, first: Submission, allocation: AllocateIds) -> None:
        self.members = [first]
        self._command = allocation
        self._counts = [allocation["count"]]
        self._total = allocation["count"]

    def add(self, submission: Submission, allocation: AllocateIds) -> bool:
        """Add an allocation if the command's limit of IDs permits that, and return whether it did."""
        if self._total + allocation["count"] > IDS_PER_COMMAND_MAX:
            return False
        self.members.append(submission)
        self._counts.append(allocation["count"])
        self._total += allocation["count"]
        return True

    @property
    def commands(self) -> list[bytes]:
        """The encoded command. It has the actor of the first allocation; apply records none."""
        return [pack({**self._command, "count": self._total})]

    def divide(self, ok: object) -> None:
        """Give each allocation its part of the command's successful result."""
        allocated = cast(IdsAllocated, ok)
        first = allocated["first"]
        for member, count in zip(self.members, self._counts, strict=True):
            if not member.future.done():
                part: IdsAllocated = {"first": first, "last": first + count - 1, "revision": allocated["revision"]}
                member.future.set_result([{"ok": part}])
            first += count


def merge_allocations(batch: Sequence[Submission]) -> list[Submission | MergedAllocations]:
    """Return the requests of a log entry, with its keyless allocations merged into as few commands as possible."""
    parts: list[Submission | MergedAllocations] = []
    merged: MergedAllocations | None = None
    for submission in batch:
        allocation = submission.allocation
        if allocation is None:
            parts.append(submission)
        elif merged is None or not merged.add(submission, allocation):
            merged = MergedAllocations(submission, allocation)
            parts.append(merged)
    return parts


def in_fair_order(waiting: Sequence[Submission]) -> Sequence[Submission]:
    """Order requests for the next log entry: the oldest, then single commands, then bulk requests.

    The callers of single commands take turns. So a lease or a light caller waits neither for the backlogs of all zones
    nor for a flood of another caller, and the backlogs still advance.
    """
    if len({(submission.caller, submission.is_bulk) for submission in waiting}) == 1:
        return waiting
    earlier: defaultdict[str, int] = defaultdict(int)

    def rank(submission: Submission) -> tuple[bool, int]:
        if submission.is_bulk:
            return True, 0
        earlier[submission.caller] += 1
        return False, earlier[submission.caller]

    return [*waiting[:1], *sorted(waiting[1:], key=rank)]
