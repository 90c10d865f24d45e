"""Followers answer heartbeats and pass on the changefeed, and what all zones read costs the leader little."""

from __future__ import annotations

import contextlib
import random
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from raftreg import errors
from raftreg.api import console, relay
from raftreg.client import relays
from raftreg.client.client import Client
from raftreg.client.endpoints import Endpoints
from raftreg.credentials import certificates
from raftreg.credentials.revocations import Revocation
from raftreg.peer.zone_table import ZoneTable
from raftreg.protocol.feed_filter import FeedFilter
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state import queries
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.registry import READY_S, Registry, registry, until


async def beat(gateway: Client, depth: int = 0) -> Any:
    report = ZoneReport(state="online", every_s=0.5, queue_depth=depth)
    return await gateway.heartbeat("ams", "ams-1", level=FEATURE_LEVEL, report=report, is_regular=True, relay=True)


async def until_answered_by(gateway: Client, kind: str | None) -> None:
    async def it_is() -> bool:
        return bool((await beat(gateway)).get("relay") == kind)

    await until(it_is)


def sparing(cluster: Registry) -> Client:
    return cluster.client("ams-1", spares_leader=True, attempt_s=READY_S, deadline_s=READY_S)


@pytest.fixture(autouse=True)
def no_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relays, "REFUSED_S", 0.5)


@pytest.mark.release
async def test_a_gateway_stays_with_followers_whoever_leads_until_it_is_revoked(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster, sparing(cluster) as gateway, cluster.client() as operator:
        await gateway.register_gateway("ams", "ams-1", "")

        async def settled(depth: int) -> str:
            async def leader_has_only_the_report() -> bool:
                await anext(feed)
                lease = await beat(gateway, depth)
                async with cluster.client(at=await cluster.leader()) as leader:
                    (zone,) = (await leader.request("GET", "activity"))["zones"]
                    has_report = (zone["report"] or {}).get("queue_depth") == depth
                    return "relay" in lease and has_report and (await leader.status())["feed_consumers"] == 0

            await until_answered_by(gateway, "follower")
            await until(leader_has_only_the_report)
            return str(gateway.nearest().name)

        async with contextlib.aclosing(gateway.changes("1.0", heartbeat_s=0.1)) as feed:
            await operator.transfer_leadership(await settled(1))
            follower = await settled(2)
            gateway.endpoints.slack_s, answered = 1, {}
            await gateway.request("POST", "zones/ams/deletions", body={"numbers": [1]}, safe=True, answered=answered)
            assert answered["X-Raftreg-Peer"] != answered["X-Raftreg-Leader"]
            await cluster.stop(follower)
            assert await gateway.confirm_deletions("ams", [1]) == 0
            await settled(3)
        await operator.revoke(Revocation.make(certificates.load_authority(cluster.directory), "gateway", "ams-1"))
        with pytest.raises(errors.CertificateRevoked):
            await until_answered_by(gateway, "no peer")


@pytest.mark.slow
async def test_a_follower_that_is_cut_off_vouches_for_nothing_since_then(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster, sparing(cluster) as gateway:
        await gateway.register_gateway("ams", "ams-1", "")
        await until_answered_by(gateway, "follower")
        left = str(gateway.nearest().name)
        for name in sorted(set("abc") - {left}, key=lambda name: cluster.peers[name].raft.is_leader):
            await cluster.stop(name)
        cut_at = time.monotonic()
        async with cluster.http("ams-1", at=left) as http:

            async def refuses() -> bool:
                asked_at = time.monotonic()
                answer = await http("POST", "zones/ams/heartbeat?relay=true", {"level": FEATURE_LEVEL})
                assert asked_at - float(answer.headers["X-Raftreg-Staleness"]) <= cut_at + 0.001
                return answer.status == 503 and answer.error["code"] == "no_quorum"

            await until(refuses)


async def test_a_summary_begins_no_lease_replaces_no_later_report_and_is_not_for_gateways(
    cluster: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = {"state": "online", "every_s": 60}
    rows = [{"zone": zone, "gateway": "x", "level": 4, "age_s": 600, "report": report} for zone in ("ams", "fra", "no")]
    async with cluster.client() as operator, sparing(cluster) as gateway, cluster.http("a") as peer:
        for zone in ("ams", "fra"):
            await operator.register_zone(zone, all_projects=True)
        await gateway.heartbeat(
            "ams", "ams-1", level=FEATURE_LEVEL, report=ZoneReport(state="online", every_s=600), relay=True
        )
        assert (await peer("POST", "heartbeats", {"heartbeats": rows})).status == 200
        assert (await peer("POST", "heartbeats", {"heartbeats": rows * relay.SUMMARY_ROWS_MAX})).status == 400
        with pytest.raises(errors.Forbidden):
            await gateway.request("POST", "heartbeats", body={"heartbeats": rows})
        ams, fra = (await operator.request("GET", "activity"))["zones"]
        assert (ams["report"]["every_s"], fra["live"]) == (600, False)
        monkeypatch.setattr(console, "ZONES_MAX", 1)
        assert [zone["zone"] for zone in (await operator.request("GET", "activity"))["zones"]] == ["fra"]


async def test_the_directory_and_a_quiet_feed_change_with_gateways_and_not_with_leases(cluster: Registry) -> None:
    view, draw = cluster.peers["a"].reads.view, random.Random(1)
    table, endpoints, changed = ZoneTable(view), {}, 0
    async with cluster.client() as operator:
        digest = None
        for _ in range(30):
            zone, before = f"z{draw.randrange(8)}", dict(endpoints)
            if zone in endpoints and draw.random() < 0.5:
                await operator.heartbeat(zone, f"{zone}-1")
            else:
                endpoints[zone] = f"https://{zone}:{draw.randrange(1, 3)}"
                await operator.register_zone(zone, all_projects=True)
                await operator.register_gateway(zone, f"{zone}-1", endpoints[zone])
            digest, zones = await operator.directory(digest)
            found = zones and {name: zone["gateways"][f"{name}-1"]["endpoint"] for name, zone in zones.items()}
            assert found == (None if endpoints == before else endpoints)
            assert (table.rows(), table.digest()) == (queries.zones(view()), ZoneTable(view).digest())
            changed += endpoints != before
        async with contextlib.aclosing(operator.changes("1.0", wanted=FeedFilter(quiet=True))) as feed:
            *changes, last = [await anext(feed) for _ in range(len(endpoints) + changed + 1)]
        assert {change["op"] for change in changes} == {"register_zone", "register_gateway"}
        assert (last["type"], last["cursor"]) == ("heartbeat", f"1.{queries.revision(view())}")


def test_gateways_spread_over_the_near_followers_and_take_the_leader_last() -> None:
    crowd = [Endpoints({name: f"https://{name}" for name in "abcd"}, spares_leader=True) for _ in range(200)]

    def chosen(leader: str, failed: str = "") -> Counter[str | None]:
        for endpoints in crowd:
            for one, rtt_s in zip(endpoints, (0.001, 0.002, 0.003, 0.1), strict=True):
                endpoints.avoid(one) if str(one.name) in failed else endpoints.measured(one, rtt_s)
            endpoints.prefer(leader)
        return Counter(endpoints.nearest().name for endpoints in crowd)

    for leader, failed, used in (("a", "", "bc"), ("b", "", "ac"), ("b", "a", "c"), ("b", "", "ac"), ("b", "acd", "b")):
        counts = chosen(leader, failed)
        assert set(counts) == set(used)
        assert min(counts.values()) > 40
