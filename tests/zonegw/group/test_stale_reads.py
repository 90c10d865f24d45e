"""A gateway without a majority."""

import json
import re
from itertools import product
from pathlib import Path
from uuid import uuid4

import pytest

from tests.harness.gateway import USERS, until
from tests.harness.group import group
from zonegw import api
from zonegw.identity.static_tokens import create_token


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


@pytest.mark.slow
async def test_stale_reads_show_only_public_images_and_the_callers_own_on_every_route(tmp_path):
    paths = json.loads((Path(api.__file__).parent / "openapi.json").read_text())["paths"]
    reads = [
        (method.upper(), path)
        for path, operations in paths.items()
        for method in ("get", "head")
        if method in operations and re.match(r"/v[12]/(images|shared-images|cache|tasks)", path)
    ]
    async with group(tmp_path, "ab", rules="leader_wait_s = 0.5", images="stale_reads = true") as zone:
        a = zone["a"]
        images = {kind: await a.create_active(b"data") for kind in ("private", "shared", "community", "public")}
        for kind, image in images.items():
            assert await a.patch(image, {"op": "replace", "path": "/visibility", "value": kind}, user="root") == 200
        assert await a.status("POST", f"{images['shared']['self']}/members", json={"member": USERS["bob"][0]}) == 200
        b = zone["b"]
        b.tokens["nova"] = create_token(tmp_path / "b/tokens.json", user="n", project="s", roles=["admin", "service"])
        for user in ("bob", "nova"):  # these responses are cached
            assert {await b.status("GET", images[kind]["self"], user=user) for kind in ("shared", "community")} == {200}
        await zone.crash("a")
        await until(zone.gateway("b").replica.leadership.lost_for_long, "b to be alone")

        for (kind, image), user in product(images.items(), ("alice", "bob", "nova")):
            responses = {}
            for method, path in reads:
                name = str(image["os_glance_v1_id"]) if path.startswith("/v1") else image["id"]
                url = re.sub("{.*?}", USERS["bob"][0], re.sub("{(id|image_id)}", name, path))
                responses[method, url] = await answer(b, url, method, user=user)
            assert set(responses.values()) <= {(200, "no-majority"), (503, None)}, (kind, user, responses)
            served = {url for (_, url), (status, _) in responses.items() if status == 200}
            expected = {image["self"], image["file"], f"/v1/images/{image['os_glance_v1_id']}"}
            if user == "nova":
                expected.add(f"{image['self']}/locations")
            assert served == (expected if user == "alice" or kind == "public" else set()), (kind, user)
