"""When ticks run, and their watchdog."""

from __future__ import annotations

import asyncio
import math
import time
from typing import Any, cast

import pytest

from chaos.simulation.loop import SimulatedLoop
from chaos.simulation.network import Network
from raftreg.peer import ticks
from raftreg.peer.ticks import TickLoop
from raftreg.raft.node import RaftNode
from tests.harness.registry import Registry


class Busy:
    """A node whose tick applies entries until it has taken `seconds`, or hangs for as long."""

    def __init__(self, seconds: float, *, progresses: bool) -> None:
        self.seconds, self.progresses = seconds, progresses
        self.loop: TickLoop | None = None
        self.ticked = asyncio.Event()

    def tick(self, _housekeeping: bool) -> bool:
        assert self.loop is not None
        until = time.monotonic() + self.seconds
        while time.monotonic() < until:
            if self.progresses:
                self.loop.record_progress()
        self.ticked.set()
        return False


async def ended(node: Busy) -> list[str]:
    """Why the watchdog ended the process during the first tick."""
    reasons: list[str] = []

    def fatal(reason: str) -> None:
        reasons.append(reason)

    loop = TickLoop(cast(RaftNode, cast(Any, node)), tick_s=10.0, tick_max_s=0.5, fatal=fatal)
    node.loop = loop
    loop.start()
    await node.ticked.wait()
    loop.stop()
    return reasons


@pytest.mark.slow
async def test_a_tick_that_hangs_ends_the_process_and_one_that_applies_many_entries_does_not() -> None:
    """Otherwise a peer that has much to apply after a restart would never get through."""
    assert await ended(Busy(2.0, progresses=False))
    assert await ended(Busy(2.0, progresses=True)) == []


async def test_a_machine_that_was_suspended_during_a_tick_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    right, ahead_s = time.monotonic, 0.0
    monkeypatch.setattr(time, "monotonic", lambda: right() + ahead_s)

    class Suspended(Busy):
        def tick(self, _housekeeping: bool) -> bool:
            nonlocal ahead_s
            ahead_s = 1000.0
            time.sleep(self.seconds)
            self.ticked.set()
            return False

    assert await ended(Suspended(0.3, progresses=False)) == []


@pytest.mark.parametrize("waits", [0, 3, 10**9])
async def test_a_tick_waits_for_requests_that_are_held_but_not_for_ever(
    monkeypatch: pytest.MonkeyPatch, waits: int
) -> None:
    asked, node = 0, Busy(0.0, progresses=False)

    def more_to_come() -> bool:
        nonlocal asked
        asked += 1
        return asked <= waits

    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: asked / 1024)
    loop = node.loop = TickLoop(
        cast(RaftNode, node), tick_s=10.0, tick_max_s=10.0, fatal=pytest.fail, more_to_come=more_to_come, watched=False
    )
    loop.start()
    await node.ticked.wait()
    loop.stop()
    assert asked == min(waits + 1, math.ceil(ticks.GATHER_MAX_S * 1024))


class Resting:
    """A node on a clock of its own, which may rest for `rest_s`. It notes when ticks and periods came, in ms."""

    def __init__(self, rest_s: float) -> None:
        self.rest_s, self.now = rest_s, 0.0
        self.ticks: list[int] = []
        self.periods: list[int] = []
        self.housekeeping: list[int] = []
        self.due_in_s: list[float] = []
        self.cpu_s = 0.0
        self.events = SimulatedLoop("resting", lambda: self.now, Network({}, lambda: False), [])  # type: ignore[abstract]
        self.loop = TickLoop(
            cast(RaftNode, self), tick_s=0.01, tick_max_s=10.0, fatal=pytest.fail, rest_s=lambda: self.rest_s,
            every_period=lambda: self.periods.append(round(1000 * self.now)), watched=False,
            due_in_s=lambda: self.due_in_s.pop() if self.due_in_s else None, cpu_s=lambda: self.cpu_s,
        )  # fmt: skip
        with self.events.running():
            self.loop.start()

    def tick(self, housekeeping: bool) -> bool:
        self.ticks.append(round(1000 * self.now))
        self.housekeeping += self.ticks[-1:] if housekeeping else []
        return False

    def run_until(self, at_s: float) -> None:
        self.events.drain()
        while (timer_s := self.events.next_timer()) <= at_s:
            self.now = timer_s
            self.events.drain()
        self.now = at_s


def test_a_node_that_rests_has_no_ticks_until_its_time_is_over() -> None:
    node = Resting(0.05)
    node.run_until(0.12)
    assert node.ticks == node.periods == [0, 50, 100]


@pytest.mark.parametrize(("woken_ms", "periods"), [(5, [0, 10, 20, 30, 40]), (25, [0, 25, 35, 45])])
def test_work_that_arrives_ends_the_rest(woken_ms: int, periods: list[int]) -> None:
    node = Resting(0.05)
    node.run_until(woken_ms / 1000)
    node.rest_s = 0.0
    node.loop.wake()
    node.run_until(0.049)
    assert (node.ticks[1], node.periods) == (woken_ms, periods)


def test_messages_that_keep_a_node_resting_do_not_keep_its_periods_away() -> None:
    node = Resting(0.05)
    for ms in range(6, 40, 6):
        node.run_until(ms / 1000)
        node.loop.wake()
    node.run_until(0.04)
    assert node.periods == node.housekeeping == [0, 12, 24, 36]


@pytest.mark.parametrize(("is_woken", "expected"), [(False, [0, 3]), (True, [0, 1])])
def test_a_node_gets_the_early_tick_that_it_asks_for_unless_another_comes_first(is_woken, expected):
    node = Resting(0.05)
    node.due_in_s = [0.003]
    node.run_until(0.001)
    if is_woken:
        node.loop.wake()
    node.run_until(0.009)
    assert node.ticks == expected


async def test_a_peer_rests_neither_beyond_its_pings_nor_while_somebody_waits(
    cluster: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = cluster.peers["a"]
    monkeypatch.setattr(peer.raft, "rest_s", lambda: 3600.0)  # as with rare heartbeats
    assert 0 < peer._rest_s() < peer.config.timing.link_ping_s
    for waiting in (peer.proposer.propose([{"op": "allocate_ids", "count": 1}]), peer.reads.barrier("linearizable")):
        task = asyncio.ensure_future(waiting)
        await asyncio.sleep(0)
        assert peer._rest_s() == 0
        await task
    peer.integrity.scrub()
    assert peer._rest_s() == 0


@pytest.mark.parametrize(
    ("period_s", "cpu_s", "blocked_s"), [(0.05, 0.0, 0.0), (0.5, 0.49, 0.0), (0.5, 0.05, 0.45), (0.1, 0.0, 0.1)]
)
def test_a_late_period_counts_as_blocked_unless_it_was_spent_computing(period_s, cpu_s, blocked_s):
    node = Resting(0.05)
    node.run_until(0.0)
    node.now = period_s
    node.cpu_s = cpu_s
    node.events.drain()
    assert node.loop.blocking == pytest.approx((period_s, blocked_s))


def test_a_stall_within_a_tick_counts_although_a_rest_follows():
    node = Resting(0.05)

    def stall(_housekeeping):
        node.now = max(node.now, 0.09)

    node.tick = stall
    node.events.drain()
    node.run_until(0.2)
    assert node.loop.blocking.blocked_s == pytest.approx(0.09)
