"""`python -m ops.story.screenshot [FILE]`: the README's picture of the console, from a cluster of real processes."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path

from playwright.async_api import expect

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.cluster import Cluster, Zone, started
from chaos.workloads.images_api import OCTETS, ImagesApi
from ops.dev import browser

FILE = ROOT / "docs" / "guide" / "console.png"
WIDTH, HEIGHT = 1280, 792
WAIT_MS = 60_000
GATEWAYS = {"ams-1": "ams", "fra-1": "fra", "lon-1": "lon"}
# Zone, name, MiB, and the zones that get a copy.
IMAGES: tuple[tuple[str, str, int, list[str]], ...] = (
    ("lon", "db-3 backup 02:00", 9, []),
    ("fra", "rocky-9", 14, ["ams"]),
    ("fra", "web-1 backup 02:00", 6, []),
    ("ams", "ubuntu-24.04", 21, ["fra"]),
    ("ams", "debian-13", 12, ["fra", "lon"]),
)


async def fill(cluster: Cluster) -> None:
    """Upload IMAGES, and copy them."""
    for zone, name, mib, copies in IMAGES:
        async with ImagesApi(Zone(cluster.zones[zone].url, cluster.wiring.admin_token(f"{zone}-1"))) as api:
            fields = {"name": name, "disk_format": "raw", "container_format": "bare"}
            path = (await api.expect(201, "POST", "/v2/images", json=fields)).document()["self"]
            await api.expect(204, "PUT", f"{path}/file?wait=registry", data=bytes(mib << 20), headers=OCTETS)
            if copies:
                copying = {"method": {"name": "copy-image"}, "stores": copies}
                await api.expect(202, "POST", f"{path}/import", json=copying)


async def take(base: Path, file: Path) -> None:
    """Three peers and three zones, of which one is a group and one has just been cut off."""
    cluster = Cluster(base, proxied=True, gateways=GATEWAYS, groups={"fra": 3})
    async with started(cluster), browser.chromium() as chromium:
        await asyncio.to_thread(cluster.start_console)
        page = await chromium.new_page(viewport={"width": WIDTH, "height": HEIGHT}, color_scheme="dark")
        await page.goto(cluster.consoles["registry"])
        await fill(cluster)
        copies = sum(1 + len(image[3]) for image in IMAGES)
        await expect(page.locator(".chip")).to_have_count(copies, timeout=WAIT_MS)
        await asyncio.to_thread(cluster.isolate, "lon")
        await expect(browser.badge(page, "Zones", "lon")).to_have_text("no contact", timeout=WAIT_MS)
        await page.screenshot(path=file)


if __name__ == "__main__":
    environment.clean_own()
    chosen = Path(sys.argv[1]) if sys.argv[1:] else FILE
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(take(Path(directory), chosen))
    print(chosen)
