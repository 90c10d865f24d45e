"""Locations that services and owners add to images: the data at the URL become the image's own."""

import hashlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.images_api.imports import job_is_over
from tests.harness.stores.data_files import files, no_bytes
from tests.harness.web_source import INTERNAL, WebSource, web_source

pytestmark = pytest.mark.slow

BLOB = os.urandom(3_000_000)
DIGEST = {"os_hash_algo": "sha512", "os_hash_value": hashlib.sha512(BLOB).hexdigest()}
# Where Nova and Cinder keep data that they hand over to the stores of Glance.
ELSEWHERE = ("rbd://fsid/images/1/snap", "cinder://fast/1", "file:///etc/passwd", "zonegw://ams/default/1", "")


@pytest.fixture
async def source() -> AsyncIterator[WebSource]:
    async with web_source(BLOB) as source:
        yield source


@pytest.fixture
async def zone(tmp_path: Path, source: WebSource) -> AsyncIterator[Zone]:
    async with running(tmp_path, more=source.allowed()) as zone:
        yield zone


async def add(zone: Zone, image: dict[str, Any], url: str, *, user: str = "alice", **more: Any) -> int:
    return await zone.status("POST", f"{image['self']}/locations", json={"url": url, **more}, user=user)


async def added(zone: Zone, image: dict[str, Any], url: str, **options: Any) -> dict[str, Any]:
    """Add the location and wait for the end. Returns the image."""
    assert await add(zone, image, url, **options) == 202
    await until(lambda: job_is_over(zone, image), "the data to be copied")
    shown: dict[str, Any] = await zone.get(image["self"])
    return shown


async def place(zone: Zone, image: dict[str, Any], user: str = "root") -> str:
    [location] = await zone.get(f"{image['self']}/locations", user=user)
    return str(location["url"])


@pytest.mark.parametrize("known", [{}, {"validation_data": DIGEST}, {"validation_data": {}}])
async def test_the_owner_adds_data_from_the_web(zone: Zone, source: WebSource, known: dict[str, Any]) -> None:
    image = await added(zone, await zone.create(**FORMATS), source.url("/image"), **known)
    assert (image["status"], image["os_hash_value"]) == ("active", DIGEST["os_hash_value"])
    assert await zone.data(image) == BLOB
    assert (await place(zone, image)).startswith("file:")


async def test_other_data_than_announced_leave_the_image_queued(zone: Zone, source: WebSource) -> None:
    other = {"os_hash_algo": "sha512", "os_hash_value": "0" * 128}
    image = await added(zone, await zone.create(**FORMATS), source.url("/image"), validation_data=other)
    assert image["status"] == "queued"
    await no_bytes(zone)
    assert (await added(zone, image, source.url("/image"), validation_data=DIGEST))["status"] == "active"


async def test_a_service_gives_an_image_the_data_of_another_one(zone: Zone) -> None:
    old = await zone.create_active(BLOB, visibility="community")
    new = await added(
        zone, await zone.create(visibility="community", **FORMATS), await place(zone, old, "nova"), user="nova"
    )
    assert (new["status"], new["os_hash_value"]) == ("active", DIGEST["os_hash_value"])
    assert len(files(zone)) == 2, "each image has its own data"
    assert await zone.status("DELETE", old["self"]) == 204
    assert await zone.data(new) == BLOB


async def test_a_location_gives_no_data_that_the_client_may_not_download(zone: Zone) -> None:
    image = await zone.create(visibility="community", user="bob", **FORMATS)
    private = await place(zone, await zone.create_active(BLOB, visibility="private"))
    common = await place(zone, await zone.create_active(BLOB, visibility="community"))
    assert await add(zone, image, common, user="bob") == 403, "only services may know locations"
    assert await add(zone, image, private, user="bob") == 400
    assert await add(zone, image, private, user="nova") == 400, "services see no private images of others"
    assert await add(zone, image, private, user="root") == 202


@pytest.mark.parametrize("url", [*ELSEWHERE, f"http://{INTERNAL}/image"])
async def test_data_in_stores_of_others_are_refused_so_that_cinder_uploads_them(zone: Zone, url: str) -> None:
    """Cinder uploads the data after a 400, and gives up after a 403 or 409."""
    image = await zone.create(visibility="community", **FORMATS)
    for user in ("alice", "nova"):
        assert await add(zone, image, url, user=user) == 400
    await zone.upload(image, BLOB)
    assert await add(zone, image, url, user="nova") in (400, 409)


async def test_only_services_and_owners_add_locations_and_only_once(zone: Zone, source: WebSource) -> None:
    image = await zone.create(visibility="community", **FORMATS)
    assert await add(zone, image, source.url("/image"), user="bob") == 403
    assert (await added(zone, image, source.url("/image"), user="nova"))["status"] == "active"
    assert await add(zone, image, source.url("/image")) == 409


@pytest.mark.parametrize(
    "body",
    [[], {}, {"url": 1}, {"url": "x", "validation_data": 1}, {"url": "x", "validation_data": {"os_hash_value": "ab"}},
     {"url": "x", "validation_data": {**DIGEST, "os_hash_algo": "md5"}}, {"url": "x", "validation_data": {"a": 1}}],
)  # fmt: skip
async def test_a_malformed_location_is_refused(zone: Zone, body: Any) -> None:
    image = await zone.create(**FORMATS)
    assert await zone.status("POST", f"{image['self']}/locations", json=body) == 400
