"""Requests that no good client sends: each is answered with what is wrong with it, never with a 500."""

import asyncio
import gc
import gzip
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.harness.gateway import OCTETS, PATCH_TYPE, Zone, queued_commands, running
from tests.harness.registry import Registry
from zonegw.errors import GatewayError
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import mint_key

pytestmark = pytest.mark.slow

JSON_BUT_NO_TEXT: tuple[object, ...] = ([], {}, 1, True)
UUID = "11111111-2222-4333-8444-555555555555"


async def test_a_list_has_a_bounded_number_of_parameters_and_each_sort_key_once(zone: Zone) -> None:
    assert await zone.status("GET", "/v2/images?" + "&".join(["tag=a"] * 65)) == 400
    await zone.create(name="b")
    await zone.create(name="a")
    assert await zone.names("?sort=" + ",".join(["name:asc"] * 500)) == ["a", "b"]


async def test_without_a_token_no_revision_is_waited_for_and_no_body_decoded(zone: Zone) -> None:
    headers = {"X-Zonegw-Revision": "9.999", "Content-Encoding": "gzip"}
    assert await zone.status("PUT", "/v2/images/x/file", user=None, data=b"no gzip", headers=headers) == 401


async def test_a_refusal_is_freed_without_a_search_for_garbage(zone: Zone) -> None:
    """The search holds up all other requests, longer the more it finds."""
    gc.disable()
    gc.freeze()  # hides what earlier tests have left
    try:
        assert await zone.status("GET", "/v2/images", user=None) == 401
        assert await zone.status("GET", "/v2/images/missing") == 404
        assert not [one for one in gc.get_objects() if isinstance(one, GatewayError)]
    finally:
        gc.unfreeze()
        gc.enable()


async def test_a_value_that_is_nested_too_deeply_is_refused(zone: Zone) -> None:
    data = b'{"visibility": ' + b"[" * 1000 + b"]" * 1000 + b"}"
    assert await zone.status("POST", "/v2/images", data=data, headers={"Content-Type": "application/json"}) == 400


async def test_a_line_end_outside_of_quotes_in_a_list_of_names_is_refused(zone: Zone) -> None:
    assert await zone.status("GET", "/v2/images?name=in:a%0Db") == 400
    assert await zone.status("GET", "/v2/images?name=in:%22a%0Db%22") == 200


async def test_an_announced_size_with_more_digits_than_a_number_has_is_refused(zone: Zone) -> None:
    image = await zone.create(disk_format="raw", container_format="bare")
    for action in ("file", "stage"):
        headers = {**OCTETS, "x-openstack-image-size": "9" * 5000}
        assert await zone.status("PUT", f"{image['self']}/{action}", data=b"abc", headers=headers) == 400


@pytest.mark.parametrize(
    ("method", "path", "kind"),
    [
        ("POST", "/v2/images", "application/json"),
        ("PATCH", "{image}", PATCH_TYPE),
        ("PUT", "{image}/file", "application/octet-stream"),
        ("PUT", "{image}/stage", "application/octet-stream"),
        ("POST", "/v1/images", "application/octet-stream"),
    ],
)
async def test_a_compressed_body_is_refused_and_nothing_is_stored(
    zone: Zone, method: str, path: str, kind: str
) -> None:
    image = await zone.create(disk_format="raw", container_format="bare")
    written = len(queued_commands(zone))
    headers = {"Content-Type": kind, "Content-Encoding": "gzip"}
    path = path.format(image=image["self"])
    for body in (b"[]", gzip.compress(b"[]")):
        assert await zone.status(method, path, data=body, headers=headers) == 415
    assert len(queued_commands(zone)) == written
    assert (await zone.get(image["self"]))["status"] == "queued"


async def test_a_uri_that_is_not_a_string_is_refused_for_every_import_method(zone: Zone) -> None:
    image = await zone.create(disk_format="raw", container_format="bare")
    for name in ("glance-direct", "copy-image", "web-download"):
        for uri in JSON_BUT_NO_TEXT:
            body = {"method": {"name": name, "uri": uri}}
            assert await zone.status("POST", f"{image['self']}/import", json=body) == 400


async def test_a_patch_can_name_neither_single_tags_nor_locations(zone: Zone) -> None:
    image = await zone.create(tags=["blue"])
    for path, refused in (("/tags/red", 400), ("/tags/", 400), ("/locations/-", 403), ("/locations/0", 403)):
        assert await zone.patch(image, {"op": "add", "path": path, "value": "red"}) == refused
    assert await zone.get(image["self"]) == image


async def test_a_wrong_method_for_a_path_of_the_api_gets_405_and_not_the_versions(zone: Zone) -> None:
    for path in ("/versions", "/healthcheck", "/livez", "/readyz", "/metrics", "/zonegw/v1/status"):
        assert await zone.status("POST", path) == 405
    for method in ("HEAD", "PUT", "DELETE"):
        assert await zone.status(method, "/v1/images/detail") == 405
    assert await zone.status("POST", "/elsewhere") == 300


async def test_the_uuid_of_a_deleted_image_can_not_be_used_again(cluster: Registry, tmp_path: Path) -> None:
    """The registry gives it to no other image: acknowledged, a create with it would be parked."""
    async with running(tmp_path / "zone", registry=cluster) as zone:
        await zone.drained()
        image = await zone.create(id=UUID)
        await zone.drained()
        assert await zone.status("DELETE", image["self"]) == 204
        assert await zone.status("POST", "/v2/images", json={"id": UUID}) == 409
        await zone.drained()
        assert await zone.status("POST", "/v2/images", json={"id": UUID}) == 409
        assert zone.gateway.status.document()["parked"] == 0


async def test_of_too_many_uuids_of_deleted_images_some_are_forgotten(cluster: Registry, tmp_path: Path) -> None:
    limits = {"deleted_uuids_max": 2}
    async with running(tmp_path / "zone", registry=cluster, **limits) as zone:
        await zone.drained()
        for image in [await zone.create() for _ in range(4)]:
            assert await zone.status("DELETE", image["self"]) == 204
        await zone.drained()
        assert zone.gateway.store.read().count("deleted") == 2


async def test_the_size_of_a_data_store_is_right_during_concurrent_writes_and_deletes(tmp_path: Path) -> None:
    store = FilesystemStore(tmp_path, max_bytes=1 << 30, disk_reserve_bytes=1, chunk_bytes=1 << 20)
    old, new = [mint_key() for _ in range(20)], [mint_key() for _ in range(20)]
    await asyncio.gather(*(store.write(key, _pieces()) for key in old))
    await asyncio.gather(*(store.delete(key) for key in old), *(store.write(key, _pieces()) for key in new))
    assert store.used_bytes == 20 * len(b"piece")


async def _pieces() -> AsyncIterator[bytes]:
    yield b"piece"


async def test_headers_that_are_not_ascii_are_refused(zone: Zone) -> None:
    image = await zone.create()
    path = image["self"].removeprefix(zone.url)
    for request, status in (
        (b"GET / HTTP/1.1\r\nHost: \xff\r\n", 400),
        (f"PUT {path}/file HTTP/1.1\r\nHost: x\r\nX-Auth-Token: {zone.tokens['alice']}\r\n".encode()
         + b"Content-Type: \xff\r\nContent-Length: 0\r\n", 415),
    ):  # fmt: skip
        reader, writer = await asyncio.open_connection(*zone.gateway.address)
        writer.write(request + b"Connection: close\r\n\r\n")
        assert (await reader.read()).startswith(f"HTTP/1.1 {status} ".encode())
        writer.close()
