"""The base classes of the faults that the chaos suite injects into a real cluster."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from chaos.checker.history import FAULTS_PROCESS, STEP
from chaos.cluster.under_test import ClusterUnderTest
from chaos.workloads.workload import RunContext


@dataclass(frozen=True)
class Aim:
    """The target of a fault: a description, the processes and groups that fail, the zones that will be isolated.

    `clock` is a process or group whose wall clock the fault shifts, and the offset in seconds.
    """

    target: str
    down: tuple[str, ...] = ()
    cut: tuple[str, ...] = ()
    clock: tuple[str, int] | None = None


class Fault(ABC):
    """The base class of faults: `aim` chooses a target, `inject` breaks it, and `heal` repairs it.

    An object is used for one injection. These three methods block, and run in a thread. `heal` is also called after a
    failed `inject`, and may return before restarted processes are ready.
    """

    name: ClassVar[str]
    alone: ClassVar[bool] = False
    """Whether the fault must not be combined with another, because the two could remove more data or votes than the
    product tolerates.
    """
    spoils: ClassVar[tuple[str, ...]] = ()
    """The names of the workloads whose checks don't hold under this fault; a run with any of them skips the fault."""
    within_zone: ClassVar[bool] = False
    """Whether the fault neither needs nor heals a zone's link to the registry, and so can hit a partitioned zone."""
    crashes: ClassVar[bool] = False
    """Whether the processes that the fault takes down end without a clean stop, when it is injected or healed."""
    longer_s: ClassVar[float] = 0.0
    """The seconds by which this fault outlasts its scheduled duration."""
    needs_names: ClassVar[bool] = False
    """Whether the fault needs a cluster whose processes address each other by host names."""

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        """Return the reason why the fault can't be injected into this cluster; None if it can."""
        return None

    @abstractmethod
    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        """Choose the fault's target and parameters, remember them for `inject`, and return their description."""

    @abstractmethod
    def inject(self, cluster: ClusterUnderTest) -> None:
        """Inject the fault into the target that `aim` has chosen."""

    async def observe(self, site: RunContext) -> None:
        """Record in the history how the cluster behaves. The fault stays in force until this returns."""
        return

    @abstractmethod
    def heal(self, cluster: ClusterUnderTest) -> None:
        """Remove the fault from the cluster. This is also called after a failed `inject`."""

    async def observe_healed(self, site: RunContext) -> None:
        """Record in the history how the cluster behaves after `heal`. The next fault waits until this returns."""
        return


def record_step(site: RunContext, text: str, *, killed: Sequence[str] = ()) -> None:
    """Record for the report what a fault with several steps has just done, and which processes it has killed."""
    site.history.ok(site.history.invoke(FAULTS_PROCESS, STEP, text=text, killed=killed))


class OfOneProcess(Fault):
    """The base class of faults in one process: in half of the cases the registry's leader, otherwise a random voter,
    observer or gateway.
    """

    _victim = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        other = chance.choice(cluster.servers)
        self._victim = cluster.wait_leader() if chance.random() < 0.5 else other
        return Aim(self._victim, down=cluster.affected_by(self._victim))
