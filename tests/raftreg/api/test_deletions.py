"""Deleted images: their status, and the zones that may still have their data."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftreg import errors
from raftreg.client.client import Client
from tests.harness.registry import Http, registry
from tests.harness.state_life import uuid_of


def place(zone: str) -> dict[str, Any]:
    return {"zone": zone, "store": "default", "key": f"in {zone}"}


async def test_a_tombstone_shows_the_zones_that_have_not_confirmed_yet(tmp_path: Path) -> None:
    """A zone that is not registered, for example a retired one, can't confirm deletions."""
    async with registry(tmp_path) as cluster, cluster.client() as client, cluster.client("ams-1") as ams:
        for zone in ("ams", "fra"):
            await client.register_zone(zone, all_projects=True)
        image = await client.create_image(locations=[place(zone) for zone in ("ams", "fra", "retired")])
        assert await ams.confirm_deletions("ams", [image["number"]]) == 0
        await client.delete_image(image["number"])
        with pytest.raises(errors.ImageDeleted, match="ams, fra may still have its data") as deleted:
            await client.get_image(image["uuid"])
        assert deleted.value.details["holders"] == ["ams", "fra"]
        with pytest.raises(errors.Forbidden):
            await ams.confirm_deletions("fra", [image["number"]])
        assert await ams.confirm_deletions("ams", [image["number"], 999]) == 1
        assert await client.confirm_deletions("fra", [image["number"]]) == 1
        with pytest.raises(errors.ImageDeleted) as deleted:
            await client.get_image(image["number"])
        assert deleted.value.details["holders"] == []


async def test_an_image_is_deleted_only_if_number_and_uuid_are_those_of_the_tombstone(client: Client) -> None:
    live, gone = await client.create_image(), await client.create_image()
    revision = (await client.delete_image(gone["number"]))["revision"]
    asked = [
        {"number": live["number"], "uuid": live["uuid"]},
        {"number": gone["number"], "uuid": gone["uuid"]},
        {"number": gone["number"], "uuid": live["uuid"]},
        {"number": gone["number"], "uuid": uuid_of("another")},
        {"number": 999, "uuid": gone["uuid"]},
    ]
    unknown = {"fate": "unknown"}
    fates = [{"fate": "live"}, {"fate": "deleted", "revision": revision}, unknown, unknown, unknown]
    assert await client.deletion_statuses(asked) == fates


async def test_an_image_is_found_by_its_data_while_it_exists(client: Client) -> None:
    await client.register_zone("ams")
    image = await client.create_image(locations=[place("ams")])
    name = {"number": image["number"], "uuid": image["uuid"], "zone": "ams", "placed_by": None}
    assert await client.images_with_data(["in ams", "in", "in ams 2"]) == [name, None, None]
    assert await client.images_with_data(["in ams" + "\x00" * count for count in range(1, 10)]) == [None] * 9
    await client.delete_image(image["number"])
    assert await client.images_with_data(["in ams"]) == [None]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("images/fates", {"images": []}, 413),
        ("images/fates", {"images": [{"number": 1}]}, 400),
        ("images/fates", {"images": [{"number": 1, "uuid": "x"}]}, 400),
        ("images/fates", {"images": [{"sequence": 1}]}, 400),
        ("images/by-data", {"keys": []}, 413),
        ("images/by-data", {"keys": ["k"] * 513}, 413),
        ("images/by-data", {"keys": [""]}, 400),
        ("images/by-data", {"keys": [1]}, 400),
        ("images/by-data", {"keys": ["k" * 10_000]}, 400),
        ("zones/ams/deletions", {"numbers": []}, 413),
        ("zones/ams/deletions", {"numbers": [1] * 513}, 413),
        ("zones/ams/deletions", {"numbers": ["1"]}, 400),
        ("zones/ams/deletions", {}, 400),
    ],
)
async def test_what_is_malformed_is_refused(http: Http, path: str, body: dict[str, Any], status: int) -> None:
    assert (await http("POST", path, body)).status == status


@pytest.mark.parametrize("force", [False, True])
async def test_force_changes_nothing_for_any_role_while_the_home_zone_is_unreachable(
    tmp_path: Path, force: bool
) -> None:
    async with registry(tmp_path) as cluster, cluster.client() as operator:
        for zone in ("ams", "fra"):
            await operator.register_zone(zone, all_projects=True)
        for who, status in (("operator", 200), ("app", 200), ("ams-1", 503)):
            image = await operator.create_image(home_zone="fra")
            path = f"images/{image['number']}"
            async with cluster.http(who) as http:
                updated = await http("PATCH", path, {"set": {"name": "new"}, "force": force})
                deleted = await http("DELETE", f"{path}?force={str(force).lower()}")
            assert (updated.status, deleted.status) == (status, status)
