"""The base class of workloads, and the context that their clients share during a run."""

from __future__ import annotations

import asyncio
import random
import uuid
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Any, ClassVar

from chaos import config
from chaos.checker.history import History
from chaos.cluster.under_test import ClusterUnderTest
from raftreg.client.client import Client


@dataclass
class RunContext:
    """The context that a run's workloads and faults share: cluster, history, seed, and the event that stops clients."""

    cluster: ClusterUnderTest
    history: History
    seed: int
    stopped: asyncio.Event = field(default_factory=asyncio.Event)
    _pause: asyncio.Lock = field(default_factory=asyncio.Lock)

    def client(self, at: str | None = None) -> Client:
        """Return a registry client that finds the leader, or with `at` a client of only that peer or observer."""
        return self.cluster.client(config.REQUEST_MAX_S, at=at)

    def chance(self, process: str) -> random.Random:
        """Return a new random generator that is determined by the run's seed and the client's name."""
        return random.Random(f"{self.seed}.{process}")

    async def pace(self) -> bool:
        """Pause between two of a client's operations, and return whether the client should continue."""
        try:
            await asyncio.wait_for(self.stopped.wait(), config.CLIENT_PACE_S)
        except TimeoutError:
            await self.wait_while_paused()
            return True
        return False

    def paused(self) -> AbstractAsyncContextManager[None]:
        """Return a context in which the workloads' clients begin no further operation."""
        return self._pause

    async def wait_while_paused(self) -> None:
        async with self._pause:
            pass


class Workload(ABC):
    """A set of clients that send one kind of requests while faults are injected. An object is used for one run."""

    name: ClassVar[str]
    finish_only_reads: ClassVar[bool] = False
    """Whether `finish` only collects evidence. It then runs even after a violation has stopped the faults."""

    async def prepare(self, site: RunContext) -> None:
        """Create what must exist before the first fault."""
        return

    @abstractmethod
    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        """Return a coroutine for each of the workload's clients. Each must end once `site.stopped` is set."""

    async def finish(self, site: RunContext) -> None:
        """Run the workload's final requests after healing and draining, such as reads of what another zone created."""
        return

    async def destroy(self, site: RunContext) -> None:
        """Run a destructive last phase after the final state was read. It may leave the cluster broken.

        Only the checks of the servers workload see its operations.
        """
        return


def new_uuid(chance: random.Random) -> str:
    return str(uuid.UUID(int=chance.getrandbits(128), version=4))
