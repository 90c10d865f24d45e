"""The interface of workloads."""

from __future__ import annotations

import asyncio
import random
import uuid
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from chaos import config
from chaos.checker.history import History
from chaos.cluster.under_test import ClusterUnderTest
from raftreg.client.client import Client


@dataclass
class Site:
    """The cluster, history and seed of a run."""

    cluster: ClusterUnderTest
    history: History
    seed: int
    stopped: asyncio.Event = field(default_factory=asyncio.Event)

    def client(self, at: str | None = None) -> Client:
        """A client of the registry that finds the leader, or with `at` one that asks only this peer or observer."""
        return self.cluster.client(config.REQUEST_MAX_S, at=at)

    def chance(self, process: str) -> random.Random:
        """The random numbers of one client, determined by the seed."""
        return random.Random(f"{self.seed}.{process}")

    async def pace(self) -> bool:
        """Pause between two operations; False when the run is over."""
        try:
            await asyncio.wait_for(self.stopped.wait(), config.CLIENT_PACE_S)
        except TimeoutError:
            return True
        return False


class Workload(ABC):
    """Clients of one kind. An object is used for one run."""

    name: ClassVar[str]

    async def prepare(self, site: Site) -> None:
        """Create what must exist before the first fault."""
        return

    @abstractmethod
    def clients(self, site: Site) -> Sequence[Coroutine[Any, Any, None]]:
        """The clients. Each works until the run is over."""

    async def finish(self, site: Site) -> None:
        """Work after healing and draining, such as reading in one zone what was created in another."""
        return

    async def destroy(self, site: Site) -> None:
        """Work after the final state was read, which may leave the cluster broken. Other checks don't see it."""
        return


def new_uuid(chance: random.Random) -> str:
    return str(uuid.UUID(int=chance.getrandbits(128), version=4))
