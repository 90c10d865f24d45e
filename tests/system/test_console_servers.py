"""The servers on the registry's console, in a real Chromium, with a real registry that the tests drive as gateways do.

With CONSOLE_PICTURES=DIRECTORY in the environment, each state is saved there as pictures.
"""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest
from playwright.async_api import expect

from ops.dev.browser import badge
from raftreg.peer.rule_pass import RulePass
from raftreg.state.servers.report import EXPIRY_COMMAND
from raftreg.state.servers.rows import NO_DOUBTS, NOT_COMPARED
from tests.harness.console.browser import BROWSER_MARKS, HOSTILE, Open, chromium, open_page
from tests.harness.console.servers_page import Cloud, a_cloud, cloud
from tests.harness.server_backups import BACKUPS, ODD_NAMES, back_up, deleted_server, finding, hours_ago, live_zones

__all__ = ["chromium", "cloud", "open_page"]  # fixtures

pytestmark = BROWSER_MARKS


@pytest.mark.release
async def test_a_server_is_behind_without_an_alarm_until_its_copy_is_old_or_overdue(cloud: Cloud) -> None:
    await back_up(cloud.client, "db-1", "ams", "fra", age_h=26)
    await cloud.says("good", "All 2 servers are safe")
    await expect(cloud.part("tbody tr")).to_contain_text(["26 h old, in fra", "3 h old, in fra"])
    await expect(cloud.part(".drill")).to_have_text(["No drill yet"] * 2)
    await cloud.audit_page("safe")

    await back_up(cloud.client, "db-1", "ams", age_h=0)
    await back_up(cloud.client, "new-1", "ams", age_h=0)
    await cloud.says("lead", "2 servers behind")
    await expect(cloud.page).to_have_title("Image registry")
    await expect(badge(cloud.page, "Copies", "backups")).to_have_text("pending")
    await expect(cloud.part(".value")).to_have_text("1 of 3")
    await expect(cloud.part("tbody b")).to_have_text(["new-1 nightly", "db-1 nightly", "web-1 nightly"])
    await expect(cloud.part(".bars dd")).to_have_text(["1", "0", "0", "1", "0", "0", "1"])
    await cloud.advises(cloud.page.locator("#health"), "kept_max_bytes")
    await cloud.audit_page("behind")

    await back_up(cloud.client, "stuck-1", "ams", age_h=7)
    await cloud.says("warn", "A server has waited for a copy for over 6 h")
    await back_up(cloud.client, "left-1", "ams", "fra", age_h=240)
    await expect(cloud.page.locator("#problems")).to_contain_text("The oldest copy of a server is 10 days old")
    await expect(cloud.part("tbody .badge.warn")).to_have_text(["behind", "safe, old"])
    await cloud.advises(cloud.part("tr").filter(has_text="left-1"), "check the job")
    await cloud.audit_page("overdue")

    await cloud.client.report_servers("ams", [], hours_ago(3))
    await cloud.says("warn", "1 server at risk: the newest backup is too old")
    await expect(cloud.part("tbody .badge.warn")).to_have_text(["stale", "behind"])
    await cloud.advises(cloud.part("tr").filter(has_text="left-1"), "check the job")


@pytest.mark.release
async def test_a_server_shows_when_the_store_of_its_copy_was_verified(cloud: Cloud) -> None:
    await expect(cloud.part(".scrub")).to_have_text("Store default in fra: never verified")
    (server,) = (await cloud.client.servers())["servers"]
    await cloud.client.set_doubts("fra", NO_DOUBTS, {"default": server["copy"]["created_at"]})
    await expect(cloud.part(".scrub")).to_have_text("Store default in fra: verified 3 h ago")


