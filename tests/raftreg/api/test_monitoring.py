"""/livez, /readyz, /metrics and the monitoring address of voters and observers."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from chaos.cluster.processes import run_module
from raftreg import config, main
from raftreg.api import metrics, rights
from raftreg.api.metrics import STREAMS, PeerMetrics
from raftreg.client.client import Client
from raftreg.config import Limits
from raftreg.peer import census
from raftreg.state.encoding.tables import FEATURE_LEVEL
from raftreg.storage.view import View
from tests.harness.registry import READY_S, Http, free_ports, registry, until
from tests.harness.scrapes import samples
from tests.harness.server_backups import BACKUPS, back_up, finding, hours_ago, live_zones

pytestmark = pytest.mark.slow


async def test_peers_are_ready_while_they_have_a_quorum_and_live_without_one(tmp_path: Path) -> None:
    limits = Limits(leader_wait_s=0.3)
    api, monitoring = (f"127.0.0.1:{port}" for port in free_ports(2))
    async with registry(tmp_path, "abc", limits=limits) as cluster, aiohttp.ClientSession() as session:
        await asyncio.to_thread(
            run_module, "raftreg.cli.main", "observer", "add", cluster.directory, f"near={api}", timeout_s=READY_S
        )
        near = dataclasses.replace(config.load(cluster.directory / "near"), limits=limits, monitoring_listen=monitoring)
        async with main.running(near), cluster.http("app", at="c") as voter:
            observer = Http(session, f"http://{monitoring}")

            async def are_ready() -> bool:
                return [(await http("GET", "/readyz")).body for http in (voter, observer)] == ["ok\n"] * 2

            await until(are_ready)
            checks = ["[+]ping ok", "[+]shutdown ok", "[+]data ok", "[+]voting ok", "[+]linearizable_read ok"]
            assert (await voter("GET", "/readyz?verbose")).body.splitlines() == [*checks, "readyz check passed"]
            assert "voting" not in (await observer("GET", "/readyz?verbose")).body
            seen = samples((await observer("GET", "/metrics")).body)
            assert (seen["raftreg_has_leader"], seen["raftreg_is_voter"], seen["raftreg_voters"]) == (1, 0, 3)
            assert (await observer("GET", "images")).status == 404

            for name in "ab":
                await cluster.stop(name)
            cluster.peers["c"].raft.status.begin_recovery()
            assert "[-]voting failed: this peer does not vote" in (await voter("GET", "/readyz")).body
            for http in (voter, observer):
                answer = await http("GET", "/readyz")
                assert (answer.status, "[-]linearizable_read failed: " in answer.body) == (503, True)
                assert (await http("GET", "/livez")).body == "ok\n"
            seen = samples((await voter("GET", "/metrics")).body)
            assert (seen['raftreg_peer_connected{peer="a"}'], seen["raftreg_recovering"]) == (0, 1)
            assert seen["raftreg_errors"] == len((await voter("GET", "status")).body["errors"]) > 0
            assert seen['raftreg_error{part="consensus"}'] == 1
            assert (await observer("GET", "/readyz?exclude=linearizable_read")).status == 200


async def test_requests_are_timed_by_route_and_feeds_are_not(http: Http) -> None:
    for path in ("images/1", "images/2", "bootstrap", "no/such/route"):
        await http("GET", path)
    seen = samples((await http("GET", "/metrics")).body)
    timed = {name: count for name, count in seen.items() if name.startswith("raftreg_http_request_duration_seconds_co")}
    assert timed == {
        'raftreg_http_request_duration_seconds_count{route="GET /registry/v1/images/{image}"}': 2,
        'raftreg_http_request_duration_seconds_count{route="unknown"}': 1,
    }
    assert 0 < seen['raftreg_http_request_duration_seconds_sum{route="unknown"}'] < math.inf
    assert seen['raftreg_http_requests_total{route="GET /registry/v1/bootstrap",status="200"}'] == 1
    assert rights.ROUTES.keys() >= STREAMS


async def test_servers_are_counted_in_few_series_and_again_without_a_new_revision(
    http: Http, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def become(expected: dict[str, float]) -> None:
        async def are_counted() -> bool:
            seen = samples((await http("GET", "/metrics")).body).items()
            found = {name.removeprefix("raftreg_servers"): value for name, value in seen if "raftreg_servers" in name}
            # Ages in hours. Zero and NaN are left out.
            return expected == {name: n // 3600 if "seconds" in name else n for name, n in found.items() if n > 0}

        await until(are_counted)

    monkeypatch.setattr(metrics, "FULL_SERIES_ZONES_MAX", 1)
    await live_zones(client, "ams", "fra", "lon")
    await client.set_rule("backups", BACKUPS)
    await back_up(client, "web-1", "ams", "fra", age_h=3)
    await back_up(client, "web-2", "fra", "ams", age_h=200)
    await back_up(client, "web-3", "lon")
    await client.report_servers("lon", [finding("web-4", "excluded")], hours_ago(40.5))
    others = {
        '_exempt{state="excluded",zone="lon"}': 1, '_last_run_age_seconds{zone="lon"}': 40,
        '{state="no_rule",zone="fra"}': 1, '{state="no_rule",zone="lon"}': 1, '_without_copy{zone="lon"}': 1,
        '_oldest_copy_seconds{zone="fra"}': 200, '_by_copy_age{age="over 168h"}': 1,
    }  # fmt: skip
    young = {'_oldest_copy_seconds{zone="ams"}': 3, '_by_copy_age{age="0-6h"}': 1}
    await become({**others, **young, '{state="safe",zone="ams"}': 1})
    await client.set_doubts("fra", {"problem": "its store is down", "owners": [], "kept": []})
    await become({**others, '{state="unreadable",zone="ams"}': 1, '_without_copy{zone="ams"}': 1})
    seen = samples((await http("GET", "/metrics")).body)
    empty = [name for name, value in seen.items() if name.startswith("raftreg_servers") and not value > 0]
    assert {name.partition("zone=")[2] for name in empty if "zone=" in name} == {'"ams"}'}


async def test_a_scrape_reads_no_more_rows_with_many_zones_and_they_are_counted_afterwards(
    http: Http, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows_read: list[int] = []
    render, scan = PeerMetrics.render, View.scan

    def counted_scan(*arguments: Any, **options: Any) -> Iterator[tuple[bytes, bytes]]:
        for row in scan(*arguments, **options):
            rows_read[-1] += 1
            yield row

    async def counted_render(peer_metrics: PeerMetrics) -> bytes:
        rows_read.append(0)
        with monkeypatch.context() as patch:
            patch.setattr(View, "scan", counted_scan)
            return await render(peer_metrics)

    monkeypatch.setattr("raftreg.listeners.time_slices.is_over", lambda: False)  # the census would run in a pause
    monkeypatch.setattr(PeerMetrics, "render", counted_render)
    await http("GET", "/metrics")
    monkeypatch.setattr(census, "STEP_ROWS", 3)
    zones = 10
    for number in range(zones):
        await client.register_zone(f"z{number}", all_projects=True)
    await client.heartbeat("z0", "none", level=FEATURE_LEVEL)
    seen: dict[str, float] = {}

    async def are_counted() -> bool:
        seen.update(samples((await http("GET", "/metrics")).body))
        return (seen.get('raftreg_zones{state="live"}'), seen.get('raftreg_zones{state="away"}')) == (1, zones - 1)

    await until(are_counted)
    assert sum(name.startswith("raftreg_zone_away_since") for name in seen) == zones - 1
    assert len(set(rows_read)) == 1
