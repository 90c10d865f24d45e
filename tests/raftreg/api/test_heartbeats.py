"""The WebSocket of heartbeats: it saves requests, and changes nothing else."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from raftreg import errors
from raftreg.api.heartbeats import MESSAGE_BYTES_MAX, Heartbeats
from raftreg.client.client import Client
from raftreg.config import Limits
from raftreg.credentials import certificates
from raftreg.credentials.revocations import Revocation
from raftreg.peer.leases import LeaseKeeper
from raftreg.protocol import wire
from raftreg.protocol.zone_report import ERRORS_CHARS_MAX, FIGURE_MAX, STORES_CHARS_MAX, ZoneReport
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.registry import READY_S, Registry, registry, until

pytestmark = pytest.mark.slow

PATH = f"{wire.PREFIX}/zones/ams/heartbeat"
GOOD = wire.pack({"gateway": "ams-1", "level": FEATURE_LEVEL})


async def beat(gateway: Client, **options: Any) -> Any:
    return await gateway.heartbeat("ams", "ams-1", **{"level": FEATURE_LEVEL, "is_regular": True, **options})


async def requests(cluster: Registry, method: str = "POST") -> int:
    """How many requests for the path all running peers have answered."""
    pattern = rf'_requests_total{{route="{method} [^"]*/heartbeat",status="\d+"}} (\d+)'
    counted = 0
    for name in cluster.peers:
        async with cluster.http(at=name) as http:
            counted += sum(map(int, re.findall(pattern, (await http("GET", "/metrics")).body)))
    return counted


async def until_open(cluster: Registry, gateway: Client) -> None:
    async def needs_no_request() -> bool:
        before = await requests(cluster)
        await beat(gateway)
        return await requests(cluster) == before

    await until(needs_no_request)


@contextlib.asynccontextmanager
async def beating(cluster: Registry) -> AsyncIterator[Client]:
    """The client of a gateway whose WebSocket is open."""
    async with cluster.client("ams-1", attempt_s=READY_S, deadline_s=READY_S) as gateway:
        gateway.nearest()  # as for a gateway's feed: the measurements tell which peer is at which URL
        await gateway.register_zone("ams")
        await gateway.register_gateway("ams", "ams-1", "")
        await until_open(cluster, gateway)
        yield gateway


async def test_a_message_does_what_a_request_does(cluster: Registry) -> None:
    report = ZoneReport(
        state="s" * 32,
        every_s=0.5,
        staleness_s=0.25,
        queue_depth=FIGURE_MAX,
        errors="\U0001f600" * ERRORS_CHARS_MAX,
        stores="s" * STORES_CHARS_MAX,
    )
    async with beating(cluster) as gateway, cluster.client() as operator:
        await operator.create_image(attributes={"name": "later"})
        by_request, before = await beat(gateway, is_regular=False), await requests(cluster)
        by_message = await beat(gateway, report=report)
        assert await requests(cluster) == before
        for lease in (by_request, by_message):
            assert lease["state"].pop("staleness_s") > 0
            assert lease.pop("time_us") > 0
        assert by_message == by_request
        assert str(FIGURE_MAX) in str(await operator.request("GET", "overview"))


async def test_refusals_reach_the_gateway_with_their_reason(cluster: Registry) -> None:
    async with beating(cluster) as gateway, cluster.client() as operator:
        with pytest.raises(errors.GatewayTooOld):
            await beat(gateway, level=1)
        await until_open(cluster, gateway)
        with pytest.raises(errors.Forbidden, match="can't act for gateway ams-2"):
            await gateway.heartbeat("ams", "ams-2", level=FEATURE_LEVEL, is_regular=True)
        await until_open(cluster, gateway)
        await operator.revoke(Revocation.make(certificates.load_authority(cluster.directory), "gateway", "ams-1"))
        with pytest.raises(errors.CertificateRevoked):
            await beat(gateway)


async def test_heartbeats_follow_the_leader(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster, beating(cluster) as gateway, cluster.client() as operator:
        first = await cluster.leader()
        await operator.request("POST", "leader/transfer", body={})
        await until_open(cluster, gateway)
        second = await cluster.leader()
        assert gateway.endpoints.preferred.name == second != first
        await cluster.stop(second)
        await until_open(cluster, gateway)


async def test_a_late_answer_is_not_taken_for_that_of_the_next_heartbeat(
    cluster: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would say that the catalogue is newer than it is."""
    arrived, released, heartbeat = asyncio.Event(), asyncio.Event(), LeaseKeeper.heartbeat

    async def late(*arguments: Any) -> Any:
        arrived.set()
        await released.wait()
        return await heartbeat(*arguments) | {"late": True}

    async with beating(cluster) as gateway:
        with monkeypatch.context() as patch:
            patch.setattr(LeaseKeeper, "heartbeat", late)
            given_up = asyncio.create_task(beat(gateway))
            await arrived.wait()
        assert "late" not in await beat(gateway)  # while the first is under way
        given_up.cancel()
        await asyncio.wait([given_up])
        released.set()
        assert "late" not in await beat(gateway)
        await until_open(cluster, gateway)


