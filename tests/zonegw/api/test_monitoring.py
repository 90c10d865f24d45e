"""Who may read metrics and status; what metrics, /livez and /readyz say of single gateways, groups and witnesses."""

from __future__ import annotations

import math
from pathlib import Path

import aiohttp
import pytest

from tests.harness import network
from tests.harness.gateway import Zone, running
from tests.harness.group import group
from tests.harness.registry import free_ports
from tests.harness.scrapes import samples
from zonegw.metrics import TRANSFERS

pytestmark = pytest.mark.slow

OF_OPERATORS = ("/metrics", "/zonegw/v1/status", "//metrics")
ELSEWHERE = "192.0.2.7"


async def said(http: aiohttp.ClientSession, url: str) -> tuple[int, list[str]]:
    async with http.get(url) as answer:
        return answer.status, (await answer.text()).splitlines()


async def scraped(http: aiohttp.ClientSession, url: str) -> dict[str, float]:
    return samples("\n".join((await said(http, f"{url}/metrics"))[1]))


async def statuses(zone: Zone, user: str | None, headers: dict[str, str]) -> set[int]:
    return {await zone.status("GET", path, user=user, headers=headers) for path in OF_OPERATORS}


async def test_behind_a_trusted_proxy_only_administrators_and_this_machine_read_metrics_and_status(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, images='trusted_proxies = ["127.0.0.1"]') as zone:
        for claimed in (ELSEWHERE, f"127.0.0.1, {ELSEWHERE}", "no address"):
            far = {"X-Forwarded-For": claimed}
            assert [await statuses(zone, user, far) for user in (None, "alice", "root")] == [{401}, {403}, {200}]
            assert await zone.status("GET", "/readyz", user=None, headers=far) == 200
        assert await statuses(zone, None, {"X-Forwarded-For": "127.0.0.1"}) == {200}
        assert await statuses(zone, None, {}) == {200}


@pytest.mark.parametrize("header", ["X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP", "Forwarded", "Via"])
async def test_a_proxy_on_this_machine_that_is_not_trusted_does_not_count_as_this_machine(
    zone: Zone, header: str
) -> None:
    assert await statuses(zone, None, {header: "127.0.0.1"}) == {401}


@pytest.mark.needs("root")
async def test_a_client_with_another_address_needs_a_token_except_at_the_monitoring_address(tmp_path: Path) -> None:
    if not network.is_isolated():
        pytest.skip(network.NO_NAMESPACE)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with (
        running(tmp_path, more=f'[monitoring]\nlisten = "{address}"') as zone,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(network.SECOND_ADDRESS, 0))) as http,
    ):
        assert await statuses(Zone(zone.gateway, http, zone.tokens), None, {}) == {401}
        for path in ("/metrics", "/zonegw/v1/status", "/livez", "/readyz"):
            assert (await said(http, f"http://{address}{path}"))[0] == 200
        assert (await said(http, f"http://{address}/v2/images"))[0] == 404


async def test_a_zone_that_is_cut_off_is_ready(zone: Zone) -> None:
    await zone.wait_degraded()
    assert await said(zone.http, f"{zone.url}/readyz") == (200, ["ok"])
    lines = ["[+]ping ok", "[+]zone ok", "[+]catalogue ok", "[+]database ok", "readyz check passed"]
    assert await said(zone.http, f"{zone.url}/readyz?verbose") == (200, lines)


async def test_a_gateway_that_has_never_reached_the_registry_is_live_and_not_ready(tmp_path: Path) -> None:
    async with running(tmp_path, endpoint="http://127.0.0.1:2") as zone:
        assert await said(zone.http, f"{zone.url}/livez?verbose") == (200, ["[+]ping ok", "livez check passed"])
        status, lines = await said(zone.http, f"{zone.url}/readyz")
        assert (status, lines[-1]) == (503, "readyz check failed")
        assert "[-]catalogue failed: this zone has not received the images from the registry yet" in lines
        status, lines = await said(zone.http, f"{zone.url}/readyz?verbose&exclude=catalogue&exclude=misspelt")
        assert (status, lines[2], lines[-2][:5]) == (200, "[+]catalogue excluded: ok", "warn:")


