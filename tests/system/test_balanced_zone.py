"""A zone of three gateway processes behind its balancer."""

from __future__ import annotations

import asyncio

import aiohttp
import pytest

from tests.harness.process_cluster import MakeCluster, started

DATA = bytes(range(256)) * 1024


@pytest.mark.slow
@pytest.mark.parametrize(
    "with_haproxy",
    [
        pytest.param(False, marks=pytest.mark.release),
        pytest.param(True, marks=pytest.mark.needs("haproxy", "toxiproxy")),
    ],
)
async def test_an_image_outlives_the_disk_of_the_leader(make_cluster: MakeCluster, with_haproxy: bool) -> None:
    cluster = await started(make_cluster, peers=["a"], groups={"fra": 3}, proxied=with_haproxy)
    group, fra, ams = cluster.groups["fra"], cluster.zones["fra"], cluster.zones["ams"]
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(
        connector=connector, headers={"X-Auth-Token": fra.token}, raise_for_status=True
    ) as http:
        answering = {(await (await http.get(f"{fra.url}/zonegw/v1/status")).json())["group"]["name"] for _ in range(9)}
        assert answering == set(group.peers)
        created = await http.post(f"{fra.url}/v2/images", json={"disk_format": "raw", "container_format": "bare"})
        file = (await created.json())["file"]
        assert created.headers["Location"].startswith(fra.url)
        await http.put(f"{fra.url}{file}?wait=registry", data=DATA)

        leader = await asyncio.to_thread(group.wait_leader)
        await asyncio.to_thread(cluster.kill, leader)
        assert await asyncio.to_thread(group.wait_leader) != leader
        assert await (await http.get(fra.url + file)).read() == DATA
        assert await (await http.get(ams.url + file, headers={"X-Auth-Token": ams.token})).read() == DATA

        await asyncio.to_thread(group.wipe, leader)
        await asyncio.to_thread(cluster.start_process, leader)
        await asyncio.to_thread(group.wait_healthy)
        for peer in group.peers:
            assert await (await http.get(group.url(peer) + file)).read() == DATA
