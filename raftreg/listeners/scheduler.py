"""Shares the CPU time of one event loop fairly among the callers whose requests it serves.

A request runs in *turns*, and waits for each in one of two queues:

- The *short* queue starts requests. While an iteration of the loop has time left, they don't wait at all.
- The *long* queue continues requests that have used up a time slice. It runs about one slice in each iteration.

In both, the caller that has used the least CPU time goes first. The long queue finishes few requests before it begins
further ones. If all advanced together, they would hold their memory together, and all miss their deadlines.

A caller's requests go in order of arrival, unless its clients give up. Suppose that they wait 10 s, and the queue takes
15 s. Then each request at its head is about to be abandoned, and all work is wasted. So for a while, the requests that
have waited more than 5 s go last.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice, takewhile
from typing import Protocol

from aiohttp import web

SLICE_S = 0.001
"""The default time slice: about the duration of a small request."""
# The time in one iteration for starting requests. The writes among them share a commit.
_SHORT_S = 0.02
# The same after a slow commit, during which a gateway has suspended its writes.
_RESUME_S = 0.15
# If iterations are long, as with a slow disk, each queue gets this share of them, up to `_STRETCH_MAX` times its usual.
_SHARE_MIN = 0.25
_STRETCH_MAX = 16
# The most requests that the short queue and the long queue wake in one iteration.
_SHORT_WAKES_MAX = 128
_LONG_WAKES_MAX = 4
# The long queue pauses for up to this many iterations after a step that was longer than a slice.
_DEBT_MAX_SLICES = 32
# A long request keeps its place for this much CPU time. A full page takes less, so it is built without a long pause.
_QUANTUM_S = 0.25
# The short queue charges a request at most this much. A download would otherwise make its caller wait forever.
_CHARGE_MAX_S = 0.05
# How long the patience of a client that has given up counts for its caller. A shorter wait is no sign of overload.
_PATIENCE_KEPT_S = 10.0
_PATIENCE_MIN_S = 1.0
# A queue forgets the accounts of idle callers when it has this many more accounts than waiting callers.
_IDLE_ACCOUNTS_MAX = 256


class Rules(Protocol):
    """How an API paces long requests. `long_max` is the number of one caller's long requests that advance together."""

    slice_s: float
    long_max: int

    def is_read(self, request: web.Request) -> bool:
        """Return whether the request changes nothing, so that it may be dropped or refused at any time."""

    def wait_max_s(self, request: web.Request) -> float | None:
        """Return how long a read may still wait before its long work begins, or None if it is never refused."""


class Work:
    """One request as the scheduler sees it: whose it is, and how much CPU time it has used.

    It is the `Stopwatch` of the request's handler. `request` is None once the request has ended.
    """

    caller = ""
    is_running = False
    has_turn = False  # its running step has begun with a turn
    is_write = False  # known once it waits in the long queue
    is_long = False  # it has had a turn in the long queue
    slice_ends_at = 0.0
    waits_since: float | None = None  # when it first joined a queue
    stretch = 1.0  # the length of its next step, in slices
    used_s = 0.0  # by a long request: only what its caller was not yet charged for
    reserved: tuple[str, int] | None = None  # the caller and the bytes of the reservation for its response
    _began_at = 0.0
    _wake: asyncio.Future[None] | None = None

    def __init__(self, scheduler: Scheduler, rules: Rules, request: web.Request) -> None:
        self.scheduler = scheduler
        self.rules = rules
        self.request: web.Request | None = request

    def begin_step(self) -> None:
        self.is_running = True
        self._began_at = now = time.perf_counter()
        self.slice_ends_at = now + self.rules.slice_s * self.stretch

    def end_step(self) -> None:
        self.is_running = self.has_turn = False
        self.scheduler.charge(self, time.perf_counter() - self._began_at)

    @property
    def is_queued(self) -> bool:
        return self._wake is not None

    @property
    def is_woken(self) -> bool:
        """Whether it was woken, and has not run since."""
        return self._wake is not None and self._wake.done()

    @property
    def is_abandoned(self) -> bool:
        """Whether the client has closed the connection."""
        return self.request is not None and self.request.transport is None

    async def sleep(self) -> None:
        """Wait until `wake` is called."""
        self._wake = asyncio.get_running_loop().create_future()
        try:
            await self._wake
        finally:
            self._wake = None

    def wake(self) -> None:
        """Let the request check whether its wait in a queue is over."""
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)


