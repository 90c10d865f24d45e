"""Links between peers are cut. While a majority is connected it continues, and nothing is lost. Without one, each peer
refuses requests that need a quorum, names the unreachable peers, and still serves stale reads.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest

from chaos.cluster import links, processes
from chaos.workloads.registry_load import RegistryLoad
from tests.harness.process_cluster import MakeCluster, asking, started
from tests.harness.registry import Answer, Http

# Timeout for everything that must happen, long enough for a busy machine.
SOON_S = 30.0


@pytest.mark.parametrize("mode", ["blackhole", pytest.param("reset", marks=pytest.mark.needs("toxiproxy"))])
async def test_an_isolated_leader_is_replaced_and_its_writes_happen_once(
    make_cluster: MakeCluster, seed: int, mode: links.Mode
) -> None:
    cluster = await started(make_cluster, proxied=True, gateways={})
    async with RegistryLoad(cluster, seed=seed) as load:
        await load.progress(40)
        leader = await asyncio.to_thread(cluster.wait_leader)
        await asyncio.to_thread(cluster.isolate, leader, mode)

        def replaced() -> bool:
            return cluster.leader() not in (None, leader)

        assert await asyncio.to_thread(processes.wait_until, replaced, 30.0)
        await load.progress(40)
        await asyncio.to_thread(cluster.reconnect, leader)
        await asyncio.to_thread(cluster.wait_ready, cluster.peers)
        await load.progress(40)
    result, _ = await load.check()
    assert result.ok, f"seed {seed}, base {cluster.base}: {result.problems}"


@pytest.mark.needs("toxiproxy")
@pytest.mark.release
async def test_a_flapping_link_between_two_peers_interrupts_no_peer_for_long(
    make_cluster: MakeCluster, seed: int
) -> None:
    cluster = await started(make_cluster, proxied=True, gateways={})
    assert cluster.links is not None
    async with RegistryLoad(cluster, seed=seed) as load:
        with cluster.links.flap("raft-a-b", down_s=0.3, up_s=0.2), cluster.links.flap("raft-b-a", down_s=0.2, up_s=0.3):
            for _ in range(3):
                await load.progress(50)
        await asyncio.to_thread(cluster.wait_ready, cluster.peers)
        await load.progress(50)
    result, _ = await load.check()
    assert result.ok, f"seed {seed}, base {cluster.base}: {result.problems}"


@pytest.mark.release
@pytest.mark.parametrize("mode", ["blackhole", "reset"])
@pytest.mark.needs("toxiproxy")
async def test_without_a_quorum_every_peer_gives_the_reason_and_serves_stale_reads(
    make_cluster: MakeCluster, mode: links.Mode
) -> None:
    cluster = await started(make_cluster, proxied=True, gateways={})
    async with contextlib.AsyncExitStack() as stack:
        peers = {peer: await stack.enter_async_context(asking(cluster, peer)) for peer in cluster.peers}
        for ask in peers.values():
            assert (await ask("POST", "ids", {"count": 1})).status == 201
        for peer in peers:
            await asyncio.to_thread(cluster.isolate, peer, mode)
        for peer, ask in peers.items():
            others = [other for other in peers if other != peer]
            for method, path, body in (("POST", "ids", {"count": 1}), ("GET", "images", None)):
                refusal = await refused(ask, method, path, body)
                assert refusal.headers["Retry-After"] == "1"
                assert (refusal.error["definite"], refusal.error["not_connected"]) == (True, others)
                assert f"{peer} knows no leader: not connected with {', '.join(others)}" in refusal.error["message"]
            stale = await ask("GET", "images?consistency=stale")
            assert (stale.status, stale.body["images"]) == (200, [])
        for peer in peers:
            await asyncio.to_thread(cluster.reconnect, peer)
        await asyncio.to_thread(cluster.wait_ready, cluster.peers)
        for ask in peers.values():
            assert (await ask("POST", "ids", {"count": 1})).status == 201


async def refused(ask: Http, method: str, path: str, body: Any) -> Answer:
    """The refusal. Before the peer notices its isolation, requests end with an unknown outcome, or are redirected to a
    leader that can't be reached."""
    async with asyncio.timeout(SOON_S):
        while True:
            answer = await ask(method, path, body, redirected=False)
            assert answer.status in (307, 503, 504) or (answer.status < 300 and method == "GET")
            if answer.status == 503 and answer.error["code"] == "no_quorum":
                return answer
