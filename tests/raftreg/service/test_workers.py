"""The runner of background work, on a simulated clock: when steps run, and what happens when they fail."""

import asyncio
import contextlib
import itertools
import logging
import random
import time

import pytest

from chaos.simulation.loop import SimulatedLoop
from raftreg.listeners.metrics import record_metrics
from raftreg.service.pacing import Pace
from raftreg.service.workers import (
    AT_ONCE,
    OVERDUE_S,
    WHEN_WOKEN,
    Delays,
    Due,
    Runner,
    Worker,
    WorkersStatus,
    long_wait,
)
from tests.harness.seeds import SEED


class Bench:
    """One worker with the name "job" on a loop whose time passes only in `advance`."""

    def __init__(self):
        self.now = 0.0
        self.began = []
        self.fatal = []
        self.lost = []
        self.loop = SimulatedLoop("test", lambda: self.now, None, self.lost)
        self.is_partitioned = False
        self.runner = Runner(
            is_fatal=lambda error: isinstance(error, MemoryError),
            is_due_to_partition=lambda _error: self.is_partitioned,
        )

    def start(self, outcomes=(), takes_s=0.0, **options):
        """Start a worker whose steps return or raise the `outcomes`, and then return None."""
        outcomes = iter(outcomes)

        async def step():
            self.began.append(self.now)
            await asyncio.sleep(takes_s)
            outcome = next(outcomes, None)
            if isinstance(outcome, BaseException):
                raise outcome
            return outcome

        self.run(Worker(step, **options))

    def run(self, worker):
        with self.loop.running():
            self.runner.start({"job": worker}, self.fatal.append)

    def advance(self, seconds):
        until = self.now + seconds
        self.loop.drain()
        while (due := self.loop.next_timer()) <= until:
            self.now = max(self.now, due)
            self.loop.drain()
        self.now = until

    def watch(self, seconds):
        """Let time pass, and return the values that `failing` has had at each scrape."""
        seen = set()
        for _ in range(int(seconds) // 15):
            self.advance(15)
            assert self.status["failing"] == bool(self.runner.failures())
            seen.add(self.status["failing"])
        return seen

    @property
    def status(self):
        return self.runner.status()["job"]


@pytest.fixture
def bench():
    bench = Bench()
    yield bench
    bench.runner.cancel()
    bench.advance(100)
    assert not bench.lost


@pytest.mark.parametrize(
    ("options", "began"),
    [
        ({}, [0]),
        ({"period_s": 10}, [0, 10, 20, 30]),
        ({"period_s": 10, "waits_first": True}, [10, 20, 30]),
        ({"period_s": 10, "takes_s": 2}, [0, 12, 24]),
        ({"period_s": 10, "outcomes": [AT_ONCE, Due(3), WHEN_WOKEN]}, [0, 0, 3]),
        ({"period_s": 1, "takes_s": 2, "pace": Pace(0.25)}, [0, 9, 18, 27]),
        ({"period_s": 1, "takes_s": 2, "pace": Pace(0.01, rest_max_s=12)}, [0, 15, 30]),
        ({"period_s": 1, "pace": Pace(rest_min_s=14)}, [0, 15, 30]),
    ],
)
def test_steps_run_when_they_are_due(bench, options, began):
    bench.start(**options)
    bench.advance(30)
    assert bench.began == began


def test_a_wake_up_ends_the_period_but_not_the_rest(bench):
    wake = asyncio.Event()
    bench.start(period_s=100, wake=wake, pace=Pace(rest_min_s=5))
    for wait_s in (1, 19):
        bench.advance(wait_s)
        wake.set()
    bench.advance(10)
    assert bench.began == [0, 5, 20]


def test_no_wake_up_is_lost():
    """Whenever a wake-up comes, and however steps end, a step that began after it succeeds."""
    chance = random.Random(SEED)
    for round_ in range(300):
        bench = Bench()
        wake = asyncio.Event()
        work = {"added": 0, "done": 0}

        async def step(work=work):
            seen = work["added"]
            for _ in range(chance.randrange(3)):
                await asyncio.sleep(chance.choice((0, 0, 1)))
            if chance.random() < 0.3:
                raise chance.choice((OSError, KeyError, asyncio.CancelledError))()
            work["done"] = seen
            return chance.choice((None, None, AT_ONCE, WHEN_WOKEN))

        def add(work=work, wake=wake):
            work["added"] += 1
            wake.set()

        def add_after(iterations, bench=bench, add=add):
            if iterations:
                bench.loop.call_soon(add_after, iterations - 1)
            else:
                add()

        pace = Pace(chance.choice((1, 0.5)), chance.choice((0, 1)))
        bench.run(Worker(step, None, wake, waits_first=chance.random() < 0.5, pace=pace, retry_on=(OSError,)))
        for _ in range(chance.randint(1, 4)):
            # Whole seconds and single loop iterations, so that wake-ups meet each transition of the runner.
            bench.loop.call_at(chance.randrange(5), add_after, chance.randrange(6))
        bench.advance(3000)
        assert work["done"] == work["added"], f"SEED={SEED}, round {round_}"
        bench.runner.cancel()
        bench.advance(0)


def test_a_normal_error_is_retried_with_backoff_and_logged_once(bench, caplog):
    bench.start([OSError("unreachable")] * 4, period_s=100, retry_on=(OSError,), retry=Delays(1, 4))
    bench.advance(8)
    assert (bench.status["state"], bench.status["last_success_age_s"]) == ("retrying", None)
    assert not bench.runner.failures()
    bench.advance(8)
    assert bench.began == [0, 1, 3, 7, 11]
    expected = {"state": "idle", "last_success_age_s": 5, "failures": 4, "last_error": "OSError: unreachable"}
    assert expected.items() <= bench.status.items()
    assert caplog.messages == ["worker job will retry: OSError: unreachable"]


@pytest.mark.parametrize("error", [KeyError("size"), ExceptionGroup("tasks", [KeyError("size")])])
def test_an_unexpected_error_is_shown_until_the_worker_has_run_for_a_while(bench, caplog, error):
    bench.start([error] * 3, period_s=100)
    bench.advance(4)
    assert bench.status["state"] == "failed"
    bench.advance(60)
    assert bench.began == [0, 1, 3, 7]
    assert bench.runner.failures() == {"job": "failed 3 times: KeyError: 'size'"}
    bench.advance(4)
    assert not bench.runner.failures()
    assert [(record.levelno, bool(record.exc_info)) for record in caplog.records] == [
        (logging.ERROR, has_traceback) for has_traceback in (True, False, False)
    ]


@pytest.mark.parametrize("takes_s", [0, 50, 300, 800])
@pytest.mark.parametrize("options", [{}, {"period_s": 86_400}, {"period_s": 1, "pace": Pace(0.1)}])
def test_a_failure_lasts_until_a_step_succeeds_however_slow_the_steps_are(bench, takes_s, options):
    bench.start([KeyError()] * 9, takes_s, **options)
    bench.advance(takes_s)
    while bench.status["last_success_age_s"] is None:
        assert bench.runner.failures() == {"job": f"failed {bench.status['failures']} times: KeyError: "}
        bench.advance(15)
    bench.advance(60)
    assert bench.watch(3600) == {False}


@pytest.mark.parametrize(
    ("options", "rest_s"), [({}, 60), ({"period_s": 86_400}, 300), ({"period_s": 1, "pace": Pace(0.25)}, 900)]
)
def test_a_slow_step_that_always_fails_rests_between_attempts(bench, options, rest_s):
    bench.start(itertools.repeat(KeyError()), 300, **options)
    bench.advance(20_000)
    assert bench.began[-1] - bench.began[-2] == pytest.approx(300 + rest_s)


def test_an_endless_step_is_healthy_once_it_outlasts_its_failures(bench):
    lifetimes_s = iter([5000, 300, 300, 300, 300, 10**9])

    async def step():
        await asyncio.sleep(next(lifetimes_s))
        raise KeyError

    bench.run(Worker(step, is_endless=True))
    assert bench.watch(4995) == {False}
    assert bench.watch(285) == {True, False}
    bench.advance(30)
    assert bench.watch(1400) == {True}
    bench.advance(200)
    assert bench.watch(3 * OVERDUE_S) == {False}


@pytest.mark.parametrize("takes_s", [0, 100])
def test_a_worker_that_only_retries_is_overdue_until_a_step_succeeds(bench, caplog, takes_s):
    outcomes = [OSError("refused")] * 1000
    bench.start(outcomes, takes_s, period_s=10, retry_on=(OSError,))
    assert bench.watch(OVERDUE_S) == {False}
    bench.advance(240)
    assert bench.watch(3600) == {True}
    assert bench.runner.failures()["job"].endswith("minutes: OSError: refused")
    outcomes.clear()
    bench.advance(120)
    assert bench.watch(3600) == {False}
    assert sum("is overdue" in message for message in caplog.messages) == 1


def test_retries_during_a_partition_make_no_worker_overdue(bench):
    bench.is_partitioned = True
    bench.start(itertools.repeat(OSError()), period_s=10, retry_on=(OSError,))
    assert bench.watch(5 * OVERDUE_S) == {False}
    bench.is_partitioned = False
    assert bench.watch(OVERDUE_S - 30) == {False}
    bench.advance(60)
    assert bench.status["failing"]


@pytest.mark.parametrize("place", ["step", "scope"])
def test_a_worker_that_hangs_is_overdue_until_it_continues(bench, place):
    released = asyncio.Event()

    @contextlib.asynccontextmanager
    async def scope():
        if place == "scope":
            await released.wait()
        yield

    async def step():
        await released.wait()

    bench.is_partitioned = True
    bench.run(Worker(step, 10, scope=scope))
    assert bench.watch(OVERDUE_S) == {False}
    assert bench.watch(OVERDUE_S) == {True}
    assert bench.runner.failures() == {"job": "is overdue: its step has made no progress for 30 minutes"}
    with bench.loop.running():
        released.set()
    assert bench.watch(OVERDUE_S) == {False}


async def long_pass():
    for _ in range(100):
        await asyncio.sleep(OVERDUE_S / 2)


async def transfer():
    with long_wait():
        await asyncio.sleep(100 * OVERDUE_S)


async def nothing():
    pass


@pytest.mark.parametrize(
    ("step", "options"),
    [
        (long_pass, {}),
        (transfer, {}),
        (nothing, {}),
        (nothing, {"period_s": 86_400, "waits_first": True}),
        (nothing, {"period_s": 1, "pace": Pace(rest_min_s=2 * OVERDUE_S)}),
    ],
)
def test_long_work_and_long_rests_are_healthy(bench, step, options):
    bench.run(Worker(step, **options))
    assert bench.watch(5 * OVERDUE_S) == {False}


def test_one_normal_error_before_a_long_pass_is_healthy(bench):
    async def step():
        if not bench.status["failures"]:
            raise OSError
        await long_pass()

    bench.run(Worker(step, retry_on=(OSError,)))
    assert bench.watch(5 * OVERDUE_S) == {False}


def test_a_fatal_error_ends_the_worker_and_is_passed_on(bench):
    error = MemoryError()
    bench.start([error], period_s=1)
    bench.advance(100)
    assert (bench.began, bench.fatal, bench.status["state"]) == ([0], [error], "stopped")


def test_a_worker_whose_task_group_fails_keeps_running_and_its_timeouts_work(bench):
    timeouts = []

    async def fail():
        raise KeyError

    async def step():
        try:
            async with asyncio.timeout(1):
                await asyncio.sleep(2)
        except TimeoutError:
            timeouts.append(bench.now)
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())

    bench.run(Worker(step))
    bench.advance(6)
    assert timeouts == [1, 3, 6]
    bench.lost.clear()  # the loop lists every task that fails, here those of the group


