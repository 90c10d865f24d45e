"""The client of the benchmark. It writes to each voter in turn, on a fixed schedule and without retries.

No write waits for an earlier one, so a request that is stuck at an old leader doesn't extend a pause.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from typing import Generic

from ops.bench.faults.clusters import C, Cluster, Voter
from ops.measure.connections import WrongResponse

# The resolution of the measurement. Both systems together leave most of two cores idle at this rate.
INTERVAL_S = 0.02
# A later response doesn't count. This bounds the open connections to a hundred.
_TIMEOUT_S = 2.0


class Writer(Generic[C]):
    """Writes to a cluster, and records the monotonic time of each acknowledgement in `acknowledged`."""

    def __init__(self, cluster: Cluster[C]) -> None:
        self._cluster = cluster
        self.acknowledged: list[float] = []

    async def run(self) -> None:
        """Begin a write every INTERVAL_S. Runs until cancelled."""
        pools = [(voter, list[C]()) for voter in self._cluster.voters]
        try:
            async with asyncio.TaskGroup() as writes:
                for voter, idle in itertools.cycle(pools):
                    writes.create_task(self._write(voter, idle))
                    await asyncio.sleep(INTERVAL_S)
        finally:
            for _, idle in pools:
                for connection in idle:
                    connection.close()

    async def _write(self, voter: Voter, idle: list[C]) -> None:
        with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
            async with asyncio.timeout(_TIMEOUT_S):
                connection = idle.pop() if idle else await self._cluster.connect(voter)
                on_failure.callback(connection.close)
                with contextlib.suppress(WrongResponse):
                    await self._cluster.write(connection)
                    self.acknowledged.append(time.monotonic())
            on_failure.pop_all()
            idle.append(connection)
