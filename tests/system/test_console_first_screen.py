"""The first screen of the registry's console, in a real Chromium: leader, quorum and zones, and no old value as new."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Locator, Page, Route, expect

from ops.dev.browser import badge, tile
from raftreg.api.waiting import QUEUE_WAIT_MAX_S
from tests.harness.console.browser import BROWSER_MARKS, Open, chromium, open_page
from tests.harness.console.servers_page import a_cloud
from tests.harness.server_backups import BACKUPS, back_up, finding, hours_ago, live_zones

__all__ = ["chromium", "open_page"]  # fixtures

pytestmark = BROWSER_MARKS

# What the browser's own bars leave of a small laptop and of a small phone.
SCREENS = ((1366, 625), (360, 560))
HEADLINES = ("Leader", "Quorum", "Zones online")


def note(page: Page, label: str) -> Locator:
    """Locate the line below a tile's value."""
    return page.locator(f'.tile[data-key="{label}"] .quiet')


async def expect_on_first_screen(page: Page) -> None:
    """Assert that the tiles of leader, quorum and zones are visible without scrolling, on a laptop and on a phone."""
    for width, height in SCREENS:
        await page.set_viewport_size({"width": width, "height": height})
        await page.evaluate("scrollTo(0, 0)")
        for label in HEADLINES:
            await expect(page.locator(f'.tile[data-key="{label}"]')).to_be_in_viewport(ratio=0.99)
        await expect(page.locator("#verdict")).to_be_in_viewport()


@pytest.mark.release
async def test_the_first_screen_counts_1000_zones_above_many_servers_and_problems(
    tmp_path: Path, open_page: Open
) -> None:
    async with a_cloud(tmp_path, open_page) as cloud:
        page = cloud.page
        await cloud.client.set_rule("backups", BACKUPS)
        await cloud.client.report_servers("ams", [finding(f"app-{number}") for number in range(30)], hours_ago(3))
        zones = [f"z{number:03}" for number in range(998)]
        await asyncio.gather(*(live_zones(cloud.client, *zones[first::20]) for first in range(20)))
        await expect(tile(page, "Zones online")).to_have_text("1,000 of 1,000")
        await expect(note(page, "Zones online")).to_have_text("0 writes queued")

        await cloud.lease_ends(*zones[-600:])
        await expect(tile(page, "Zones online")).to_have_text("400 of 1,000")
        await expect(note(page, "Zones online")).to_have_text("600 without contact")
        await cloud.says("bad", "600 zones have no contact with the registry, among them z398, z399, z400")
        await expect(tile(page, "Leader")).to_have_text("a")
        await expect(tile(page, "Quorum")).to_have_text("1 of 1")
        await expect(cloud.part("tbody tr")).to_have_count(8)
        await expect_on_first_screen(page)


async def test_no_value_passes_as_current_without_a_quorum_or_a_response(tmp_path: Path, open_page: Open) -> None:
    async with a_cloud(tmp_path, open_page, peers="abc") as cloud:
        page = cloud.page
        leader = await cloud.cluster.leader()
        await cloud.client.set_rule("backups", BACKUPS)
        await back_up(cloud.client, "web-1", "ams", "fra")
        await cloud.says("good", "The only server is safe")
        await cloud.client.register_zone("lon", all_projects=True)
        await expect(page.locator(".tile .value")).to_contain_text([leader, "3 of 3", "2 of 3", "1"])
        await expect(page.locator("#pulse")).to_contain_text("Live")

        for name in sorted(set("abc") - {leader}):
            await cloud.cluster.stop(name)
        await expect(page.locator(".tile .value")).to_contain_text(["none", "lost", "unknown", "unknown", "unknown"])
        await expect(note(page, "Zones online")).to_have_text("last known: 1 without contact")
        await expect(note(page, "Images")).to_have_text("last known: 1")
        await cloud.says("bad", "The registry has no leader")
        await expect(cloud.part(".panel-head .badge")).to_have_text("not current")
        await expect(cloud.part(".past")).to_have_css("filter", "grayscale(1)")
        await cloud.rule_is("unknown")
        await expect(badge(page, "Zones", "ams")).to_have_text("unknown")
        await expect(page.locator("#pulse")).to_have_text(re.compile(r"Not current for \d"))
        await expect(page.locator("#lists-outdated")).to_be_visible()
        await expect(page.locator("#images-failure")).to_be_empty()
        await expect_on_first_screen(page)
        await cloud.audit_page("no_quorum")

        await cloud.cluster.stop(leader)
        await expect(page.locator("#gone")).to_contain_text("no peer responds")
        await expect(page.locator("#board")).to_have_css("filter", "grayscale(1)")
        await expect(note(page, "Quorum")).to_have_text("last known: lost")
        await cloud.audit_page("not_live")


