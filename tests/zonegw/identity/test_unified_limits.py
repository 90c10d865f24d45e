"""Quotas from a real Keystone, and while it is down."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ops.dev.keystone import Keystone, keystone
from tests.harness.images_api.quotas import usage_shown
from tests.harness.keystone.real import KEYSTONE_MARKS, zone_with
from tests.harness.registry import until

pytestmark = KEYSTONE_MARKS


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Keystone]:
    """A Keystone with an image service, another service, and a user that may read all limits."""
    with keystone(tmp_path / "server") as server:
        server.add_user("zonegw", "service", "service")
        user = server.ask("GET", "users?name=zonegw")["users"][0]["id"]
        role = server.ask("GET", "roles?name=reader")["roles"][0]["id"]
        server.ask("PUT", f"system/users/{user}/roles/{role}")
        yield server


def service(server: Keystone, kind: str) -> str:
    made: str = server.ask("POST", "services", {"service": {"type": kind, "name": kind}})["service"]["id"]
    return made


def register(server: Keystone, service_id: str, name: str, limit: int, **more: str) -> None:
    row = {"service_id": service_id, "resource_name": name, "default_limit": limit, **more}
    server.ask("POST", "registered_limits", {"registered_limits": [row]})


@pytest.mark.release
async def test_limits_of_keystone_replace_those_of_the_file(server: Keystone, tmp_path: Path) -> None:
    image, other = service(server, "image"), service(server, "volume")
    register(server, image, "image_count_total", 1)
    register(server, image, "image_size_total", 7, region_id="fra")
    register(server, other, "image_stage_total", 9)
    project = server.add_user("alice", "demo", "member")
    own = {"service_id": image, "project_id": project, "resource_name": "image_count_total", "resource_limit": 2}
    server.ask("POST", "limits", {"limits": [own]})
    quotas = ("[quotas]", "keystone = true", "image_count_total = 50", "image_stage_total = 3")

    async def limits(zone: Any) -> list[int]:
        return [limit for limit, _ in (await usage_shown(zone)).values()]

    async def fetched(zone: Any, wanted: list[int]) -> None:
        """The gateway asks at start too, and a Keystone on SQLite refuses one of two logins at the same time."""

        async def are_shown() -> bool:
            await zone.gateway.identity.unified_limits.refresh()
            return await limits(zone) == wanted

        await until(are_shown)

    async with zone_with(server, tmp_path / "zone", *quotas) as zone:
        await fetched(zone, [7, 3, 1, -1])  # of size, stage, count and uploading
        assert zone.gateway.identity.unified_limits.bound(project, "image_count_total") == 2
        await zone.create()
        assert await zone.status("POST", "/v2/images", json={}) == 413
    async with zone_with(server, tmp_path / "zone", *quotas, 'keystone_region = "ams"') as zone:
        await fetched(zone, [-1, 3, 1, -1])
    async with zone_with(server, tmp_path / "zone", *quotas, 'keystone_region = "fra"') as zone:
        await fetched(zone, [7, 3, 1, -1])
    server.stop()
    async with zone_with(server, tmp_path / "zone", *quotas) as zone:
        await zone.gateway.identity.unified_limits.refresh()
        assert await limits(zone) == [7, 3, 1, -1], "the last known ones hold, also after a restart"
