"""A copy of the catalogue keeps its pages when the link breaks, and asks for smaller ones."""

import pytest

from raftreg import errors
from raftreg.client.client import Client
from raftreg.protocol import wire
from tests.harness.gateway import running
from tests.harness.registry import until

pytestmark = pytest.mark.slow
IMAGES = 40


@pytest.mark.parametrize("route", ["/bootstrap", "/copy"])
async def test_a_zone_gets_each_image_once_over_a_link_that_breaks_during_large_pages(
    cluster, client, tmp_path, monkeypatch, route
):
    for _ in range(IMAGES):
        await client.create_image(attributes={})
    if route == "/copy":
        monkeypatch.setattr("zonegw.sync.bulk_copy.IMAGES_MIN", 1)
    once = Client.once
    delivered = []

    async def breaking(self, attempt, endpoint, timeout_s):
        if attempt.path.endswith(route):
            await until(client.sessions)  # a copy that is older than the first handshake begins again
            query = dict(attempt.params)
            if int(query.get("limit") or attempt.headers[wire.HEADER_PAGE_ROWS]) > 16:
                raise errors.Unreachable("the link broke during the page")
            delivered.append(query["after"])
        return await once(self, attempt, endpoint, timeout_s)

    async def without_retries(self, attempt, *_):
        return await self.once(attempt, self.endpoints.preferred, 60)

    monkeypatch.setattr(Client, "once", breaking)
    monkeypatch.setattr(Client, "_send_with_retries", without_retries)
    async with running(tmp_path / "fra", registry=cluster, retry_delay_min_s=0.001, retry_delay_max_s=0.01) as zone:
        await zone.drained()
        assert zone.gateway.status.document()["catalogue_images"] == IMAGES
    assert len(delivered) == len(set(delivered)) > 2