class _Queue:
    """The waiting requests of each caller, and an account of the CPU time that the caller has used.

    A caller can't save time while it is idle: it returns with `credit_s` less than the caller that was last served.
    """

    def __init__(self, credit_s: float) -> None:
        self.waiting: dict[str, OrderedDict[Work, None]] = {}
        self._credit_s = credit_s
        self._used_s: dict[str, float] = {}
        self._served_s = 0.0

    def __contains__(self, work: Work) -> bool:
        return work in self.waiting.get(work.caller, ())

    def add(self, work: Work, *, first: bool = False) -> None:
        """Let the request wait, unless it is waiting already."""
        if work in self:
            return
        if work.waits_since is None:
            work.waits_since = time.perf_counter()
        self.charge(work.caller, 0.0)
        waiting = self.waiting.setdefault(work.caller, OrderedDict())
        waiting[work] = None
        waiting.move_to_end(work, last=not first)

    def discard(self, work: Work) -> None:
        if work in self:
            del self.waiting[work.caller][work]
            if not self.waiting[work.caller]:
                del self.waiting[work.caller]

    def charge(self, caller: str, seconds: float) -> None:
        least_s = self._served_s - self._credit_s
        self._used_s[caller] = max(self._used_s.get(caller, least_s), least_s) + seconds

    def forget_accounts(self) -> None:
        """Forget the accounts of the callers that don't wait."""
        if self._used_s:
            self._used_s = {caller: used for caller, used in self._used_s.items() if caller in self.waiting}

    def callers(self, holds: Callable[[str], bool]) -> Iterator[str]:
        """Iterate over the waiting callers that `holds` lets run, from the one that has used the least time."""
        if not self.waiting or len(self._used_s) > len(self.waiting) + _IDLE_ACCOUNTS_MAX:
            self.forget_accounts()
        accounts = self._used_s
        # Among equals the oldest account is first, so a long request keeps its place from one slice to the next.
        ordered = sorted(filter(self.waiting.__contains__, accounts), key=accounts.__getitem__)
        if ordered:
            self._served_s = max(self._served_s, accounts[ordered[0]])
        return (caller for caller in ordered if not holds(caller))


