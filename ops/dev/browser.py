"""The Chromium of this system, driven by Playwright: for tests of the console, and its screenshot."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import AsyncIterator

from playwright.async_api import Browser, Locator, Page, async_playwright

MISSING = "there is no Chromium in PATH: make deps installs it"
# Chromium would look up its maker's hosts at each start.
ARGUMENTS = [
    "--disable-gpu",
    "--disable-quic",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
]


def program() -> str | None:
    return shutil.which("chromium") or shutil.which("chromium-browser")


@contextlib.asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """Run a headless browser during the block. Raises FileNotFoundError if Chromium is not installed."""
    if program() is None:
        raise FileNotFoundError(MISSING)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program(), args=ARGUMENTS)
        async with browser:
            yield browser


def badge(page: Page, group: str, name: str) -> Locator:
    """Locate the state badge on the card of a peer, zone or gateway. `group` is the heading above the cards."""
    cards = page.get_by_role("region", name=group, exact=True).get_by_role("listitem")
    return cards.filter(has=page.get_by_role("heading", name=name, exact=True)).locator(".badge")


def tile(page: Page, label: str) -> Locator:
    """Locate the value of the tile with this label."""
    return page.locator(f'.tile[data-key="{label}"] .value')
