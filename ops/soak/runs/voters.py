"""`voters`: the voters change under load, as an operator does it.

Three voters are replaced one after the other by three new ones, then there are five, and three again; the last one that
is removed leads. No request of clients that retry may fail, and nothing acknowledged may be lost.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable

from chaos.cluster.cluster import Cluster
from chaos.workloads.registry_load import RegistryLoad
from ops.soak import peers
from ops.soak.outcome import Outcome

CLIENTS = 4
PAUSE_MAX_S = 1.0
# Operations between two changes.
BETWEEN = 200


async def run(_count: int = 1) -> Outcome:
    outcome = Outcome("voters")
    pauses = dict[str, float]()
    async with peers.running() as cluster:
        async with RegistryLoad(cluster, seed=int.from_bytes(os.urandom(4)), clients=CLIENTS) as load:

            async def change(what: str, make: Callable[[], None]) -> None:
                await load.progress(BETWEEN)
                began = time.monotonic()
                await asyncio.to_thread(make)
                await load.progress(BETWEEN)
                pauses[what] = round(load.longest_pause_s(began, time.monotonic()), 3)

            for old, new in ("ad", "be", "cf"):
                await change(f"{new} for {old}", lambda old=old, new=new: _replace(cluster, old, new))  # type: ignore[misc]
            for new in "gh":
                await change(f"add {new}", lambda new=new: _add(cluster, new))  # type: ignore[misc]
            await change("remove g", lambda: _remove(cluster, "g"))
            await change("remove the leader", lambda: _remove(cluster, cluster.wait_leader()))
        result, operations = await load.check()
        outcome.problems += result.problems + await peers.differences(cluster)
    failed = [operation for operation in operations if not operation.acknowledged]
    outcome.figures = {
        "changes": len(pauses), "requests": len(operations), "failed": len(failed),
        "longest_pause_s": max(pauses.values()), **pauses,
    }  # fmt: skip
    outcome.require(not failed, f"{len(failed)} requests failed, the first one: {failed[:1]}")
    outcome.within(max(pauses.values()) <= PAUSE_MAX_S, f"a pause above {PAUSE_MAX_S} s")
    return outcome


def _replace(cluster: Cluster, old: str, new: str) -> None:
    _add(cluster, new)
    _remove(cluster, old)


def _add(cluster: Cluster, name: str) -> None:
    cluster.add_voter(name)
    cluster.wiring.peers = (*cluster.peers, name)


def _remove(cluster: Cluster, name: str) -> None:
    cluster.wiring.peers = tuple(peer for peer in cluster.peers if peer != name)
    cluster.remove_voter(name)
