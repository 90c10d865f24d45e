"""Creates at a steady rate during a measurement."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator

from ops.measure.driver import Pace, Responses, drive, meanwhile
from ops.measure.latencies import quantiles_ms
from ops.soak.images import image
from raftreg.client.client import Client

_WRITERS = 16


class Writes(Responses):
    """Creates images at the registry, `rate` per second, and records the latencies."""

    def __init__(self, rate: float) -> None:
        super().__init__()
        self._pace = Pace(rate, catches_up=False)

    @contextlib.asynccontextmanager
    async def running(self, registry: Client) -> AsyncIterator[None]:
        """Write for as long as the block lasts. The last writes are awaited: they may be the slowest."""
        is_running = True
        writers = [lambda _due: self.record(registry.create_image(**image(self.requests)))] * _WRITERS
        async with meanwhile(
            drive(writers, itertools.takewhile(lambda _: is_running, self._pace.times()), float)
        ) as load:
            yield
            is_running = False
            await asyncio.wait(load)

    def describe(self, start: float, end: float) -> str:
        """Describe the throughput and latencies of the writes that began in this period."""
        taken = self.between(start, end)
        if len(taken) < 2:
            return "no writes"
        quantiles = quantiles_ms(taken)
        return (
            f"{len(taken) / (end - start):.0f}/s, p50 {quantiles['p50_ms']:.1f} ms, "
            f"p99 {quantiles['p99_ms']:.1f} ms, max {max(taken) * 1000:.0f} ms"
        )
