"""What the console gets from the registry: at a peer, and through `raftreg console`."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer
from yarl import URL

from raftreg.api import console
from raftreg.cli.main import main
from raftreg.client.client import Client
from raftreg.console import overview, page, servers
from raftreg.console.local import TOKEN_HEADER, build_local_app
from raftreg.protocol import wire
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state.encoding.tables import FEATURE_LEVEL
from raftreg.state.steps import finish
from tests.harness.registry import Http, Registry, registry, until
from tests.harness.server_backups import BACKUPS, back_up, live_zones

pytestmark = pytest.mark.slow

TOKEN = "t" * 32


async def test_a_follower_shows_all_peers_and_what_the_leader_has_heard_of_the_zones(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        follower, gone = (name for name in "abc" if name != leader)
        async with cluster.client("ams-1", at=follower) as gateway, cluster.http("app", at=follower) as http:
            await gateway.register_zone("ams")
            await gateway.heartbeat(
                "ams", "ams-1", level=FEATURE_LEVEL, report=ZoneReport(state="online", every_s=0.5, queue_depth=7)
            )
            await gateway.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
            await cluster.stop(gone)
            seen: dict[str, Any] = {}

            async def one_is_away() -> bool:
                seen.update((await http("GET", "overview")).body)
                peers = {peer["name"]: (peer["connected"], peer["lag"], "failure" in peer) for peer in seen["peers"]}
                wanted = {leader: (True, 0, False), follower: (True, 0, False), gone: (False, None, True)}
                return peers == wanted and seen["activity"] is not None

            await until(one_is_away)
            (zone,) = seen["activity"]["zones"]
            assert (seen["leader"], zone["report"]["queue_depth"]) == (leader, 7)
            assert zone["silent_s"] > 0
            (own,) = (await http("GET", "activity")).body["zones"]
            assert (own["silent_s"], own["report"]) == (None, None)


async def test_the_activity_has_the_latest_changes_only_and_no_rows(http: Http, client: Client) -> None:
    large = {"attributes": {"name": "large"}, "properties": {"text": "x" * 60_000}}
    await client.batch([{"op": "create_image", **large}] * (console.CHANGES_MAX + 1))
    last = await client.create_image(attributes={"name": "last"})
    activity = (await http("GET", "activity")).body
    assert [change["about"] for change in activity["changes"]] == ["last"] + ["large"] * (console.CHANGES_MAX - 1)
    assert (activity["changes"][0]["number"], activity["images"]) == (last["number"], console.CHANGES_MAX + 2)
    assert len(wire.to_json(activity)) < 5000


async def test_many_pages_cost_the_peers_as_much_as_one(
    cluster: Registry, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overview, "REUSE_S", 3600)
    shared = overview.Overview(client)
    first, *others = await asyncio.gather(*(shared.document() for _ in range(50)))
    assert all(other is first for other in others)


async def test_the_report_on_servers_is_made_once_for_many_pages_and_reused(
    cluster: Registry, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(servers, "REUSE_TIMES", 10**9)
    monkeypatch.setattr(servers, "REUSE_MAX_S", 3600)
    summary = servers.ServerSummary(cluster.peers["a"].reads.view, cluster.peers["a"].time.now_us)
    await live_zones(client, "ams")
    await back_up(client, "web-1", "ams")
    first, *others = (finish(summary.document()) for _ in range(50))
    assert [one["server"] for one in first["worst"]] == ["web-1"]
    assert all(other is first for other in (*others, finish(summary.document())))


async def test_of_too_many_zones_those_are_sent_that_make_a_rule_doubtful(
    http: Http, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console, "ZONES_MAX", 2)
    await client.register_zone("aa-away", all_projects=True)
    await live_zones(client, "aa-well", "ams", "fra")
    await client.set_rule("backups", BACKUPS)
    await client.retire_zone("ams", "fra", force=True)
    await client.set_doubts("fra", {"problem": "its store is down", "owners": [], "kept": []})
    zones = [(zone["zone"], zone["retired"], zone["problem"]) for zone in (await http("GET", "activity")).body["zones"]]
    assert zones == [("ams", True, None), ("fra", False, "its store is down")]


async def test_the_zones_that_the_activity_omits_are_counted(
    http: Http, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console, "ZONES_MAX", 1)
    for zone in ("away-1", "away-2", "retired"):
        await client.register_zone(zone, all_projects=True)
    for zone, state, queue_depth in (("busy", "catching-up", 5), ("idle", "online", 0), ("well", "online", 2)):
        await client.register_zone(zone, all_projects=True)
        report = ZoneReport(state=state, every_s=3600, queue_depth=queue_depth)
        await client.heartbeat(zone, f"{zone}-1", level=FEATURE_LEVEL, report=report)
    await client.retire_zone("retired", "well", force=True)
    activity = (await http("GET", "activity")).body
    assert [zone["zone"] for zone in activity["zones"]] == ["away-1"]
    assert activity["zones_omitted"] == {"online": 2, "catching_up": 1, "without_contact": 1, "queue_depth": 7}


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("state=online&every_s=1&of_a_later_release=1", 200),
        ("state=online", 400),
        ("state=online&every_s=nan", 400),
        ("state=online&every_s=1&parked=-1", 400),
        (f"state=online&every_s=1&errors={'x' * 201}", 400),
    ],
)
async def test_a_report_is_bounded_and_may_have_unknown_names(http: Http, query: str, status: int) -> None:
    await http("PUT", "zones/ams")
    assert (await http("POST", f"zones/ams/heartbeat?{query}", {"level": FEATURE_LEVEL})).status == status


@pytest.mark.parametrize("api_tls", [True, False])
async def test_a_web_page_can_not_use_the_rights_of_its_browser(tmp_path: Path, api_tls: bool) -> None:
    form = {"Origin": "https://elsewhere.example", "Content-Type": "text/plain"}
    async with registry(tmp_path, api_tls=api_tls) as cluster, cluster.http() as http:
        for method, path, headers, status in [
            ("POST", "images", form, 403),
            ("POST", "images", {"Origin": http.url, "Sec-Fetch-Site": "same-origin"}, 403),
            ("GET", "images", {"Sec-Fetch-Site": "cross-site"}, 403),
            ("GET", "images", {"Sec-Fetch-Site": "same-site"}, 403),
            ("GET", "overview", {"Origin": http.url, "Sec-Fetch-Site": "same-origin"}, 200),
            ("GET", "/console", {"Sec-Fetch-Site": "cross-site"}, 200),
            # A page whose name leads to this machine now. Browsers send no Sec-Fetch-Site to it.
            ("GET", "images", {"Host": "elsewhere.example:9591"}, 200 if api_tls else 403),
            ("GET", "images", {"Host": "127.0.0.1.elsewhere.example"}, 200 if api_tls else 403),
            ("GET", "images", {"Host": "localhost:8000"}, 200),
            ("GET", "images", {"Host": "[::1]:8000"}, 200),
        ]:
            answer = await http(method, path, data=b"{}" if method == "POST" else None, headers=headers)
            assert answer.status == status, (method, path, headers)
        assert (await http("GET", "images")).body["images"] == []


async def test_the_local_console_reads_for_the_holder_of_its_token_and_never_writes(
    cluster: Registry, client: Client
) -> None:
    image = await client.create_image(attributes={"name": "private"})
    own = {TOKEN_HEADER: TOKEN}
    async with TestClient(TestServer(build_local_app(client, TOKEN))) as http:
        for path in ("overview", "images", f"images/{image['number']}"):
            for headers, status in (({}, 401), ({TOKEN_HEADER: "é" + TOKEN}, 401), (own, 200)):
                async with http.get(f"{wire.PREFIX}/{path}", headers=headers) as answer:
                    assert (answer.status, "private" in await answer.text()) == (status, status == 200), path
        for method, path in (("DELETE", "images/1"), ("POST", "images"), ("GET", "sessions"), ("GET", "images/%2E%2E")):
            async with http.request(method, f"{wire.PREFIX}/{path}", headers=own) as answer:
                assert answer.status in (404, 405), path
        await cluster.stop("a")

        async def says_that_all_are_gone() -> bool:
            async with http.get(f"{wire.PREFIX}/overview", headers=own) as answer:
                return answer.status == 503 and "no peer responds" in await answer.text()

        await until(says_that_all_are_gone)


async def test_only_the_files_of_the_page_are_served_and_with_a_strict_policy(http: Http) -> None:
    answer = await http("GET", page.PATH)
    assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
    assert "unsafe" not in answer.headers["Content-Security-Policy"]
    for name in ("..%2Fpage.py", "%2E%2E%2F__init__.py", "none.js"):
        async with http.session.get(URL(f"{http.url}{page.PATH}{name}", encoded=True)) as refused:
            assert refused.status == 404


def test_no_file_of_the_page_makes_markup_from_strings_or_names_another_host() -> None:
    for file in (Path(page.__file__).parent / "static").iterdir():
        text = file.read_text(encoding="utf-8").replace("http://www.w3.org/2000/svg", "")
        assert not re.search(r"HTML\b|\beval\(|document\.write|https?:", text), file.name


def test_the_command_refuses_other_machines_and_a_weak_token(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "token").write_text("secret")
    for options, advice in (
        (["--listen", "0.0.0.0:9595"], "ssh -L"),
        (["--listen", "9595"], "HOST:PORT"),
        (["--token-file", str(tmp_path / "token")], "delete it"),
    ):
        assert main(["console", "--endpoint", "http://127.0.0.1:1", *options]) != 0
        assert advice in capsys.readouterr().err


async def test_peers_that_are_all_far_get_more_time(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overview, "ANSWER_MAX_S", 0)
    monkeypatch.setattr(overview, "FAR_ANSWER_MAX_S", 60)
    assert (await overview.Overview(client).document())["leader"] == "a"
