"""A registry with backups of servers, and the console's page that shows them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest_asyncio
from aiohttp.test_utils import TestServer
from playwright.async_api import Locator, Page, expect

from ops.dev.browser import badge
from raftreg.client.client import Client
from raftreg.config import Limits
from raftreg.console.local import build_local_app
from tests.harness.console.browser import AUDIT, Open
from tests.harness.registry import Registry, registry
from tests.harness.server_backups import BACKUPS, back_up, live_zones

PICTURES = os.environ.get("CONSOLE_PICTURES")
LASTING = Limits(zone_lease_s=3600)


@dataclass
class Cloud:
    """A registry with the zones ams and fra, and its page."""

    cluster: Registry
    client: Client
    page: Page

    def part(self, selector: str) -> Locator:
        """Locate an element in the page's section on servers."""
        return self.page.locator(f"#servers {selector}")

    async def says(self, tone: str, verdict: str) -> None:
        """Wait until the health summary has the CSS class `tone`, and contains `verdict`."""
        await expect(self.page.locator(f"#health.{tone} #verdict")).to_contain_text(verdict)

    async def rule_is(self, text: str, name: str = "backups") -> None:
        """Wait until the badge of a replication rule shows `text`. Only "replicated" may be green."""
        await expect(badge(self.page, "Copies", name)).to_have_text(text)
        green = self.page.get_by_role("region", name="Copies").locator(f'[data-key="{name}"] .good')
        await expect(green).to_have_count(2 if text == "replicated" else 0)  # its badge and its bar

    async def advises(self, link: Locator, text: str) -> None:
        """Open the "What to do" dialog in `link`, assert that it contains `text`, and close it."""
        await link.get_by_role("button", name="What to do").click()
        await expect(self.page.get_by_role("dialog")).to_contain_text(text)
        await self.page.keyboard.press("Escape")

    async def lease_ends(self, *zones: str) -> None:
        """End the leases of zones, as the leader does after 15 s without a heartbeat."""
        commands: Any = [{"op": "set_zone_lease", "actor": {}, "zone": zone, "live": False} for zone in zones]
        await self.cluster.peers["a"].proposer.propose(commands)

    async def audit_page(self, state: str) -> None:
        """Run console_audit.js on the page: narrow, dark and light. With CONSOLE_PICTURES, save screenshots there."""
        for name, width in (("narrow", 360), ("dark", 1280), ("light", 1280)):
            await self.page.emulate_media(color_scheme="dark" if name == "dark" else "light")
            await self.page.set_viewport_size({"width": width, "height": 800})
            assert await self.page.evaluate(AUDIT) == [], name
            if PICTURES:
                await self.page.screenshot(path=Path(PICTURES, f"{state}-{name}.png"), full_page=True)


@contextlib.asynccontextmanager
async def a_cloud(directory: Path, open_page: Open, peers: str = "a") -> AsyncIterator[Cloud]:
    """Run a registry with the zones ams and fra, and open its page as `raftreg console` serves it."""
    async with registry(directory, peers, limits=LASTING) as cluster, cluster.client() as client:
        await live_zones(client, "ams", "fra")
        async with TestServer(build_local_app(client, "token")) as server:
            page = await open_page(f"{server.make_url('/console/')}#token=token")
            yield Cloud(cluster, client, page)
            await page.close()


@pytest_asyncio.fixture(loop_scope="module")
async def cloud(tmp_path: Path, open_page: Open) -> AsyncIterator[Cloud]:
    """Yield a `Cloud` with a replication rule, and one server whose backup is in both zones."""
    async with a_cloud(tmp_path, open_page) as cloud:
        await cloud.client.set_rule("backups", BACKUPS)
        await back_up(cloud.client, "web-1", "ams", "fra", age_h=3)
        await cloud.says("good", "The only server is safe")
        await cloud.rule_is("replicated")
        yield cloud