async def test_the_peers_of_a_group_are_ready_while_they_have_a_majority(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with group(tmp_path, "ab", rules="leader_wait_s = 0.2") as zone:
        token = await zone.invite("W")
        zone.file("W").write_text(f'{zone.file("W").read_text()}\n[monitoring]\nlisten = "{address}"')
        await zone.command("W", "join", token, "--witness")
        await zone.start("W")
        await zone.settled()
        http, witness = zone["a"].http, f"http://{address}"
        lines = ["[+]ping ok", "[+]voting ok", "[+]quorum ok", "readyz check passed"]
        await zone.running["W"].replica.caught_up()
        assert await said(http, f"{witness}/readyz?verbose") == (200, lines)
        for name in "ab":
            assert await said(http, f"{zone[name].url}/readyz") == (200, ["ok"])

        zone.gateway("b").status.is_stopping = True
        assert "[-]shutdown failed: this gateway is stopping" in (await said(http, f"{zone['b'].url}/readyz"))[1]
        await zone.crash("a")
        await zone.crash("b")
        status, lines = await said(http, f"{witness}/readyz")
        assert (status, lines[2][:17]) == (503, "[-]quorum failed:")
        assert await said(http, f"{witness}/livez") == (200, ["ok"])
        seen = await scraped(http, witness)
        assert (seen["zonegw_group_voters"], seen['zonegw_group_peer_connected{peer="a"}']) == (3, 0)
        assert (seen['zonegw_error{part="group"}'], "zonegw_queue_depth" in seen) == (1, False)


async def test_metrics_show_the_state_and_its_errors_and_what_is_unknown_as_nan(zone: Zone) -> None:
    await zone.wait_degraded()
    seen = await scraped(zone.http, zone.url)
    assert (seen['zonegw_state{state="degraded"}'], seen['zonegw_state{state="online"}']) == (1, 0)
    assert seen['zonegw_error{part="uplink"}'] == 1
    assert math.isnan(seen["zonegw_staleness_seconds"])
    assert [name for name, value in seen.items() if value == -1 or "_created" in name or "_group_" in name] == []


async def test_requests_are_timed_by_route_and_transfers_are_not(zone: Zone) -> None:
    await zone.data(await zone.create_active(b"data"))
    for method in ("GET", "PURGE", "MKCOL"):
        await zone.status(method, f"/{method}")
    seen = await scraped(zone.http, zone.url)
    assert {name: count for name, count in seen.items() if "request_duration_seconds_count" in name} == {
        'zonegw_request_duration_seconds_count{route="POST /v2/images"}': 1,
        'zonegw_request_duration_seconds_count{route="* /{other}"}': 3,
    }
    assert seen['zonegw_requests_total{route="PUT /v2/images/{id}/file",status="204"}'] == 1
    routes = zone.gateway.listeners.runners[0].app.router.routes()
    assert {f"{route.method} {route.resource.canonical}" for route in routes if route.resource} >= TRANSFERS


async def test_fetches_from_another_zone_are_counted_with_their_outcome(fra: Zone, ams: Zone) -> None:
    images = [await fra.create_active(data) for data in (b"first", b"second")]
    for image in images:
        await ams.seen(image, status="active")
    assert await ams.data(images[0]) == b"first"
    await fra.close()
    assert await ams.status("GET", f"{images[1]['self']}/file") == 503
    seen = await scraped(ams.http, ams.url)
    assert {name: count for name, count in seen.items() if name.startswith("zonegw_fetch")} == {
        'zonegw_fetches_total{outcome="ok"}': 1, 'zonegw_fetches_total{outcome="failed"}': 1,
        'zonegw_fetch_failures_total{from_zone="fra"}': 1, "zonegw_fetched_bytes_total": 5,
    }  # fmt: skip
