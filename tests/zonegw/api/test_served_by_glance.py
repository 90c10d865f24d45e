"""Unusual requests that Glance serves: deleted markers, proxies, any name in a path, empty fields, long heads."""

import random
import string
from urllib.parse import quote
from uuid import UUID

import pytest
from yarl import URL

from tests.harness.gateway import running, seed_block
from tests.harness.images_api.metadefs import NAMESPACES, send
from tests.harness.registry import registry as a_registry
from zonegw.database import markers

pytestmark = pytest.mark.slow


async def test_a_deleted_marker_keeps_its_place_after_a_restart_for_those_who_saw_it(tmp_path, monkeypatch):
    monkeypatch.setattr(markers, "MARKERS_MAX", 2)
    seed_block(tmp_path, 1, 100)
    async with running(tmp_path) as zone:
        made = {name: await zone.create(name=name) for name in "abcde"}
        for name in "bcd":
            assert await zone.status("DELETE", made[name]["self"]) == 204
    async with running(tmp_path) as zone:
        for user in ("alice", "root"):
            assert await zone.names(f"?sort=name:asc&marker={made['c']['id']}", user=user) == ["e"]
        page = await zone.get(f"/v1/images?sort_key=id&marker={made['d']['os_glance_v1_id']}")
        assert [image["name"] for image in page["images"]] == ["a"]
        assert await zone.status("GET", f"/v2/images?marker={made['c']['id']}", user="bob") == 400
        assert await zone.status("GET", f"/v2/images?marker={made['b']['id']}") == 400, "only the last ones are kept"


async def test_links_follow_the_headers_of_trusted_proxies_only(tmp_path):
    cases = [
        ({"X-Forwarded-Prefix": "/image/"}, "http://own/image"),
        ({"X-Forwarded-Prefix": "a b?", "X-Forwarded-Host": "x"}, "http://x/a%20b%3F"),
        ({"Forwarded": "for=192.0.2.1;Proto=https; host=a:8443, host=b", "X-Forwarded-Host": "x"}, "https://a:8443"),
        ({"Forwarded": 'host="[::1]:1"', "X-Forwarded-Prefix": "/image"}, "http://[::1]:1/image"),
    ]
    for network in ("192.0.2.1/32", "127.0.0.1/32"):
        async with running(tmp_path, images=f'trusted_proxies = ["{network}"]') as zone:
            for more, link in cases:
                headers, base = {"Host": "own", **more}, link if network.startswith("127") else "http://own"
                assert (await zone.get("/versions", headers=headers))["versions"][0]["links"][0][
                    "href"
                ] == f"{base}/v2/"
                async with zone.ask("POST", "/v2/images", json={}, headers=headers) as answer:
                    assert answer.headers["Location"] == base + (await answer.json())["self"]
            for forwarded, older in (("192.0.2.1:5", "127.0.0.1"), ("127.0.0.1", "192.0.2.1")):
                headers = {"Forwarded": f'for="{forwarded}"', "X-Forwarded-For": older}
                assert await zone.status("GET", "/metrics", user=None, headers=headers) == 401


async def test_any_name_that_can_be_stored_works_in_a_path(tmp_path):
    chance, parts = random.Random(1), [*string.punctuation, " ", "\n", "ä", "😀", "%2F", "%25", "/../", "//"]
    names = ["".join(chance.sample(parts, count)) for count in (len(parts), 1, 1, 2, 2, 3, 5, 8)]
    async with a_registry(tmp_path) as registry, running(tmp_path / "fra", registry=registry) as zone:
        await zone.drained()
        image = await zone.create()

        async def ask(method, path, body=None):
            url, headers = URL(zone.url + path, encoded=True), {"X-Auth-Token": zone.tokens["root"]}
            async with zone.http.request(method, url, json=body, headers=headers) as answer:
                assert answer.status < 300, (method, path, await answer.text())
                return None if answer.status == 204 else await answer.json()

        for name in [*names, "{a}", "..", "a.json"]:
            step = quote(name, safe="").replace(".", "%2E")
            await ask("PUT", f"{image['self']}/tags/{step}")
            assert (await ask("GET", image["self"]))["tags"] == [name]
            await ask("DELETE", f"{image['self']}/tags/{step}")
            await ask("POST", f"{image['self']}/members", {"member": name})
            assert (await ask("GET", f"{image['self']}/members/{step}"))["member_id"] == name
            await ask("GET", f"/v1/shared-images/{step}")
            await ask("DELETE", f"{image['self']}/members/{step}")
            if name in (".", ".."):
                await send(zone, "POST", NAMESPACES, {"namespace": name}, status=400)
                continue
            body = {"namespace": name, "owner": "", "objects": [{"name": name, "description": None}]}
            made = await ask("POST", NAMESPACES, body)
            assert (await ask("GET", made["objects"][0]["self"]))["name"] == name
            await ask("DELETE", f"{NAMESPACES}/{step}")
        wrong = {"namespace": "n", "properties": {"p": {"title": "t", "type": "integer", "minimum": "n/a"}}}
        await send(zone, "POST", NAMESPACES, wrong, status=400)


@pytest.mark.parametrize("stores", [[], ""])
async def test_optional_fields_may_be_empty(tmp_path, stores):
    async with running(tmp_path) as zone:
        image = await zone.create(
            name="n", tags=[""], kernel_id="", min_disk=1.0, disk_format="raw", container_format="bare"
        )
        assert (image["tags"], image.get("kernel_id"), image["min_disk"]) == ([], None, 1)
        for query in ("visibility=", "size=", "min_disk_max=0", "created_at=lt:1971-1"):
            assert await zone.names(f"?{query}") == []
        for query in ("changes-since=", f"limit={2**63 - 1}", "min_disk_min=1", 'name=in:"a\\"b",n'):
            assert await zone.names(f"?{query}") == ["n"]
        assert await zone.status("PUT", f"{image['self']}/stage", data=b"x") == 204
        body = {"method": {"name": "glance-direct", "uri": ""}, "stores": stores, "all_stores": False}
        assert await zone.status("POST", f"{image['self']}/import", json=body) == 202


async def test_a_request_has_room_for_all_properties_and_for_the_ids_of_a_full_page(tmp_path):
    seed_block(tmp_path, 1, 100)
    async with running(tmp_path) as zone:
        for count, status in ((128, 201), (129, 413)):
            headers = {f"x-image-meta-property-p{n}": "v" for n in range(count)} | {"x-image-meta-name": "n"}
            assert await zone.status("POST", "/v1/images", headers=headers) == status
        (image,) = await zone.all_pages("")
        ids = ",".join([*(str(UUID(int=n)) for n in range(999)), image["id"]])
        assert await zone.all_pages(f"?limit=1&id=in:{ids}") == [image]
