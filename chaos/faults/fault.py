"""The interface of faults."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

from chaos.cluster.under_test import ClusterUnderTest
from chaos.workloads.workload import Site


@dataclass(frozen=True)
class Aim:
    """The target of a fault: a description, the processes and groups that fail, the zones that will be isolated."""

    target: str
    down: tuple[str, ...] = ()
    cut: tuple[str, ...] = ()


class Fault(ABC):
    """One way to break a cluster. An object is used for one injection.

    All methods but `observe` block and run in a thread. `heal` undoes exactly what `inject` did, also after a failed
    `inject`. It may return before started processes are ready.
    """

    name: ClassVar[str]
    alone: ClassVar[bool] = False
    """Removes data or votes: together with another fault it could break more than the promises cover."""
    spoils: ClassVar[tuple[str, ...]] = ()
    """Workloads whose promises do not hold under this fault, such as writes to a registry that is restored."""
    within_zone: ClassVar[bool] = False
    """Needs no link between a zone and the registry, and heals none."""
    longer_s: ClassVar[float] = 0.0
    """How much longer than other faults it stays in force."""
    needs_names: ClassVar[bool] = False
    """The processes must address each other by host names."""

    def available(self, cluster: ClusterUnderTest) -> str | None:
        """None if the fault can be injected in this cluster, or else the reason."""
        return None

    @abstractmethod
    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        """Choose the target."""

    @abstractmethod
    def inject(self, cluster: ClusterUnderTest) -> None:
        """Break the target."""

    async def observe(self, site: Site) -> None:
        """Record in the history how the cluster behaves. The fault stays in force until this returns."""
        return

    @abstractmethod
    def heal(self, cluster: ClusterUnderTest) -> None:
        """Undo `inject`."""


class OfOneProcess(Fault):
    """A fault of one process: in half of the cases the leader, otherwise any peer, observer or gateway."""

    _victim = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        other = chance.choice(cluster.servers)
        self._victim = cluster.wait_leader() if chance.random() < 0.5 else other
        return Aim(self._victim, down=cluster.affected_by(self._victim))
