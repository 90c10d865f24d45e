"""Leadership moves under load, by command and because the leader is stopped: no request of a plain client fails."""

from __future__ import annotations

import asyncio
import json

import pytest

from chaos.cluster.cluster import Cluster
from ops.soak.load.plain_clients import PlainClients
from tests.harness.cli.processes import raftreg

CHANGES = 60  # writes answered between two events
# A busy machine may pause a process for a default election timeout. Here only the test may move leadership.
STEADY = {
    "raft_min_timeout_s": 2.0,
    "raft_max_timeout_s": 3.0,
    "leader_fallback_s": 4.0,
    "link_silence_s": 4.0,
}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("the cluster"), gateways={}, peer_timing=STEADY)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def cluster(shared):
    """All peers run, whatever the test before has stopped."""
    shared.start_and_wait(*(peer for peer in shared.peers if not shared.processes[peer].running))
    return shared


async def command(cluster: Cluster, *arguments: str, status: int = 0) -> str:
    """Run a command of `raftreg` on this cluster and return its output."""
    return await asyncio.to_thread(raftreg, *arguments, "--config", cluster.wiring.registry, status=status)


@pytest.mark.release
async def test_no_request_fails_during_ten_leadership_transfers(cluster: Cluster) -> None:
    leader = await asyncio.to_thread(cluster.wait_leader)
    async with PlainClients(cluster) as clients, cluster.client() as operator:
        for number in range(9):
            await clients.progress(CHANGES)
            to = next(peer for peer in cluster.peers[number % 3 :] + cluster.peers if peer != leader)
            done = await operator.transfer_leadership(to)
            assert (done["from"], done["to"]) == (leader, to)
            leader = to
        done = json.loads(await command(cluster, "leader", "transfer", "--json"))
        assert done["from"] == leader
        leader = done["to"]
        await clients.progress(CHANGES)
    assert clients.failures == []
    assert leader == await asyncio.to_thread(cluster.wait_leader)


@pytest.mark.parametrize("leads", [True, False], ids=["leaders", "followers"])
@pytest.mark.release
async def test_no_request_fails_while_peers_are_stopped(cluster: Cluster, leads: bool) -> None:
    """A stopping follower waits for the answers to the requests that it has forwarded."""
    async with PlainClients(cluster) as clients:
        for number in range(5):
            await clients.progress(CHANGES)
            leader = await asyncio.to_thread(cluster.wait_leader)
            followers = [peer for peer in cluster.peers if peer != leader]
            stopped = leader if leads else followers[number % 2]
            await asyncio.to_thread(cluster.stop_process, stopped)
            assert cluster.processes[stopped].exit_status == 0
            await clients.progress(CHANGES)
            await asyncio.to_thread(cluster.start_and_wait, stopped)
            assert (leader == await asyncio.to_thread(cluster.wait_leader)) is not leads
    assert clients.failures == []


@pytest.mark.slow
@pytest.mark.parametrize("to", ["nobody", None])
async def test_an_impossible_transfer_is_refused_with_the_reason(cluster: Cluster, to: str | None) -> None:
    leader = await asyncio.to_thread(cluster.wait_leader)
    to = to or next(peer for peer in cluster.peers if peer != leader)
    await asyncio.to_thread(cluster.kill, to) if to in cluster.peers else None
    output = await command(cluster, "leader", "transfer", "--to", to, status=1)
    assert output.startswith(
        f"raftreg: {to} is unreachable" if to in cluster.peers else "raftreg: 'nobody' is not a voter"
    )
    assert await asyncio.to_thread(cluster.wait_leader) == leader
