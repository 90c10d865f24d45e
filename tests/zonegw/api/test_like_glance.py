"""What clients of Glance rely on beyond the documented API. Each difference was found by running both."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import OCTETS, Zone, running

pytestmark = pytest.mark.slow

DATA = bytes(range(100))
UUID = "11111111-2222-4333-8444-555555555555"
GLANCE_HAS_NOT = {"os_glance_v1_id", "os_glance_home_zone", "os_glance_parked"}


@pytest.mark.parametrize(
    "path",
    [
        "//v2/images?name=a",
        "/v2//images?name=a",
        "/v2.0/images?name=a",
        "//v2.16/images?name=a",
        "///v2/images/?name=a",
    ],
)
async def test_a_catalogue_endpoint_may_end_in_a_slash(zone: Zone, path: str) -> None:
    await zone.create(name="a")
    await zone.create(name="b")
    if path.startswith("///"):  # Glance has no path with a slash at its end
        assert await zone.status("GET", path) == 404
    else:
        assert [image["name"] for image in (await zone.get(path))["images"]] == ["a"]
    assert await zone.status("GET", path, user=None) == 401


@pytest.mark.parametrize(("path", "status"), [("/", 300), ("/versions", 200), ("/healthcheck", 200)])
@pytest.mark.parametrize("method", ["OPTIONS", "HEAD", "GET"])
async def test_a_balancer_can_check_the_gateway_in_the_usual_ways(
    zone: Zone, method: str, path: str, status: int
) -> None:
    assert await zone.status(method, path, user=None) == status


async def test_a_member_of_an_image_that_is_no_longer_shared_is_not_found(zone: Zone) -> None:
    image = await zone.create(visibility="shared")
    assert await zone.status("POST", f"{image['self']}/members", json={"member": "p"}) == 200
    assert await zone.status("GET", f"{image['self']}/members/p") == 200
    assert await zone.patch(image, {"op": "replace", "path": "/visibility", "value": "private"}) == 200
    assert await zone.status("GET", f"{image['self']}/members/p") == 404
    assert await zone.status("GET", f"{image['self']}/members") == 403


async def test_staged_data_have_a_size_and_their_import_may_name_an_empty_uri(zone: Zone) -> None:
    image = await zone.create(disk_format="raw", container_format="bare")
    assert await zone.status("PUT", f"{image['self']}/stage", data=DATA, headers=OCTETS) == 204
    assert (await zone.get(image["self"]))["size"] == len(DATA)
    method = {"name": "glance-direct", "uri": ""}
    assert await zone.status("POST", f"{image['self']}/import", json={"method": method}) == 202


async def test_data_can_be_sent_and_read_through_an_endpoint_with_a_slash(zone: Zone) -> None:
    image = await zone.create(disk_format="raw", container_format="bare")
    through = {**image, "self": "/" + image["self"]}
    await zone.upload(through, DATA)
    assert await zone.data(through) == DATA


@pytest.mark.parametrize(
    ("headers", "status", "body"),
    [
        ({"Range": "bytes=10-19"}, 206, DATA[10:20]),
        ({"Range": "Bytes=-3"}, 206, DATA[-3:]),
        ({"Range": "bytes=90-1000"}, 206, DATA[90:]),
        ({"Content-Range": "bytes 10-19/100"}, 206, DATA[10:20]),
        ({"Content-Range": "bytes 10-19/*"}, 206, DATA[10:20]),
        ({"Content-Range": "bytes 10-19/100", "Range": "bytes=0-4"}, 206, DATA[:5]),
        ({"Range": "items=0-9"}, 200, DATA),
        ({"Range": "bytes=10-5"}, 416, None),
        ({"Range": "bytes=100-"}, 416, None),
        ({"Range": "bytes=-0"}, 416, None),
        ({"Range": "bytes=-"}, 416, None),
        ({"Range": "bytes=one-two"}, 416, None),
        ({"Content-Range": "bytes */100"}, 416, None),
        ({"Range": "bytes=0-1,4-5"}, 400, None),
    ],
)
async def test_parts_of_the_data(zone: Zone, headers: dict[str, str], status: int, body: bytes | None) -> None:
    image = await zone.create_active(DATA)
    async with zone.ask("GET", f"{image['self']}/file", headers=headers) as answer:
        received = await answer.read()
        assert answer.status == status
        assert body is None or received == body
        if status == 416:
            assert answer.headers["Content-Range"] == f"bytes */{len(DATA)}"


@pytest.mark.parametrize("kind", ["application/x-www-form-urlencoded", "text/plain", "application/json"])
async def test_json_counts_whatever_type_it_claims_unless_a_web_page_sends_it(zone: Zone, kind: str) -> None:
    """A page can make a browser send a form to a gateway that needs no token."""
    headers = {"Content-Type": kind}
    assert await zone.status("POST", "/v2/images", data=b'{"name": "curl"}', headers=headers) == 201
    headers["Origin"] = "https://elsewhere.example"
    wanted = 201 if kind == "application/json" else 415
    assert await zone.status("POST", "/v2/images", data=b'{"name": "page"}', headers=headers) == wanted


async def test_json_needs_no_content_type(zone: Zone) -> None:
    status = await zone.status("POST", "/v2/images", data=b'{"name": "n"}', skip_auto_headers=["Content-Type"])
    assert status == 201


async def test_a_long_token_reaches_the_gateway(zone: Zone) -> None:
    assert await zone.status("GET", "/v2/images", headers={"X-Service-Token": "t" * 15_000}) == 200


async def test_a_filter_may_name_the_operator_of_equality(zone: Zone) -> None:
    await zone.create(name="a")
    await zone.create(name="b")
    assert [image["name"] for image in (await zone.get("/v2/images?name=eq:a&status=eq:queued"))["images"]] == ["a"]


async def test_of_a_repeated_filter_the_last_value_counts_but_tags_and_times_all_do(zone: Zone) -> None:
    await zone.create(name="a", tags=["x", "y"], os_distro="debian")
    await zone.create(name="b", tags=["x"], os_distro="fedora")
    assert await zone.names("?name=b&name=a") == ["a"]
    assert await zone.names("?os_distro=debian&os_distro=fedora") == ["b"]
    assert await zone.names("?limit=0&limit=5&sort=name:asc") == ["a", "b"]
    assert await zone.names("?tag=x&tag=y") == ["a"]
    assert await zone.names("?created_at=gt:2000-01-01T00:00:00Z&created_at=lt:2001-01-01T00:00:00Z") == []


@pytest.mark.parametrize("name", ["location", "deleted", "deleted_at"])
async def test_reserved_names_can_not_become_properties(zone: Zone, name: str) -> None:
    assert await zone.status("POST", "/v2/images", json={name: "x"}) == 403
    image = await zone.create()
    assert await zone.patch(image, {"op": "add", "path": f"/{name}", "value": "x"}) == 403


@pytest.mark.parametrize("name", ["kernel_id", "ramdisk_id"])
async def test_the_kernel_of_an_image_is_an_image_or_null(zone: Zone, name: str) -> None:
    for wrong in (" ", "nokernel", UUID + "\n", 1, [UUID]):
        assert await zone.status("POST", "/v2/images", json={name: wrong}) == 400
    nothing: dict[str, Any] = {name: None}
    assert name not in await zone.create(**nothing)
    image = await zone.create(**{name: UUID})
    assert image[name] == UUID
    assert await zone.patch(image, {"op": "replace", "path": f"/{name}", "value": "nokernel"}) == 400
    assert await zone.patch(image, {"op": "replace", "path": f"/{name}", "value": None}) == 200
    assert name not in await zone.get(image["self"])


async def test_attributes_that_glance_lacks_are_shown_to_those_who_ask(zone: Zone) -> None:
    image = await zone.create()
    assert set(image) >= GLANCE_HAS_NOT
    plain = {"X-Zonegw-Attributes": ""}
    shown = await zone.get(image["self"], headers=plain)
    assert shown == {name: value for name, value in image.items() if name not in GLANCE_HAS_NOT}
    assert (await zone.get("/v2/images", headers=plain))["images"] == [shown]


async def test_an_image_of_another_zone_names_its_home(fra: Zone, ams: Zone) -> None:
    """There it can't be changed while the registry is away."""
    image = await fra.create(visibility="community")
    await ams.seen(image)
    shown = await ams.get(image["self"], headers={"X-Zonegw-Attributes": ""})
    assert {name: shown[name] for name in GLANCE_HAS_NOT if name in shown} == {"os_glance_home_zone": "fra"}