async def test_a_registry_without_the_websocket_gets_requests_and_is_not_asked_again_and_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_arguments: object) -> None:
        raise web.HTTPMethodNotAllowed("GET", ["POST"])

    async def was_asked() -> bool:
        return await requests(cluster, "GET") > 0

    monkeypatch.setattr(Heartbeats, "handle_websocket", refuse)
    async with registry(tmp_path) as cluster, cluster.client("ams-1") as gateway:
        await gateway.register_zone("ams")
        await beat(gateway)
        await until(was_asked)
        for _ in range(5):
            assert (await beat(gateway))["live"]
        assert await requests(cluster, "GET") == 1


@pytest.mark.parametrize(
    "message",
    [
        b"", b"\xc1", b"\x91" * 2000, "text", wire.pack({"gateway": "ams-1"}), GOOD + GOOD,
        GOOD.replace(b"ams-1", b"ams\xff\xff"), wire.pack({"gateway": "ams-1", "level": 9, "report": {"state": 1}}),
        wire.pack({"gateway": "ams-1", "level": 9, "more": "x" * MESSAGE_BYTES_MAX}),
    ],
    ids=range(9),
)  # fmt: skip
async def test_anything_but_a_heartbeat_ends_the_connection(
    cluster: Registry, message: bytes | str, caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster.http("ams-1") as http:
        await http("PUT", "zones/ams", {})
        async with http.session.ws_connect(http.url + PATH) as socket:
            await socket.send_bytes(GOOD)
            assert wire.unpack(await socket.receive_bytes())["lease"]["live"]
            await (socket.send_str(message) if isinstance(message, str) else socket.send_bytes(message))
            assert (await socket.receive()).type is not aiohttp.WSMsgType.BINARY
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_a_silent_caller_loses_its_connection(tmp_path: Path) -> None:
    async with registry(tmp_path, limits=Limits(connection_idle_max_s=2)) as cluster:
        await cluster.add_zones("ams")
        async with cluster.http("ams-1") as http, http.session.ws_connect(http.url + PATH) as socket:
            assert (await socket.receive(READY_S)).type is not aiohttp.WSMsgType.BINARY


async def test_a_peer_that_stops_does_not_wait_for_it(tmp_path: Path) -> None:
    async with registry(tmp_path, limits=Limits(drain_max_s=600)) as cluster, beating(cluster):
        async with asyncio.timeout(READY_S):
            await cluster.stop("a")


@pytest.mark.parametrize(("who", "origin"), [("fra-1", None), ("app", None), ("ams-1", "https://evil.example")])
async def test_only_the_zone_opens_it_and_no_web_page(cluster: Registry, who: str, origin: str | None) -> None:
    await cluster.add_zones("ams", "fra")
    async with cluster.http(who) as http:
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await http.session.ws_connect(http.url + PATH, origin=origin)


@pytest.mark.parametrize("key", [None, "short", "ä"])
async def test_a_get_that_opens_no_websocket_is_told_what_to_do(cluster: Registry, key: str | None) -> None:
    upgrade = {"Upgrade": "websocket", "Connection": "upgrade", "Sec-WebSocket-Version": "13"}
    await cluster.add_zones("ams")
    async with cluster.http("ams-1") as http:
        answer = await http("GET", PATH, headers=upgrade | {"Sec-WebSocket-Key": key} if key else None)
    assert (answer.status, "with POST" in answer.error["message"]) == (400, True)


async def test_no_peer_opens_it_for_a_gateway(tmp_path: Path) -> None:
    """It could go on speaking for the gateway after its own removal."""
    forwarded = {wire.HEADER_FORWARDED_SUBJECT: "ams-1;gateway;ams", wire.HEADER_HOP: "1"}
    async with registry(tmp_path, "abc") as cluster, cluster.http("b") as http:
        await cluster.add_zones("ams")
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await http.session.ws_connect(http.url + PATH, headers=forwarded)
        assert "single heartbeats only" in (await http("GET", PATH, headers=forwarded)).error["message"]
