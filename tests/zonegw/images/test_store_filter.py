"""The filter `?store=` of a list of images."""

import pytest

from tests.harness.gateway import running


@pytest.mark.parametrize("name", ["fra", "eu.fra", "eu.fra.1"])
async def test_images_are_found_by_store_whatever_dots_the_zone_has_in_its_name(tmp_path, name):
    async with running(tmp_path, zone=name) as zone:
        await zone.create_active(b"data", name="here")
        for store, expected in {name: ["here"], f"{name}.default": ["here"], f"{name}.fast": [], "eu": []}.items():
            listed = await zone.get(f"/v2/images?store={store}")
            assert [image["name"] for image in listed["images"]] == expected, store