async def test_the_rule_get_image_decides_about_lists_too(tmp_path: Path) -> None:
    rule = json.dumps("role:admin or project_id:%(project_id)s or 'base':%(image_type)s")
    async with running(tmp_path, more=f"[policy]\nget_image = {rule}\n") as zone:
        made: dict[str, Any] = {}
        for name, kind in (("shown", "base"), ("hidden", "snapshot")):
            made[name] = await zone.create(name=name, user="root", visibility="public", image_type=kind)
        assert [await zone.status("GET", made[name]["self"]) for name in made] == [200, 404]
        for query in ("", "?name=hidden", "?sort=size:asc,name:desc", f"?id={made['hidden']['id']}"):
            assert "hidden" not in await zone.names(query), query
        assert await zone.names("?sort=size:asc,name:desc") == await zone.names() == ["shown"]
        assert await zone.names(user="root") == ["hidden", "shown"]


async def test_a_community_image_of_others_is_in_no_list_that_does_not_ask_for_it(zone: Zone) -> None:
    """Otherwise anybody could make a name ambiguous for administrators."""
    await zone.create(name="same", visibility="public", user="root")
    await zone.create(name="same", visibility="community", user="bob")
    assert len(await zone.names("?name=same", user="root")) == 1
    assert len(await zone.names("?name=same&visibility=community", user="root")) == 1


async def test_an_import_to_an_unknown_store_is_a_conflict(zone: Zone) -> None:
    """Nova waits for the copy of another node after 400."""
    image = await zone.create_active(b"x", name="n", disk_format="raw", container_format="bare")
    body = {"method": {"name": "copy-image"}, "stores": ["nope"]}
    assert await zone.status("POST", f"{image['self']}/import", json=body, user="root") == 409


async def test_nothing_is_staged_where_glance_direct_is_switched_off(tmp_path: Path) -> None:
    async with running(tmp_path, more='[import]\nmethods = ["web-download"]\n') as zone:
        image = await zone.create(disk_format="raw", container_format="bare")
        assert await zone.status("PUT", f"{image['self']}/stage", data=b"x", headers=OCTETS) == 404
        assert await zone.status("PUT", f"{image['self']}/file", data=b"x", headers=OCTETS) == 204


async def test_an_announced_size_of_zero_is_unknown(zone: Zone) -> None:
    image = await zone.create(disk_format="raw", container_format="bare")
    headers = {**OCTETS, "x-openstack-image-size": "0"}
    assert await zone.status("PUT", f"{image['self']}/file", data=b"x", headers=headers) == 204
