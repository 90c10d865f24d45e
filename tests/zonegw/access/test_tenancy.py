"""Another tenant's private image does not exist: on every route that names an image, in every list, and in no text."""

from __future__ import annotations

import pytest

from tests.harness.gateway import Zone
from tests.harness.images_api.routes import NAMED, SENT, routes_of_images

UNKNOWN = "00000000-0000-4000-8000-000000000000"
SECRET = "nobody-else-may-read-this"


async def test_no_route_admits_that_another_tenants_private_image_exists(zone: Zone) -> None:
    image = await zone.create_active(b"data", name=SECRET, visibility="private", tags=["old"])
    assert await zone.patch(image, {"op": "add", "path": "/key", "value": SECRET}) == 200
    routes = routes_of_images(zone)
    assert set(SENT) <= set(routes), "a route that was renamed must not lose its request here"
    for route in routes:
        method, pattern = route.split()
        number = image["os_glance_v1_id"] or 4711
        texts = []
        for uuid in (image["id"], UNKNOWN):
            given = NAMED | {"id": number if pattern.startswith("/v1") else uuid, "image": uuid}
            async with zone.ask(method, pattern.format(**given), user="bob", **SENT.get(route, {})) as answer:
                texts.append((await answer.text()).replace(uuid, "ID"))
                assert answer.status == 404, f"{route}: {answer.status} {texts[-1]}"
        assert SECRET not in texts[0], route
        assert texts[0] == texts[1], f"{route} answers differently for an image that never was"
    assert (await zone.get(image["self"]))["name"] == SECRET
    assert await zone.data(image) == b"data"


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    ["", "name={secret}", "id={id}", "id=in:{id}", "key={secret}", "owner=demo", "visibility=private", "visibility=all",
     "member_status=all", "visibility=shared&member_status=all", "tag=old", "status=active", "size_min=0",
     "os_glance_home_zone=fra", "store=fra", "os_glance_v1_id={number}", "sort=name:asc,size:desc",
     "protected=false", "checksum={checksum}"],
)  # fmt: skip
async def test_no_list_shows_another_tenants_private_image(zone: Zone, query: str) -> None:
    image = await zone.create_active(b"data", name=SECRET, visibility="private", tags=["old"])
    assert await zone.patch(image, {"op": "add", "path": "/key", "value": SECRET}) == 200
    image = await zone.get(image["self"])
    asked = query.format(**image, secret=SECRET, number=image["os_glance_v1_id"] or 1)
    assert (await zone.get(f"/v2/images?{asked}", user="bob"))["images"] == []
    numbered_or_shared = "v1_id" in query or "shared" in query
    assert numbered_or_shared or len((await zone.get(f"/v2/images?{asked}"))["images"]) == 1, "its owner sees it"


async def test_markers_of_unknown_and_of_invisible_images_are_refused_alike(zone: Zone) -> None:
    image = await zone.create(name=SECRET, visibility="private")
    texts = []
    for marker in (image["id"], UNKNOWN):
        async with zone.ask("GET", f"/v2/images?marker={marker}", user="bob") as answer:
            assert answer.status == 400
            texts.append((await answer.text()).replace(marker, "ID"))
    assert texts[0] == texts[1]
    assert await zone.status("POST", "/v2/images", user="bob", json={"id": image["id"]}) == 409
