"""Observers as processes: they serve reads and the changefeed over a slow link to the voters, and report their
staleness correctly.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from itertools import count

import pytest

from chaos.cluster import links
from chaos.cluster.cluster import Cluster
from raftreg.client.client import Client
from raftreg.credentials.certificates import api_client_context
from raftreg.protocol import wire
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.process_cluster import MakeCluster, asking, started
from tests.harness.registry import Answer, until

_FAR_MS = 50  # each way: round trips of 100 ms


def names(answer: Answer) -> list[str]:
    return [image["name"] for image in answer.body["images"]]


def staleness(answer: Answer) -> float:
    return float(answer.headers[wire.HEADER_STALENESS])


def voters(cluster: Cluster) -> Client:
    return Client(cluster.registry_urls, ssl=api_client_context(cluster.wiring.operator_tls()))


@pytest.mark.slow
async def test_a_far_observer_answers_all_reads_and_refuses_writes(make_cluster: MakeCluster) -> None:
    cluster = await started(make_cluster, proxied=True, gateways={}, observers=("ams",))
    await asyncio.to_thread(cluster.delay, "ams", _FAR_MS)
    async with voters(cluster) as registry, asking(cluster, "ams") as ask:
        await registry.create_image(attributes={"name": "one"})
        assert names(await ask("GET", "images")) == ["one"], "a linearizable read sees what was acknowledged before"
        fresh = await ask("GET", "images?consistency=bounded&max_staleness=5")
        assert names(fresh) == ["one"]
        assert staleness(fresh) < 5
        refused = await ask("POST", "images", {"attributes": {"name": "two"}})
        assert refused.status == 503
        assert refused.headers["Retry-After"]
        leader = await asyncio.to_thread(cluster.wait_leader)
        assert (refused.error["code"], refused.error["leader"]) == ("not_leader", leader)
        assert leader in refused.error["message"]
        assert refused.error["definite"]
        beat = await ask("POST", "zones/ams/heartbeat", {"gateway": "ams-1"})
        assert (beat.status, beat.error["code"]) == (503, "not_leader")
        status = (await ask("GET", "status")).body
        assert (status["role"], status["leader"]) == ("observer", leader)
    seen = await asyncio.to_thread(cluster.query_peer, leader)
    assert seen is not None
    assert seen["observers"]["ams"]["connected"]
    assert set(seen["peers"]) == set(cluster.peers) - {leader}


@pytest.mark.slow
async def test_an_observer_s_feed_bootstrap_and_heartbeats_come_from_its_own_state(make_cluster: MakeCluster) -> None:
    cluster = await started(make_cluster, proxied=True, gateways={}, observers=("ams",))
    async with voters(cluster) as registry, asking(cluster, "ams") as ask:
        await registry.create_image(attributes={"name": "one"})
        chunk = (await ask("GET", "bootstrap")).body
        assert [image["name"] for image in chunk["images"]] == ["one"]
        near = Client([cluster.url("ams")], ssl=api_client_context(cluster.wiring.operator_tls()))
        async with near, contextlib.aclosing(near.changes(chunk["start"])) as feed:
            await registry.create_image(attributes={"name": "two"})
            async with asyncio.timeout(20):
                async for message in feed:
                    if message["type"] == "change":
                        assert message["revision"] == int(chunk["start"].partition(".")[2]) + 1
                        break
        await registry.register_zone("ams", all_projects=True)
        await registry.register_gateway("ams", "ams-1", "")
        urls = [cluster.url("ams"), cluster.url(await asyncio.to_thread(cluster.wait_leader))]
        async with Client(urls, ssl=cluster.client_context(), spares_leader=True) as gateway:
            beat = partial(gateway.heartbeat, "ams", "ams-1", level=FEATURE_LEVEL)
            await beat()
            depths, relayed = count(1), set()

            async def leader_has_a_relayed_report() -> bool:
                report = ZoneReport(state="online", every_s=1, queue_depth=next(depths))
                if (await beat(report=report, relay=True)).get("relay") == "observer":
                    relayed.add(report.queue_depth)
                async with asking(cluster, await asyncio.to_thread(cluster.wait_leader)) as leader:
                    (zone,) = (await leader("GET", "activity")).body["zones"]
                return (zone["report"] or {}).get("queue_depth") in relayed

            await until(leader_has_a_relayed_report)
            gateway.misses_voters = True
            assert (await beat(relay=True)).get("relay") != "observer"


@pytest.mark.parametrize("mode", ["blackhole", "reset"])
@pytest.mark.release
async def test_an_isolated_observer_serves_stale_reads_and_reports_growing_staleness(
    make_cluster: MakeCluster, mode: links.Mode
) -> None:
    cluster = await started(make_cluster, proxied=True, gateways={}, observers=("ams",))
    async with voters(cluster) as registry, asking(cluster, "ams") as ask:
        await registry.create_image(attributes={"name": "one"})
        assert names(await ask("GET", "images")) == ["one"]
        await asyncio.to_thread(cluster.isolate, "ams", mode)

        async def is_on_its_own() -> bool:
            return bool((await ask("GET", "/healthcheck")).body["leader"] is None)

        await until(is_on_its_own)
        await registry.create_image(attributes={"name": "two"})
        ages = []

        async def is_seconds_old() -> bool:
            answer = await ask("GET", "images?consistency=stale")
            assert names(answer) == ["one"]
            ages.append(staleness(answer))
            return ages[-1] > 2

        await until(is_seconds_old)
        assert ages == sorted(ages)
        assert names(await ask("GET", "images?consistency=bounded&max_staleness=3600")) == ["one"]
        for query in ("images", "images?consistency=bounded&max_staleness=1"):
            refused = await ask("GET", query)
            assert (refused.status, refused.error["code"]) == (503, "no_quorum")
        assert (await ask("POST", "ids", {"count": 1})).error["code"] == "no_quorum"
        await asyncio.to_thread(cluster.reconnect, "ams")

        async def is_back() -> bool:
            answer = await ask("GET", "images")
            return answer.status == 200 and sorted(names(answer)) == ["one", "two"]

        await until(is_back)