async def test_a_server_without_a_rule_or_with_volumes_or_an_unknown_owner_is_at_risk(cloud: Cloud) -> None:
    health = cloud.page.locator("#health")
    await back_up(cloud.client, "db-1", "fra")
    await cloud.says("warn", "1 server at risk: no rule covers")
    await expect(cloud.part(".zones li")).to_contain_text(["fra0 safe · 1 at risk", "ams1 safe · oldest 3 h"])
    await cloud.advises(health, "--dry-run")
    await cloud.audit_page("no_rule")
    await cloud.client.forget_servers([{"server": "db-1", "project": "demo"}])

    await cloud.client.set_doubts("fra", {**NO_DOUBTS, "owners": ["demo"]})
    await cloud.says("warn", "1 server at risk: the owner can't log in")
    await cloud.advises(health, "regions.md")
    await cloud.audit_page("owner_unknown")
    await cloud.client.set_doubts("fra", NO_DOUBTS)

    of_volumes = {"image_type": "backup", "block_device_mapping": "[]"}
    await back_up(cloud.client, "big-1", "ams", "fra", size=0, properties=of_volumes)
    await cloud.says("warn", "1 server at risk: the data are in volumes")
    await cloud.rule_is("without data")
    await expect(cloud.page.locator(".card .bars > div").first).to_have_text("Replicated1")
    await cloud.advises(health, "Cinder")
    await cloud.audit_page("volumes")


@pytest.mark.release
async def test_servers_that_a_run_could_not_protect_are_at_risk_with_the_reason_as_text(cloud: Cloud) -> None:
    for server in ("db-1", "win-1"):
        await back_up(cloud.client, server, "ams", "fra", age_h=25)
    for found, verdict, advice in (
        (finding("win-1", "backed_up", lacks=["vtpm"]), "no backup holds the vTPM", "recovery key"),
        (finding("db-1", reason="its host is down"), "the last run made no usable backup", "--state backup_failed"),
        (finding("new-1", name=HOSTILE[0], reason=HOSTILE[0]), "there is no backup", "zonegw-no-backup"),
    ):
        await cloud.client.report_servers("ams", [found], hours_ago(3))
        await cloud.says("warn", f"1 server at risk: {verdict}")
        await cloud.advises(cloud.part("tr").filter(has_text=found["server"]), advice)
    await expect(cloud.part("tbody tr").first).to_contain_text(f": {HOSTILE[0]}")
    assert await cloud.page.locator("main img, main script").count() == 0
    await cloud.audit_page("findings")


@pytest.mark.release
async def test_exempt_servers_raise_no_alarm_and_a_stopped_run_does(cloud: Cloud) -> None:
    await deleted_server(cloud.client, "old-1")
    excluded = finding("ci-1", "excluded", name="runner", reason="it has the tag zonegw-no-backup")
    await cloud.client.report_servers("ams", [excluded], hours_ago(3))
    await expect(cloud.part(".exempt .badge")).to_have_text(["excluded: 1", "deleted: 1"])
    await expect(cloud.part("tbody .badge")).to_have_text(["safe", "excluded", "deleted"])
    await expect(cloud.part(".deleted-backups")).to_contain_text("left 1 backup image of 1 B, and 1 B of copies")
    await expect(cloud.part(".deleted-backups code")).to_have_text(EXPIRY_COMMAND)
    await expect(cloud.part(".zones")).to_contain_text("last run 3 h ago")
    await cloud.says("good", "The only server to back up is safe")
    await cloud.audit_page("exempt")

    await cloud.client.report_servers("ams", [], hours_ago(40))
    await cloud.says("warn", "Zone ams has reported no backup run for 40 h")
    await cloud.advises(cloud.page.locator("#health"), "--runs")
    await cloud.audit_page("stopped")

    await cloud.client.forget_servers([{"server": "web-1", "project": "demo"}], runs_of="ams")
    await cloud.says("good", "All peers and zones are healthy")
    await expect(cloud.part("tbody tr")).to_have_count(2)
    await cloud.audit_page("only_exempt")


