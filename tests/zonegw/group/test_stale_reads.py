"""A gateway without a majority."""

from uuid import uuid4

import pytest

from tests.harness.gateway import until
from tests.harness.group import group


async def answer(client, path, method="GET", **options):
    async with client.ask(method, path, **options) as response:
        return response.status, response.headers.get("X-Zonegw-Stale")


@pytest.mark.slow
async def test_the_last_gateway_serves_its_active_images_and_nothing_else(tmp_path):
    async with group(tmp_path, "ab", images="stale_reads = true") as zone:
        active, queued = await zone["a"].create_active(b"data"), await zone["a"].create()
        elsewhere = await zone["a"].create_active(b"elsewhere")
        served = [active["self"], active["file"], f"/v1/images/{active['os_glance_v1_id']}"]
        assert [await answer(zone["b"], path) for path in served] == [(200, None)] * 3
        await zone.crash("a")
        await until(lambda: zone.gateway("b").replica.lacks_majority, "b to be alone")
        assert [await answer(zone["b"], path) for path in served] == [(200, "no-majority")] * 3

        await zone.stop("b")
        next(file for file in tmp_path.glob("b/data/data/??/*") if file.read_bytes() == b"elsewhere").unlink()
        settings = zone.file("b").read_text().replace("[group]", "[group]\nleader_wait_s = 0.05")
        zone.file("b").write_text(settings)
        await zone.start("b")
        b = zone["b"]
        await until(lambda: zone.gateway("b").replica.lacks_majority, "b to be alone")
        assert [await answer(b, path) for path in served] == [(200, "no-majority")] * 3
        assert await b.data(active, headers={"X-Zonegw-Revision": zone.gateway("b").status.cursor()}) == b"data"
        for path in (
            queued["self"], queued["file"], elsewhere["file"], f"/v2/images/{uuid4()}", "/v2/images/cirros",
            "/v1/images/999", "/v1/images/x", "/v2/images", active["self"] + "/members", "/healthcheck",
        ):  # fmt: skip
            assert await b.status("GET", path) == 503, path
        assert await answer(b, active["self"], user="bob") == await answer(b, active["self"], "DELETE") == (503, None)
        assert await b.status("GET", "/readyz?exclude=quorum&exclude=voting&exclude=forwarding") == 200

        await zone.stop("b")
        zone.file("b").write_text(settings.replace("stale_reads = true", ""))
        await zone.start("b")
        assert await answer(zone["b"], active["self"]) == (503, None)