async def test_the_tiles_are_unknown_while_requests_hang(tmp_path: Path, open_page: Open) -> None:
    async with a_cloud(tmp_path, open_page) as cloud:
        page = cloud.page
        await cloud.says("good", "All peers and zones are healthy")
        await page.route("**/overview", lambda _: None)
        await cloud.says("idle", "The present state is unknown")
        await expect(page.locator(".tile .value").filter(has_not_text="unknown")).to_have_count(0)
        await expect(note(page, "Quorum")).to_have_text("last known: 1 of 1")
        await expect_on_first_screen(page)
        await cloud.audit_page("hanging")

        await page.unroute_all(behavior="ignoreErrors")
        await cloud.says("good", "All peers and zones are healthy")
        await expect(tile(page, "Quorum")).to_have_text("1 of 1")


@pytest.mark.release
async def test_a_page_loads_from_an_overloaded_server_and_is_not_live(tmp_path: Path, open_page: Open) -> None:
    async def delay(route: Route) -> None:
        await asyncio.sleep(QUEUE_WAIT_MAX_S)
        await route.continue_()

    async with a_cloud(tmp_path, open_page) as cloud:
        page = cloud.page
        await cloud.client.create_image(attributes={"name": "cirros"})
        await page.route("**/registry/v1/**", delay)
        await page.reload()
        await expect(note(page, "Quorum")).to_have_text("last known: 1 of 1")
        await expect(page.get_by_role("rowheader", name="cirros")).to_be_visible()
        # An overview has just arrived, too.
        assert await page.title() == "(!) Not live"

        await page.unroute_all(behavior="wait")
        await cloud.says("good", "All peers and zones are healthy")


@pytest.mark.release
async def test_a_leader_that_has_not_stepped_down_yet_or_does_not_respond_is_not_all_well(
    tmp_path: Path, open_page: Open
) -> None:
    """Both states last only an election timeout, or need a partial partition, so the test edits a real overview."""
    async with a_cloud(tmp_path, open_page, peers="abc") as cloud:
        page = cloud.page
        await expect(tile(page, "Quorum")).to_have_text("3 of 3")
        url = page.url.replace("console/", "registry/v1/overview")
        overview: dict[str, Any] = {}
        while [peer["connected"] for peer in overview.get("peers", ())] != [True] * 3 or not overview["activity"]:
            overview = await (await page.request.get(url, headers={"X-Auth-Token": "token"})).json()

        async def respond(route: Route) -> None:
            await route.fulfill(json=overview)

        await page.route("**/overview", respond)
        for peer in overview["peers"]:
            peer["connected"] = peer["name"] == overview["leader"]
        await cloud.says("bad", "The registry has no quorum")
        await expect(page.locator(".tile .value")).to_contain_text(["unknown", "lost", "unknown"])
        await expect(badge(page, "Zones", "ams")).to_have_text("unknown")

        for peer in overview["peers"]:
            peer["connected"] = None
        for zone in overview["activity"]["zones"]:
            zone.update(silent_s=None, report=None)
        await cloud.says("warn", "The state of the zones is unknown")
        await expect(tile(page, "Zones online")).to_have_text("unknown")
        await page.unroute_all(behavior="wait")
