"""Schedules the Raft node's ticks: after all readable input was read, and every `tick_s` unless the node is idle.

A tick puts all waiting requests into one batch, which shares one fsync. So after `wake` the event loop polls once more
before the tick runs, and every request that is readable by then joins the batch. Listeners take only
a few requests of one caller in each iteration, so under load the tick also waits a moment for those that they hold.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable

import lmdb

from raftreg.raft.node import RaftNode
from raftreg.raft.slowness import Blocking
from raftreg.raft.snapshots import Fatal
from raftreg.service.full_disk import full_disk_problem
from raftreg.storage.errors import DAMAGE

_WATCHDOG_PERIODS = 4
# About as long as the commit and the messages that each further tick would cost all peers together.
GATHER_MAX_S = 0.005
# An ordinary commit, or a time slice of another process, delays a timer by less.
_BLOCKED_MIN_S = 0.01


class TickLoop:
    """Runs the Raft node's ticks on the event loop in which it is started.

    `after_tick(seconds)` is called after each tick, followed by `every_period` once per `tick_s`. A due tick waits a
    bounded time while `more_to_come()` is true. After a tick, `rest_s()` returns for how long none is needed without a
    `wake`; the periodic timer pauses (rests) for that time. `due_in_s()` may request a tick before the period ends.

    A tick that makes no progress for `tick_max_s` ends the process, if the watchdog thread runs (`watched`).

    `blocking` adds up the time in which the event loop was late without computing. `cpu_s` is the process's CPU clock.
    """

    def __init__(
        self,
        raft: RaftNode,
        *,
        tick_s: float,
        tick_max_s: float,
        fatal: Fatal,
        every_period: Callable[[], None] = lambda: None,
        after_tick: Callable[[float], None] = lambda _seconds: None,
        more_to_come: Callable[[], bool] = lambda: False,
        rest_s: Callable[[], float] = lambda: 0.0,
        watched: bool = True,
        before_tick: Callable[[], None] = lambda: None,
        due_in_s: Callable[[], float | None] = lambda: None,
        cpu_s: Callable[[], float] = time.process_time,
    ) -> None:
        self._before_tick = before_tick
        self._due_in_s = due_in_s
        self._raft = raft
        self._tick_s = tick_s
        self._tick_max_s = tick_max_s
        self._fatal = fatal
        self._every_period = every_period
        self._after_tick = after_tick
        self._more_to_come = more_to_come
        self._rest_s = rest_s
        self._watched = watched
        self._loop: asyncio.AbstractEventLoop | None = None  # while it runs
        self._due = False
        self._period_over = False
        self._period_ends_at = 0.0
        self._started_at: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._early_timer: asyncio.TimerHandle | None = None
        self._cpu_s = cpu_s
        self._cpu_before_s = 0.0
        self.blocking = Blocking()

    def start(self) -> None:
        """Start running ticks on the current event loop, and start the watchdog thread if it is enabled."""
        self._loop = asyncio.get_running_loop()
        if self._watched:
            threading.Thread(target=self._watch, name="tick-watchdog", daemon=True).start()
        self._begin_period()

    def stop(self) -> None:
        self._loop = None
        if self._timer is not None:
            self._timer.cancel()

    def wake(self) -> None:
        """Schedule a tick. Several calls before it runs cause only one tick."""
        if self._due or self._loop is None:
            return
        self._due = True
        self._loop.call_soon(self._gather, self._loop.time() + GATHER_MAX_S)
        if self._loop.time() >= self._period_ends_at:  # the timer was postponed while the node was idle
            self._begin_period()

    def record_progress(self) -> None:
        """Reset the watchdog, because the running tick has applied an entry. After a restart, one tick may have to
        apply many.
        """
        if self._started_at is not None:
            self._started_at = time.monotonic()

    @property
    def stuck_s(self) -> float:
        """The seconds for which the running tick has made no progress, or 0 between ticks. Any thread may read it."""
        started = self._started_at
        return 0.0 if started is None else time.monotonic() - started

    def _gather(self, until: float) -> None:
        if self._loop is None:
            return
        if self._loop.time() >= until + self._tick_s:
            self._run()  # iterations are long, and the next one would be too
        elif self._more_to_come() and self._loop.time() < until:
            self._loop.call_soon(self._gather, until)
        else:
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        self._due = False
        loop = self._loop
        if loop is None:
            return
        if self._early_timer is not None:
            self._early_timer.cancel()
        # A `wake` within the tick may begin the next period.
        period_over = self._period_over
        self._period_over = False
        self._started_at = started = time.monotonic()
        try:
            self._before_tick()
            again = self._raft.tick(period_over)
        except Exception as error:
            self.stop()  # what this tick wanted to send must never leave
            self._fatal(self._explain(error))
            raise
        self._started_at = None
        due_in_s = self._due_in_s()
        self._early_timer = None if due_in_s is None else loop.call_later(due_in_s, self.wake)
        self._after_tick(time.monotonic() - started)
        if period_over:
            self._every_period()
        if again:
            self.wake()
        elif period_over or self._timer_at > self._period_ends_at:
            self._rest(may_begin=period_over)

    def _explain(self, error: Exception) -> str:
        """Return the reason for ending the process after a tick has raised `error`."""
        if isinstance(error, DAMAGE):
            return str(self._raft.store.damaged(str(error)))
        if isinstance(error, lmdb.Error | OSError) and (problem := full_disk_problem(self._raft.store.path)):
            return problem
        return f"a Raft tick failed: {error!r}"

    def _rest(self, *, may_begin: bool) -> None:
        """Adjust the periodic timer after a tick, so that an idle node wakes up less often.

        With `may_begin`, the timer may be postponed. Otherwise a postponed timer is only brought forward when needed,
        since setting it after every tick would slow a busy peer down.
        """
        if self._loop is None or self._due:
            return
        at = self._loop.time()
        if at - self._timer_at > _BLOCKED_MIN_S:
            return  # postponing an overdue timer would hide that the loop was blocked
        until = max(self._period_ends_at, at + self._rest_s())
        postpones = may_begin and until > self._timer_at
        brings_forward = not may_begin and until < self._timer_at - self._tick_s / 2
        if postpones or brings_forward:
            self._set_timer(self._loop, until)

    def _set_timer(self, loop: asyncio.AbstractEventLoop, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_at(at, self._begin_period)
        self._timer_at = at

    def _begin_period(self) -> None:
        if self._loop is None:
            return
        at = self._loop.time()
        self._measure_blocking(at)
        self._period_ends_at = at + self._tick_s
        self._set_timer(self._loop, self._period_ends_at)
        # After a pause of the process, everything that arrived meanwhile must be read before a peer is taken for
        # silent. So `every_period` runs after the tick, not now.
        self._period_over = True
        self.wake()

    def _measure_blocking(self, ended_at: float) -> None:
        """Record how long the event loop was blocked in the last timer period, so that a slow leader can be replaced.

        A late period counts whole, minus its CPU time, because it is unknown when the blocking began.
        """
        computed_s = self._cpu_s() - self._cpu_before_s
        self._cpu_before_s += computed_s
        if self._timer is None:
            return
        began_at = self._period_ends_at - self._tick_s
        period_s = ended_at - began_at
        is_late = ended_at - self._timer_at - computed_s > _BLOCKED_MIN_S
        blocked_s = period_s - computed_s if is_late else 0.0
        self.blocking = Blocking(self.blocking.observed_s + period_s, self.blocking.blocked_s + blocked_s)

    def _watch(self) -> None:
        """End the process if a tick makes no progress for `tick_max_s`, so that a leader whose disk hangs is replaced.

        This watchdog thread must see the same tick in several checks: after a suspension of the machine a tick seems
        long, but continues.
        """
        pause = threading.Event()
        seen = None
        checks = 0
        while self._loop is not None:
            pause.wait(self._tick_max_s / _WATCHDOG_PERIODS)
            started = self._started_at
            checks = checks + 1 if started is not None and started == seen else 0
            seen = started
            if started is None or checks < _WATCHDOG_PERIODS:
                continue
            if time.monotonic() - started > self._tick_max_s:
                self._fatal(f"a Raft tick has taken more than {self._tick_max_s} s; the disk does not respond")
                return
