"""`python -m ops.story.screenshot [FILE]`: the README's picture of the console, from a cluster of real processes."""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import cast
from uuid import uuid4

from playwright.async_api import expect

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.cluster import Cluster, Zone, started
from chaos.cluster.processes import until
from chaos.workloads.images_api import OCTETS, ImagesApi
from ops.dev import browser
from raftreg.client.arguments import CreateOperation
from raftreg.state.schema import Rule

FILE = ROOT / "docs" / "guide" / "console.png"
WIDTH = 1280
HEIGHT = 800
WAIT_MS = 60_000
GATEWAYS = {"ams-1": "ams", "fra-1": "fra", "lon-1": "lon"}
FORMATS = {"disk_format": "raw", "container_format": "bare"}
RULE: Rule = {"properties": {"image_type": "backup"}, "projects": ["admin"], "copies": 2}
# Zone, server, project, and the hours since its backup.
SERVERS = (
    *(("ams", f"web-{number}", "admin", 2 + number) for number in range(1, 7)),
    *(("fra", f"app-{number}", "admin", 2 * number) for number in range(1, 5)),
    ("fra", "db-1", "admin", 14),
    ("fra", "mail-1", "admin", 19),
    ("lon", "db-2", "admin", 3),
    ("lon", "git-1", "admin", 27),
    ("lon", "shop-1", "shop", 5),
)


async def fill(cluster: Cluster) -> None:
    """Make a backup of each of SERVERS. The registry creates the images, since the Images API takes no past date."""
    async with cluster.client() as registry:
        await registry.set_rule("backups", RULE)
        for zone, server, project, hours in SERVERS:
            image = str(uuid4())
            creation = {
                "op": "create_image", "uuid": image, "home_zone": zone,
                "created_at": time.time_ns() // 1000 - hours * 3_600_000_000,
                "attributes": {"name": f"{server} nightly", "owner": project, **FORMATS},
                "properties": {"image_type": "backup", "instance_uuid": str(uuid4())},
            }  # fmt: skip
            await registry.batch([cast(CreateOperation, creation)])
            async with ImagesApi(Zone(cluster.zones[zone].url, cluster.wiring.admin_token(f"{zone}-1"))) as api:
                await until(partial(is_known, api, image), WAIT_MS / 1000, 0.1)
                await api.expect(204, "PUT", f"/v2/images/{image}/file", data=bytes(1 << 20), headers=OCTETS)


async def is_known(api: ImagesApi, image: str) -> bool:
    return (await api.request("GET", f"/v2/images/{image}")).status == 200


async def take(base: Path, file: Path) -> None:
    """Run three peers and three zones, of which one is a group, and save a picture of the console in `file`.

    The rule leaves one server out, so that the picture shows a warning.
    """
    cluster = Cluster(base, gateways=GATEWAYS, groups={"fra": 3})
    async with started(cluster), browser.chromium() as chromium:
        await asyncio.to_thread(cluster.start_console)
        page = await chromium.new_page(viewport={"width": WIDTH, "height": HEIGHT}, color_scheme="dark")
        await page.goto(cluster.consoles["registry"])
        await fill(cluster)
        safe = f"{len(SERVERS) - 1} of {len(SERVERS)}"
        await expect(page.locator("#servers .value")).to_have_text(safe, timeout=WAIT_MS)
        await expect(page).to_have_title("(1) Image registry", timeout=WAIT_MS)
        await page.screenshot(path=file)


if __name__ == "__main__":
    environment.clean_own()
    chosen = Path(sys.argv[1]) if sys.argv[1:] else FILE
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(take(Path(directory), chosen))
    print(chosen)