@pytest.mark.parametrize("error", [OSError, KeyError])
def test_a_worker_stops_although_its_cleanup_fails(bench, error):
    async def step():
        bench.began.append(bench.now)
        try:
            await asyncio.sleep(10)
        finally:
            raise error

    bench.run(Worker(step, 1, retry_on=(OSError,)))
    bench.advance(1)
    bench.runner.cancel()
    ended = bench.loop.create_task(bench.runner.wait_until_ended())
    bench.advance(0)
    assert ended.done()
    bench.advance(100)
    assert bench.began == [0]


def test_the_scope_is_renewed_after_an_unexpected_error_and_left_at_the_stop(bench):
    events = []

    @contextlib.asynccontextmanager
    async def scope():
        events.append("entered")
        try:
            yield
        finally:
            events.append("left")

    bench.start([OSError(), KeyError()], period_s=1, retry_on=(OSError,), scope=scope)
    bench.advance(10)
    bench.runner.cancel()
    bench.advance(0)
    assert events == ["entered", "left"] * 2


def test_cpu_time_is_counted_for_the_worker_that_uses_it(bench):
    def compute():
        until = time.thread_time() + 0.02
        while time.thread_time() < until:
            pass

    async def step():
        compute()

    bench.start(takes_s=1)
    with bench.loop.running():
        bench.runner.start({"busy": Worker(step)})
    bench.advance(2)
    status = bench.runner.status()
    assert status["busy"]["cpu_s"] >= 0.02
    assert status["job"]["cpu_s"] < status["busy"]["cpu_s"]


def test_the_metrics_show_each_worker(bench):
    bench.start([None, KeyError()], period_s=10)
    bench.advance(10.5)
    metrics = record_metrics("program", WorkersStatus, {"workers": bench.runner.status()})
    assert [(sample.name, sample.labels, sample.value) for metric in metrics for sample in metric.samples] == [
        ("program_worker_state", {"worker": "job", "state": "failed"}, 1),
        ("program_worker_failing", {"worker": "job"}, 1),
        ("program_worker_last_success_age_seconds", {"worker": "job"}, 10.5),
        ("program_worker_failures_total", {"worker": "job"}, 1),
        ("program_worker_cpu_seconds_total", {"worker": "job"}, bench.status["cpu_s"]),
    ]


def test_two_workers_cannot_have_one_name(bench):
    bench.start()
    with pytest.raises(ValueError, match="two workers have the name 'job'"):
        bench.start()
