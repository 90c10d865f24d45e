"""Many gateways in one process: `python -m ops.soak.load.gateway_crowd CONFIG...`.

Images are created without HTTP, because the registry and the feed are measured. It prints "ready" when all gateways are
online. For each line {"rate", "seconds"} on standard input it creates images at that rate in all gateways in turn,
waits until the queues are drained, and prints {"created", "refused", "parked", "late_s", "drained_s", "lags",
"states"}.
`lags` are the counts of `Latencies` for the time from a change at the registry to its place in a catalogue.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import uvloop

from chaos.simulation.patches import replaced
from ops.measure.driver import Pace, pace
from ops.measure.latencies import Latencies
from zonegw.access.identity import Identity
from zonegw.config import gateway as config
from zonegw.database.catalogue import Catalogue
from zonegw.errors import GatewayError
from zonegw.identity.static_tokens import with_implied
from zonegw.images.images import Request
from zonegw.main import Gateway

_ONLINE_MAX_S, _DRAINED_MAX_S, _LOOK_S = 180.0, 120.0, 0.05
# Real gateways run elsewhere: these must not slow down the registry.
_NICE = 10


def project_of(gateway: str) -> str:
    """The tenant of a gateway's zone."""
    return f"tenant-of-{gateway}"


class Crowd:
    """The gateways of this process."""

    def __init__(self, gateways: list[Gateway], lags: Latencies) -> None:
        self.gateways, self.lags = gateways, lags

    async def online(self) -> None:
        async with asyncio.timeout(_ONLINE_MAX_S):
            while any(gateway.status.state != "online" for gateway in self.gateways):  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_S)

    async def work(self, rate: float, seconds: float) -> dict[str, Any]:
        """Create images at this rate, then wait until the queues are drained."""
        self.lags.clear()
        refused: list[str] = []
        ends = time.monotonic() + seconds

        async def create(number: int) -> None:
            try:
                await self._create(self.gateways[number % len(self.gateways)])
            except GatewayError as error:
                refused.append(error.message)

        created = await pace(Pace(rate, ends), create)
        late_s, lags = time.monotonic() - ends, self.lags.counts
        return {
            "created": created - len(refused), "refused": refused[:3], "late_s": late_s, "lags": lags,
            "drained_s": await self._drained(), "parked": sum(self._parked(gateway) for gateway in self.gateways),
            "states": Counter(gateway.status.state for gateway in self.gateways),
        }  # fmt: skip

    @staticmethod
    async def _create(gateway: Gateway) -> None:
        who = Identity("backup", project_of(gateway.config.gateway), with_implied(["member"]))
        attributes = {"name": "nightly", "disk_format": "qcow2", "container_format": "bare", "visibility": "private"}
        properties = {"image_type": "backup", "backup_type": "daily", "os_type": "linux"}
        await gateway.images.create(Request(who), None, attributes, properties, [])

    async def _drained(self) -> float | None:
        """Seconds until nothing is pending; None after the timeout."""
        began = time.monotonic()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_DRAINED_MAX_S):
                while any(gateway.queue.depth(gateway.store.read()) for gateway in self.gateways):  # noqa: ASYNC110
                    await asyncio.sleep(_LOOK_S)
            return time.monotonic() - began
        return None

    @staticmethod
    def _parked(gateway: Gateway) -> int:
        return gateway.queue.parked_count(gateway.store.read())


async def serve(configs: list[Path]) -> None:
    lags, apply_change = Latencies(), Catalogue.apply_change

    def measured(catalogue: Catalogue, txn: Any, change: Any) -> Any:
        lags.add(time.time() - change["time"] / 1e6)
        return apply_change(catalogue, txn, change)

    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(replaced([(Catalogue, "apply_change", measured)]))
        crowd = Crowd([await stack.enter_async_context(Gateway(config.load(path))) for path in configs], lags)
        await crowd.online()
        print("ready", flush=True)
        loop = asyncio.get_running_loop()
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            print(json.dumps(await crowd.work(**json.loads(line))), flush=True)


if __name__ == "__main__":
    os.nice(_NICE)
    uvloop.run(serve([Path(argument) for argument in sys.argv[1:]]))
