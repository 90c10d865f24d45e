"""Starts and steers the worker processes of a flood, and computes figures from their calls."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from chaos.cluster.processes import ProcessError
from chaos.flood import clients
from chaos.flood.clients import Call, Job
from raftreg.errors import Overloaded

RECOVERY_MAX_S = 3.0
"""The time in which throughput must recover after the load has fallen."""
_CONNECTED_PART = 0.99
_CONNECTING_MAX_S = 90.0
_POLL_S = 0.5
# One process would limit the load to one core, and its clients would mostly wait for each other.
_WORKERS = 2
_LINE_BYTES_MAX = 1 << 28


class Flood:
    """Running worker processes with clients of a registry. `calls` are those that have been collected."""

    def __init__(self, workers: Sequence[asyncio.subprocess.Process]) -> None:
        self._workers = workers
        self.clients = 0
        self.calls: list[Call] = []

    async def resize(self, count: int) -> None:
        """Let `count` clients run from now on, and collect the finished calls. Raises ProcessError."""
        self.clients = count
        shares = (len(range(number, count, len(self._workers))) for number in range(len(self._workers)))
        for calls in await asyncio.gather(*map(_resize, self._workers, shares)):
            self.calls += calls

    async def collect(self) -> None:
        """Add the calls that have ended meanwhile to `calls`."""
        await self.resize(self.clients)

    async def grow(self, count: int) -> None:
        """Let `count` clients run, and wait until nearly all have connected: each has had a response of the leader.

        The wait ends after `_CONNECTING_MAX_S` in any case, so that a collapse is measured.
        """
        began = time.monotonic()
        position = len(self.calls)
        connected = set[int]()
        await self.resize(count)
        while len(connected) < _CONNECTED_PART * count and time.monotonic() - began < _CONNECTING_MAX_S:
            await asyncio.sleep(_POLL_S)
            await self.collect()
            connected |= {call.client for call in self.calls[position:] if call.error in (None, Overloaded.code)}
            position = len(self.calls)


@contextlib.asynccontextmanager
async def flooding(job: Job, python: Path | str = sys.executable) -> AsyncIterator[Flood]:
    """Run a flood, at first without clients. `python` is the interpreter whose release of the client is used."""
    async with contextlib.AsyncExitStack() as stack:
        workers = []
        for _ in range(_WORKERS):
            pipe = asyncio.subprocess.PIPE
            worker = await asyncio.create_subprocess_exec(
                python, "-P", clients.__file__, json.dumps(job), stdin=pipe, stdout=pipe, limit=_LINE_BYTES_MAX
            )
            stack.push_async_callback(_kill, worker)
            workers.append(worker)
        flood = Flood(workers)
        await flood.resize(0)
        yield flood


def successes(calls: Sequence[Call], since: float, until: float) -> list[Call]:
    """Return the calls that have succeeded between two monotonic times."""
    return [call for call in calls if call.error is None and since <= call.ended < until]


def useful_per_s(calls: Sequence[Call], since: float, until: float) -> float:
    """Return the throughput of the calls that have succeeded between two monotonic times."""
    return len(successes(calls, since, until)) / (until - since)


def count_out_of_order(calls: Sequence[Call]) -> int:
    """Return how many successful calls got a duplicate ID, or one below that of a call which had returned before."""
    wrong = 0
    latest_start = float("-inf")  # of the calls with lower IDs
    previous = 0
    for call in sorted((call for call in calls if call.error is None), key=lambda call: call.number):
        wrong += call.number == previous or call.ended < latest_start
        latest_start = max(latest_start, call.began)
        previous = call.number
    return wrong


async def _resize(worker: asyncio.subprocess.Process, count: int) -> list[Call]:
    assert worker.stdin is not None
    assert worker.stdout is not None
    worker.stdin.write(b"%d\n" % count)
    line = await worker.stdout.readline()
    if not line:
        raise ProcessError("a worker of the flood has ended; its error is printed above")
    return [Call(*fields) for fields in json.loads(line)]


async def _kill(worker: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        worker.kill()
    await worker.communicate()
