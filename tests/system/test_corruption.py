"""One row of one peer is corrupted on disk: that peer detects it and stops with a message, rejoins with a new store,
and writes continue throughout.
"""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import wait_until
from chaos.faults.stores import corrupt_row
from chaos.workloads.registry_load import RegistryLoad
from raftreg.errors import RegistryError
from tests.harness.cli.processes import assert_ended_fatally, raftreg
from tests.harness.process_cluster import MakeCluster

FOUND_WAIT_S = 60.0


async def verify(cluster: Cluster, *, status: int) -> None:
    """Have all rows read, and expect this exit status."""
    config = cluster.wiring.peer_dir("a") / "raftreg.toml"
    await asyncio.to_thread(raftreg, "verify", "--config", config, "--scrub", status=status)


async def make_lead(cluster: Cluster, peer: str) -> None:
    async with cluster.client() as operator, asyncio.timeout(FOUND_WAIT_S):
        while await asyncio.to_thread(cluster.wait_leader) != peer:
            with contextlib.suppress(RegistryError):  # while the peer catches up
                await operator.transfer_leadership(peer)


async def rejoin(cluster: Cluster, peer: str) -> None:
    """Follow the error message: move the directory away, rejoin, start."""
    cluster.start_process(peer)
    process = cluster.processes[peer]
    assert await asyncio.to_thread(wait_until, lambda: not process.running, FOUND_WAIT_S)
    assert process.exit_status == 1, process.ending()
    assert "stopped for good" in process.log.read_text(), process.ending()
    directory = cluster.wiring.peer_dir(peer)
    (directory / "store").rename(directory / "damaged store")
    await asyncio.to_thread(raftreg, "rejoin", directory)
    await asyncio.to_thread(cluster.start_and_wait, peer)
    assert await asyncio.to_thread(wait_until, lambda: has_caught_up(cluster, peer), FOUND_WAIT_S)


def has_caught_up(cluster: Cluster, peer: str) -> bool:
    status = cluster.query_peer(peer)
    return status is not None and not status["recovering"]


@pytest.mark.parametrize("leads", [False, True], ids=["follower, by its own scrub", "leader, by verify --scrub"])
@pytest.mark.release
async def test_a_peer_with_a_corrupt_row_stops_and_rejoins_while_writes_continue(
    make_cluster: MakeCluster, seed: int, leads: bool
) -> None:
    # The leader's own scrub must not come first. The follower's must read faster than the load writes, on any machine.
    cluster, peer = make_cluster(gateways={}, peer_timing={"scrub_step_s": 3600 if leads else 0.001}), "c"
    await asyncio.to_thread(cluster.start)
    directory = cluster.wiring.peer_dir(peer)
    async with RegistryLoad(cluster, seed=seed, clients=4) as load:
        await load.progress(100)
        await asyncio.to_thread(cluster.stop_process, peer)
        await asyncio.to_thread(raftreg, "verify", "--offline", directory)
        corrupt_row(cluster, peer)
        await asyncio.to_thread(raftreg, "verify", "--offline", directory, status=1)
        cluster.start_process(peer)
        if leads:
            await asyncio.to_thread(cluster.wait_ready, [peer])
            await make_lead(cluster, peer)
            await verify(cluster, status=1)
        await asyncio.to_thread(
            assert_ended_fatally, cluster.processes[peer], "a scrub found that", "the data are corrupt"
        )
        await load.progress(50)
        await rejoin(cluster, peer)
        await load.progress(50)
        await verify(cluster, status=0)
    result, _ = await load.check()
    assert result.ok, f"seed {seed}, base {cluster.base}: {result.problems}"
