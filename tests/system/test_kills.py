"""SIGKILL of one or all peers at random moments under load: no acknowledged write is lost, no ID is issued twice."""

from __future__ import annotations

import asyncio
import random

import pytest

from chaos.cluster.cluster import Cluster
from chaos.faults.kill import kill_and_restart
from chaos.workloads.registry_load import RegistryLoad
from tests.harness.process_cluster import MakeCluster

# Long enough to hit every phase of a batch, short enough for many rounds.
MOMENT_MAX_S = 0.5


async def kill_repeatedly(cluster: Cluster, seed: int, count: int) -> None:
    """Kill the leader, all peers, one peer and two peers in turn."""
    chance = random.Random(seed)
    await asyncio.to_thread(cluster.start)
    async with RegistryLoad(cluster, seed=seed) as load:
        for round_number in range(count):
            leader, peers = await asyncio.to_thread(cluster.wait_leader), cluster.peers
            choices = [[leader], peers, [chance.choice(peers)], chance.sample(peers, min(2, len(peers)))]
            victims, delay_s = choices[round_number % len(choices)], chance.uniform(0, MOMENT_MAX_S)
            await kill_and_restart(cluster, load, victims, delay_s=delay_s)
    result, operations = await load.check()
    assert result.ok, f"seed {seed}, base {cluster.base}: {result.problems}"
    assert result.acknowledged > 20 * count, "the clients have hardly written anything"
    # The test would prove little if most operations were refused or had an unknown outcome.
    assert sum(operation.acknowledged for operation in operations) > len(operations) / 2


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "count", [pytest.param(8, marks=pytest.mark.slow), pytest.param(40, marks=pytest.mark.exhaustive)]
)
async def test_killed_peers_lose_no_acknowledged_write(make_cluster: MakeCluster, seed: int, count: int) -> None:
    await kill_repeatedly(make_cluster(gateways={}), seed, count)


@pytest.mark.release
async def test_a_single_peer_killed_repeatedly_loses_no_acknowledged_write(
    make_cluster: MakeCluster, seed: int
) -> None:
    await kill_repeatedly(make_cluster(peers=("a",), gateways={}), seed, count=3)
