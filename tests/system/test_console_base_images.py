"""Base images on the registry's console, in a real Chromium."""

from playwright.async_api import expect

from ops.dev.browser import badge
from tests.harness.console.browser import BROWSER_MARKS, HOSTILE, chromium, open_page
from tests.harness.console.servers_page import cloud
from tests.harness.holdings import holding, publish

__all__ = ["chromium", "cloud", "open_page"]  # fixtures

pytestmark = BROWSER_MARKS


async def test_a_rollout_and_equal_names_show_and_names_stay_text(cloud):
    client, section = cloud.client, cloud.page.get_by_role("region", name="Base images", exact=True)
    debian = (await publish(client, "Debian 13"))["number"]
    await client.report_holdings("fra", holding(debian))
    await expect(badge(cloud.page, "Base images", "All base images")).to_have_text("complete")
    first, second, ubuntu = [
        (await publish(client, name))["number"] for name in (HOSTILE[0], HOSTILE[0], "Ubuntu 26.04")
    ]
    await client.report_holdings("fra", holding(debian, first, no_space=[second], fetching=[ubuntu], replaced=[ubuntu]))
    await cloud.says("warn", "Base images are missing in 1 zone")
    await expect(section).to_contain_text("predecessor in")
    await expect(section.get_by_text("duplicate name")).to_have_count(2)
    await expect(section.locator("h3 bdi *")).to_have_count(0)
    await cloud.lease_ends("fra")
    await expect(section).to_contain_text("as they last reported: fra.")
    await expect(cloud.page.locator(".tile", has_text="Registry backup")).to_contain_text("none")
    await cloud.audit_page("base-images")
