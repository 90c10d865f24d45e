"""Decoded images and their texts are kept for the next reader: within a bound, never for another version or view."""

from pathlib import Path
from typing import Any

import orjson

from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.uploads import HeldUpload
from zonegw.database.image_cache import DecodedImages, encode_cached

PROTECTED = """
[[property_protections]]
pattern = "^secret$"
create = ["admin"]
read = ["admin"]
update = ["admin"]
delete = ["admin"]
[[property_protections]]
pattern = ".*"
create = ["@"]
read = ["@"]
update = ["@"]
delete = ["@"]
"""
IMAGE: Any = {"name": "a"}


async def shown(zone: Zone, image: dict[str, Any], **options: Any) -> dict[str, Any]:
    """The image, which must be the same alone and in a list."""
    alone: dict[str, Any] = await zone.get(image["self"], **options)
    assert (await zone.get(f"/v2/images?id={image['id']}", **options))["images"] == [alone]
    return alone


def test_an_image_is_kept_only_for_the_same_rows() -> None:
    images = DecodedImages()
    kept = images.keep(b"key", (b"one", None), IMAGE)
    assert images.get(b"key", (b"one", None)) is kept
    for rows in ((b"two", None), (b"one", b"patch"), (None, b"one"), (None, None)):
        assert images.get(b"key", rows) is None


def test_the_oldest_images_are_dropped_at_the_bound_and_new_versions_take_no_more_room() -> None:
    images, rows = DecodedImages(rows_max_bytes=30), (b"12345", b"12345")
    for key in [b"a", b"b", b"c", *[b"d"] * 10]:
        images.keep(key, rows, IMAGE)
    assert [key for key in (b"a", b"b", b"c", b"d") if images.get(key, rows)] == [b"b", b"c", b"d"]


def test_a_text_is_made_once_for_each_form_and_never_used_for_a_changed_copy() -> None:
    made = []

    def encode(image: Any, form: str) -> bytes:
        made.append(form)
        return orjson.dumps([image["name"], form])

    kept = DecodedImages().keep(b"key", (b"one", None), IMAGE)
    assert [encode_cached(kept, encode, form) for form in "xyx"] == [b'["a","x"]', b'["a","y"]', b'["a","x"]']
    assert made == ["x", "y"]
    assert encode_cached(kept | {"name": "b"}, encode, "x") == b'["b","x"]'


async def test_each_client_gets_its_own_view_whoever_has_read_the_image_before(tmp_path: Path) -> None:
    async with running(tmp_path, more=PROTECTED) as zone:
        image = await zone.create(user="root", owner="demo", secret="s")
        for _ in range(2):
            assert (await shown(zone, image, user="root"))["secret"] == "s"
            assert "secret" not in await shown(zone, image)
            assert "os_glance_parked" in await shown(zone, image, user="root")
            assert "os_glance_parked" not in await shown(zone, image, user="root", headers={"X-Zonegw-Attributes": ""})
            assert await zone.status("GET", image["self"], user="bob") == 404


async def test_clients_see_each_change_of_an_image_that_they_have_read(zone: Zone) -> None:
    image = await zone.create(name="before", **FORMATS)
    assert (await shown(zone, image))["name"] == "before"
    assert await zone.rename(image, "after") == 200
    assert (await shown(zone, image))["name"] == "after"
    held = await HeldUpload.begun(zone, b"data", image=image)  # in no row of the image
    assert (await shown(zone, image))["status"] == "saving"
    held.sending.cancel()
    await until(lambda: not zone.gateway.activity.incomplete_committed(), "the upload to end")
    assert (await shown(zone, image))["status"] == "queued"
    assert await zone.status("DELETE", image["self"]) == 204
    assert await zone.status("GET", image["self"]) == 404