@pytest.mark.release
async def test_nothing_is_green_that_depends_on_a_zone_which_is_unreadable_away_or_retired(cloud: Cloud) -> None:
    first = cloud.page.locator("#verdict-advice")
    await live_zones(cloud.client, "lon")
    await cloud.lease_ends("lon")
    await expect(badge(cloud.page, "Zones", "lon")).to_have_text("unreachable")
    await cloud.rule_is("replicated")
    await cloud.client.set_rule("all", {"properties": {"image_type": "backup"}, "to_zones": ["fra"]})
    await cloud.rule_is("zone unreachable", "all")
    await cloud.client.set_rule("all", None)
    await live_zones(cloud.client, "lon")

    await cloud.client.set_doubts("fra", {**NO_DOUBTS, "problem": "store backups: the bucket does not exist"})
    await cloud.says("bad", "1 server at risk: the copy can't be read")
    await cloud.rule_is("unreadable")
    await cloud.advises(first, "zonegw status")
    await cloud.audit_page("unreadable")
    await cloud.client.set_doubts("fra", {**NO_DOUBTS, "problem": NOT_COMPARED})
    await expect(cloud.page.locator("#problems")).to_contain_text("in zone fra don't count: it has not compared")
    await cloud.audit_page("not_compared")
    await cloud.client.set_doubts("fra", NO_DOUBTS)

    for zone in ("fra", "ams"):
        await live_zones(cloud.client, "fra")
        await cloud.rule_is("replicated")
        await cloud.lease_ends(zone)
        await cloud.says("bad", "1 server at risk: a zone is unreachable")
        await expect(cloud.part("tbody")).to_contain_text(f"zone {zone} has been unreachable since")
        await cloud.rule_is("zone unreachable")
    await expect(cloud.part("tbody .badge")).to_have_text("zone unreachable")
    await cloud.audit_page("zone_away")

    while (await cloud.client.retire_zone("ams", "fra"))["retired"]["next_number"] is not None:
        pass
    await cloud.says("bad", "1 server of a retired zone")
    await cloud.rule_is("source retired")
    await cloud.advises(first, "zonegw data undelete")
    await cloud.audit_page("zone_retired")


@pytest.mark.release
async def test_the_worst_of_many_servers_are_listed_and_their_names_stay_text(cloud: Cloud) -> None:
    zones = [f"z{number}" for number in range(7)]
    await live_zones(cloud.client, *zones)
    await cloud.client.set_rule("others", {**BACKUPS, "from_zones": zones})
    for number in range(28):
        await back_up(cloud.client, f"app-{number}", zones[number % 7], "fra", age_h=number + 0.5)
    for age_h, name in enumerate(HOSTILE):
        await back_up(cloud.client, name, "fra", "ams", age_h=age_h, name=name, owner=name)
    await expect(cloud.part(".value")).to_have_text("29 of 34")
    shown = [name.replace("\u202e", "\ufffd") for name in reversed(HOSTILE)]
    await expect(cloud.part("tbody b")).to_have_text([*shown, *(f"app-{number} nightly" for number in (27, 26, 25))])
    await expect(cloud.part(".zones")).to_contain_text("and 3 zones more")
    assert await cloud.page.locator("main img, main script").count() == 0
    await cloud.audit_page("many")
    await cloud.page.locator("#verdict-advice button").click()
    await cloud.audit_page("advice")


@pytest.mark.release
async def test_servers_have_their_names_and_last_drills_as_text(cloud: Cloud) -> None:
    names = [*HOSTILE, *ODD_NAMES]
    for age_h, name in enumerate(names):
        backup = await back_up(cloud.client, f"id-{age_h}", "ams", "fra", age_h=4 + age_h, server_name=name)
        await cloud.client.record_drill("fra", backup, name if age_h else None)
    await cloud.says("bad", "7 servers at risk: the last drill failed")
    shown = [re.sub("[\n\x1b\u202e]", "\ufffd", name) for name in reversed(names)]
    await expect(cloud.part("tbody b")).to_have_text(shown)
    await expect(cloud.part(".drill")).to_contain_text([*(f"ago in fra: {one}" for one in shown[:-1]), "Drill passed"])
    assert await cloud.page.locator("main img, main script").count() == 0
    await cloud.advises(cloud.part("tbody tr").first, "--state drill_failed")
    await cloud.audit_page("drills")


@pytest.mark.release
async def test_the_page_says_that_no_server_has_a_backup(tmp_path: Path, open_page: Open) -> None:
    async with a_cloud(tmp_path, open_page) as cloud:
        await cloud.client.set_rule("backups", BACKUPS)
        await expect(cloud.part(".panel-head")).to_contain_text("No server has a backup yet")
        await cloud.says("good", "All peers and zones are healthy")
        await cloud.audit_page("no_server")


@pytest.mark.release
async def test_a_change_that_is_being_applied_is_not_all_well(
    tmp_path: Path, open_page: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RulePass, "_finish", lambda _: asyncio.Event().wait())  # as with very many images
    async with a_cloud(tmp_path, open_page) as cloud:
        await cloud.client.set_rule("backups", BACKUPS)
        await back_up(cloud.client, "web-1", "ams", "fra")
        await expect(cloud.part(".value")).to_have_text("1 of 1")
        await cloud.says("lead", "A change has not reached all servers yet")
        await cloud.rule_is("applying")
        await cloud.audit_page("applying")