class Scheduler:
    """Gives the requests of one process their turns. A caller gets no turn while `holds(caller)` is true."""

    def __init__(self, holds: Callable[[str], bool] = lambda _caller: False) -> None:
        self._holds = holds
        self._short = _Queue(_SHORT_S)
        self._long = _Queue(_QUANTUM_S)
        self._spent_s = 0.0  # by all requests since the last dispatch
        self._dispatched_at: float | None = None  # None unless another dispatch is scheduled
        self._short_s = _SHORT_S  # the time for the requests that the short queue has just woken
        self._short_ends_at: float | None = None  # None until the first of them runs
        self._short_turns = 0  # how many of them have had their turn
        self._long_balance_s = 0.0
        self._woken: list[Work] = []  # by the last dispatch
        self._suspended: set[Work] = set()  # long writes that were woken, and wait for a slow commit
        self._patience: dict[str, tuple[float, float]] = {}  # when a caller's client gave up, and after how long

    @property
    def has_unstarted(self) -> bool:
        """Whether any request waits in the short queue."""
        return bool(self._short.waiting)

    def start_if_free(self, work: Work) -> bool:
        """Give the request a turn if it can have one without `wait_short`, and return whether it did."""
        caller = work.caller
        work.has_turn = self._spent_s < _SHORT_S and caller not in self._short.waiting and not self._holds(caller)
        return work.has_turn

    async def wait_short(self, work: Work, *, may_drop: bool) -> None:
        """Wait for a turn in the short queue. With `may_drop`, raise ConnectionResetError if the client disconnects."""
        try:
            while not work.has_turn:
                await self._sleep(self._short, work, may_drop)
                work.has_turn = self._take_short_turn(work)
        finally:
            self._short.discard(work)

    def _take_short_turn(self, work: Work) -> bool:
        """Return whether a request that was woken may run: those before it may have used up the time."""
        if work not in self._short:  # its turn has lapsed during a slow commit, and many should share the next one
            return self._spent_s < _RESUME_S and not self._holds(work.caller)
        now = time.perf_counter()
        if self._short_ends_at is None:
            self._short_ends_at = now + self._short_s
        has_time = now < self._short_ends_at and not self._holds(work.caller)
        self._short_turns += has_time
        return has_time

    async def wait_long(self, work: Work, *, may_drop: bool) -> None:
        """Wait for a turn in the long queue. With `may_drop`, raise ConnectionResetError if the client disconnects."""
        work.is_write = work.request is not None and not work.rules.is_read(work.request)
        try:
            await self._sleep(self._long, work, may_drop)
            while work in self._long and self._holds(work.caller):
                await self._sleep(self._long, work, may_drop)
        finally:
            self._long.discard(work)
            if work in self._suspended:
                self._suspended.remove(work)
                self._schedule()
        work.has_turn = True
        if not work.is_long:
            work.is_long = True
            work.used_s = 0.0

    async def _sleep(self, queue: _Queue, work: Work, may_drop: bool) -> None:
        if not (may_drop and work.is_abandoned):
            queue.add(work, first=work.is_long and queue is self._long)
            self._schedule()
            await work.sleep()
        if may_drop and work.is_abandoned:
            now = time.perf_counter()
            if work.waits_since is not None and now - work.waits_since >= _PATIENCE_MIN_S:
                self._patience[work.caller] = now, now - work.waits_since
            raise ConnectionResetError("the client has disconnected")

    def charge(self, work: Work, seconds: float) -> None:
        """Record that a step of the request has used this much CPU time."""
        self._spent_s += seconds
        # Less is not worth an iteration that resets the sum.
        if self._spent_s > SLICE_S and self._dispatched_at is None:
            self._schedule()
        work.used_s += seconds
        if work.is_long:
            self._long_balance_s = max(self._long_balance_s - seconds, -_DEBT_MAX_SLICES * SLICE_S)
            if work.used_s >= _QUANTUM_S or work.request is None:
                self._long.charge(work.caller, work.used_s)
                work.used_s = 0.0
        elif self._short.waiting and work.used_s - seconds < _CHARGE_MAX_S:
            self._short.charge(work.caller, seconds)

    def _schedule(self) -> None:
        if self._dispatched_at is None:
            self._dispatched_at = time.perf_counter()
            asyncio.get_running_loop().call_soon(self._dispatch)

    def _dispatch(self) -> None:
        """Wake the requests that run in the next iteration. They run just before the next dispatch."""
        assert self._dispatched_at is not None
        share_s = _SHARE_MIN * (time.perf_counter() - self._dispatched_at)
        self._dispatched_at = None
        self._spent_s = 0.0
        self._forget_outdated()
        if not (self._short.waiting or self._long.waiting):
            self._short.forget_accounts()
            self._long.forget_accounts()
            return
        self._wake_short(_stretch(share_s, _SHORT_S))
        self._wake_long(_stretch(share_s, SLICE_S))
        if self._short.waiting or any(map(self._runnable, self._long.waiting)):
            self._schedule()

    def _forget_outdated(self) -> None:
        """Forget old patience, and the woken requests that haven't run: a gateway suspends writes while it commits."""
        for work in self._woken:
            if work.is_woken:
                if work in self._long:
                    self._suspended.add(work)
                self._short.discard(work)
                self._long.discard(work)
        self._woken = []
        if self._patience:
            since = time.perf_counter() - _PATIENCE_KEPT_S
            self._patience = {caller: seen for caller, seen in self._patience.items() if seen[0] > since}

    def _wake(self, work: Work) -> None:
        work.wake()
        self._woken.append(work)

    def _useful_first(self, caller: str, waiting: Iterable[Work]) -> Iterator[Work]:
        """Yield a caller's requests in their order, but last those whose clients will probably give up."""
        if caller not in self._patience:
            yield from waiting
            return
        since = time.perf_counter() - self._patience[caller][1] / 2
        doomed = []
        for work in waiting:
            if work.waits_since is not None and work.waits_since < since:
                doomed.append(work)
            else:
                yield work
        yield from reversed(doomed)

    def _wake_short(self, stretch: float) -> None:
        # Waking a request in vain costs little, but not nothing. So the number follows that of the last turns.
        count = min(2 * self._short_turns + 16, _SHORT_WAKES_MAX)
        self._short_s = stretch * _SHORT_S
        self._short_ends_at = None
        self._short_turns = 0
        callers = self._short.callers(self._holds)
        waiting = (self._useful_first(caller, self._short.waiting[caller]) for caller in callers)
        for work in islice(chain.from_iterable(waiting), count):
            self._wake(work)

    def _wake_long(self, stretch: float) -> None:
        allowance_s = stretch * SLICE_S
        self._long_balance_s = min(self._long_balance_s + allowance_s, allowance_s)
        if self._long_balance_s <= 0:
            return
        callers = list(
            islice(filter(self._runnable, self._long.callers(self._holds)), min(int(stretch), _LONG_WAKES_MAX))
        )
        for caller in callers:
            work = self._next_long(caller)
            work.stretch = stretch / len(callers)
            self._wake(work)

    def _runnable(self, caller: str) -> Collection[Work]:
        """Return the caller's waiting long requests. During a slow commit, writes would all begin when it ends."""
        waiting = self._long.waiting[caller]
        return [work for work in waiting if not work.is_write] if self._suspended else waiting

    def _next_long(self, caller: str) -> Work:
        """Return the caller's long request that runs next. Those that have begun are at the front of its queue."""
        waiting = self._runnable(caller)
        begun = list(takewhile(lambda work: work.is_long, waiting))
        if begun and (len(begun) == len(waiting) or len(begun) >= begun[0].rules.long_max):
            return begun[-1]
        return next(self._useful_first(caller, islice(waiting, len(begun), None)))


def _stretch(share_s: float, usual_s: float) -> float:
    """Return the factor by which a queue's usual time in an iteration grows, so that it gets `share_s`."""
    return min(max(1.0, share_s / usual_s), _STRETCH_MAX)
