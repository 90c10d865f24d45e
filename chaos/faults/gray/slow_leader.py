"""Gray faults that make a leader much slower than its followers, but leave it fast enough to prevent an election."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial

from chaos.cluster.starvation import starved
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.gray.fault import OfOneVoter
from chaos.faults.gray.probes import Probe
from chaos.workloads.workload import RunContext

# A leader must be slow for some seconds before it transfers leadership.
TRANSFER_MAX_S = 20.0
# A worn or shared disk. Heartbeats still arrive within the election timeout.
SYNC_DELAY_MS = 120


class SlowLeader(OfOneVoter):
    """The base class of faults that slow down the leader. Writes must continue, and another voter must take over."""

    def _probes(self, site: RunContext) -> list[Probe]:
        attempt = partial(asyncio.to_thread, self._is_replaced)
        successor = Probe(f"a leader other than {self._victim}", attempt, TRANSFER_MAX_S, overlaps=False)
        return [*super()._probes(site), successor]

    def _is_replaced(self) -> bool:
        return any(self._voters.leads(name) for name in self._voters.names if name != self._victim)


class StarvedLeader(SlowLeader):
    name = "gray-starved-leader"

    def __init__(self) -> None:
        self._starvation = contextlib.ExitStack()

    def _missing(self, cluster: ClusterUnderTest) -> str | None:
        return None

    def inject(self, cluster: ClusterUnderTest) -> None:
        self._starvation.enter_context(starved(cluster.processes[self._victim]))

    def heal(self, cluster: ClusterUnderTest) -> None:
        self._starvation.close()


class GroupStarvedLeader(StarvedLeader):
    name = "gray-group-starved-leader"
    within_zone = True


class SlowSyncLeader(SlowLeader):
    name = "gray-slow-fsync"

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.disturbances.set(self._victim, sync_delay_ms=SYNC_DELAY_MS)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.disturbances.set(self._victim)


class GroupSlowSyncLeader(SlowSyncLeader):
    name = "gray-group-slow-fsync"
    within_zone = True
