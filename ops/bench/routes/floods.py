"""Floods one route with many clients, beside a light caller.

Each client has a connection of its own, and sends its next request when it has a response. It gives up after
`DEADLINE_S`, closes the connection, and tries again. The light caller has a process of its own, so that it never waits
for the flood's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import statistics
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial

from ops.bench import load
from ops.bench.routes import gateway_forms, registry_forms
from ops.bench.routes.exchange import Exchange, Request
from ops.bench.routes.figures import Flooded
from ops.bench.routes.forms import Use
from ops.bench.routes.rig import Rig, send
from ops.bench.routes.timing import DEADLINE_S, call_lightly
from ops.measure.connections import WrongResponse
from ops.measure.driver import drive, lasting, meanwhile

CLIENTS = 512
_PEAK_CLIENTS = (2, 16)
# The peak with each number of clients is measured for this part of the flood's period.
_PEAK_PART = 0.25
# As Nova and Cinder, a client calls again almost at once.
_PAUSE_AFTER_ERROR_S = 0.1
_MEMORY_PERIOD_S = 0.25


@dataclass(frozen=True)
class Period:
    """A flood is measured for `measured_s`, after `skipped_s`. A collapse shows only once clients have given up."""

    skipped_s: float = DEADLINE_S
    measured_s: float = DEADLINE_S


class _Clients:
    """Sends one form. `outcomes` has the end of each request, with the reason of its failure or an empty string."""

    def __init__(self, rig: Rig, use: Use) -> None:
        self._rig = rig
        self._use = use
        self.outcomes: list[tuple[float, str]] = []

    async def _call(self, exchange: Exchange, client: int, _number: int) -> None:
        failure = ""
        try:
            async with asyncio.timeout(DEADLINE_S * max(1, len(self._use.before))):
                request = await self._rig.prepare(exchange, self._use, client)
            async with asyncio.timeout(DEADLINE_S):
                await send(exchange, self._use, request)
        except WrongResponse as error:
            failure = str(error).split()[0]
        except OSError as error:
            failure = "too late" if isinstance(error, TimeoutError) else "no connection"
        self.outcomes.append((time.monotonic(), failure))
        if failure:
            await asyncio.sleep(_PAUSE_AFTER_ERROR_S)

    async def run(self, count: int, seconds: float) -> None:
        """Let `count` clients begin requests for `seconds`, and wait for the last responses."""
        with contextlib.ExitStack() as stack:
            exchanges = [stack.enter_context(contextlib.closing(Exchange())) for _ in range(count)]
            clients = [partial(self._call, exchange, client) for client, exchange in enumerate(exchanges)]
            await drive(clients, lasting(seconds))

    def between(self, since: float, until: float) -> Counter[str]:
        return Counter(failure for ended, failure in self.outcomes if since <= ended <= until)


def _mean_wait_s(request: Request, since: float, until: float) -> float:
    """Run the light caller until a monotonic time, and return the mean of its waits that end after `since`."""
    waits: list[tuple[float, float]] = []

    async def watch() -> None:
        with contextlib.closing(Exchange()) as exchange:
            async with meanwhile(call_lightly(exchange, request, waits)):
                await asyncio.sleep(until - time.monotonic())

    asyncio.run(watch())
    return statistics.fmean(took_s for began, took_s in waits if began + took_s >= since)


async def _peak_per_s(rig: Rig, use: Use, seconds: float) -> float:
    """Return the sustained throughput with few clients.

    The first `seconds` don't count. In them, writes are faster because the drain and the changefeed fall behind.
    """
    rates = []
    for count in _PEAK_CLIENTS:
        clients = _Clients(rig, use)
        since = time.monotonic() + seconds
        await clients.run(count, 2 * seconds)
        ended = time.monotonic()
        rates.append(clients.between(since, ended)[""] / (ended - since))
    return max(rates)


async def _flood(rig: Rig, use: Use, period: Period) -> tuple[Counter[str], float, int]:
    """Return the outcomes of a flood, the light caller's mean wait, and the most bytes that the server has used."""
    loop = asyncio.get_running_loop()
    is_registry = use.program == registry_forms.PROGRAM
    light = rig.request(registry_forms.light_write() if is_registry else gateway_forms.light(), rig.values())
    clients = _Clients(rig, use)
    memory_bytes = 0
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as other:
        await loop.run_in_executor(other, _mean_wait_s, light, 0, 0)  # its imports
        since = time.monotonic() + period.skipped_s
        until = since + period.measured_s
        waiting = loop.run_in_executor(other, _mean_wait_s, light, since, until)
        async with meanwhile(clients.run(CLIENTS, period.skipped_s + period.measured_s)):
            while time.monotonic() < until:
                memory_bytes = max(memory_bytes, await asyncio.to_thread(load.memory_bytes, [rig.server(use.program)]))
                await asyncio.sleep(_MEMORY_PERIOD_S)
        return clients.between(since, until), await waiting, memory_bytes


async def usual_wait_s(rig: Rig, cheapest: Use, period: Period) -> float:
    """Return the light caller's mean wait beside a flood of the cheapest route."""
    _, wait_s, _ = await _flood(rig, cheapest, Period(period.skipped_s / 2, period.measured_s / 2))
    return wait_s


async def measure(rig: Rig, use: Use, period: Period, usual_s: float) -> Flooded:
    """Measure a form's peak with few clients, and then its flood. The servers may have work left, or have ended."""
    peak_per_s = await _peak_per_s(rig, use, _PEAK_PART * period.measured_s)
    outcomes, wait_s, memory_bytes = await _flood(rig, use, period)
    return Flooded(
        what=use.title,
        note=use.form.note,
        size=rig.size,
        peak_per_s=peak_per_s,
        per_s=outcomes.pop("", 0) / period.measured_s,
        wait_s=wait_s,
        usual_wait_s=usual_s,
        memory_mib=memory_bytes / 2**20,
        failures=dict(outcomes.most_common()),
    )
