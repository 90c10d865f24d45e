"""The Images API v1 between zones: numbers are the same everywhere, and work goes on without the registry."""

from __future__ import annotations

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import Zone
from tests.harness.images_api.v1 import BLOB, create, head, meta, put


@pytest.mark.slow
async def test_an_image_has_one_number_in_every_zone_and_its_data_come_from_the_other(
    fra: Zone, ams: Zone, client: Client
) -> None:
    made = await create(ams, BLOB, name="base", is_public=True, user="root", KEY="value")
    number, image = made["id"], {"id": made["properties"]["os_glance_uuid"]}
    assert (await head(ams, number))["status"] == "active"
    await ams.drained()
    assert (await client.get_image(number))["uuid"] == image["id"]
    await fra.seen(image, status="active")
    assert (await head(fra, number))["property-key"] == "value"
    async with fra.ask("GET", f"/v1/images/{number}") as answer:
        assert await answer.read() == BLOB
    assert await put(fra, number, headers=meta(name="renamed"), user="root") == 200
    await ams.seen(image, name="renamed")
