"""The load driver and the runner of all measurements."""

import asyncio
import itertools
import signal
import time

import pytest

from ops.measure import runner
from ops.measure.driver import Responses, drive, meanwhile, progress
from ops.soak.images import ZONES, load
from ops.soak.load.steady_writes import Writes
from tests.harness.registry import READY_S, registry

pytestmark = pytest.mark.slow


async def test_each_item_is_sent_once_not_before_it_is_due_and_beside_a_request_that_hangs():
    sent, last, began = {}, asyncio.Event(), time.monotonic()

    async def ask(number):
        assert number not in sent
        sent[number] = time.monotonic()
        if number == 9:
            last.set()
        if number == 0:
            await last.wait()

    assert await drive([ask] * 2, range(10), lambda number: began + number / 100) == 10
    assert all(sent[number] > began + (number - 0.5) / 100 for number in range(10))


async def test_failed_requests_are_counted_and_a_defect_of_the_load_ends_it():
    answers = Responses()

    async def ask(number):
        await asyncio.sleep(0)
        if number % 2:
            raise KeyError if number == 101 else ConnectionError("gone")

    with pytest.raises(KeyError):
        async with meanwhile(drive([lambda number: answers.record(ask(number))], itertools.count())) as tasks:
            await asyncio.wait(tasks)
    assert (len(answers.took), answers.errors, answers.failures[0]) == (51, 50, "ConnectionError: gone")


@pytest.mark.parametrize(("limit_s", "end"), [(0.01, runner.EndedEarly), (60, SystemExit)], ids=["limit", "SIGTERM"])
def test_a_measurement_that_is_ended_still_stops_its_servers(limit_s, end):
    stopped = []

    async def measure():
        try:
            if end is SystemExit:
                signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(stopped.append, "servers")

    with pytest.raises(end):
        runner.run("one", measure, limit_s=limit_s)
    assert stopped == ["servers"]


async def test_steady_writes_record_every_image_that_they_have_created(tmp_path):
    patient = dict.fromkeys(("deadline_s", "attempt_s", "connect_s"), READY_S)
    async with registry(tmp_path) as cluster, cluster.client(**patient) as client:
        await cluster.add_zones(*ZONES)
        writes = Writes(100)
        async with writes.running(client):
            await load(client, 7)
            await progress(writes.took, 3)
        stored = [image async for chunk in client.bootstrap() for image in chunk["images"]]
    assert (len(stored), writes.errors) == (7 + len(writes.between(0, time.monotonic())), 0)
