"""Opens pages of the console in Chromium, and checks them for errors."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, expect

from ops.dev import browser
from tests.harness.registry import free_ports

BROWSER_MARKS = [
    pytest.mark.needs("chromium"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(400),
    pytest.mark.probes_ipv6,  # Chromium does, without sending anything
]
expect.set_options(timeout=60_000)

Open = Callable[..., Awaitable[Page]]
AUDIT = (Path(__file__).parent / "console_audit.js").read_text(encoding="utf-8")
HOSTILE = (
    '<img src=x onerror="document.title=1">', "</td></table><script>alert(1)</script>", "W" * 255,
    "safe\u202egpj.exe", "javascript:alert(1)//${1}{{2}}&amp;",
)  # fmt: skip


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def chromium() -> AsyncIterator[Browser]:
    async with browser.chromium() as started:
        yield started


@pytest_asyncio.fixture(loop_scope="module")
async def open_page(chromium: Browser) -> AsyncIterator[Open]:
    """Yield a function that opens a page, and takes the options of a Playwright context.

    The test fails if a page throws an error, writes to the browser's console, or sends a request to another origin.
    """
    problems: list[str] = []

    async def open_url(url: str, **options: Any) -> Page:
        if "client_certificates" in options:
            # Playwright then makes the connections, also those of Chromium to its vendor. These go to a closed port.
            options["proxy"] = {"server": f"http://127.0.0.1:{free_ports(1)[0]}", "bypass": "127.0.0.1"}
        page = await chromium.new_page(**options)
        origin = url.partition("/console")[0]
        page.set_default_timeout(60_000)
        page.on("pageerror", lambda error: problems.append(f"{error} {error.stack}"))
        page.on("console", lambda line: None if "load resource" in line.text else problems.append(line.text))
        page.on(
            "request", lambda request: None if request.url.startswith(f"{origin}/") else problems.append(request.url)
        )
        await page.goto(url)
        return page

    yield open_url
    for context in chromium.contexts:
        await context.close()
    assert problems == []
