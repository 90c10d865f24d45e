"""Data that were staged in one zone, of an image that becomes active by other data in another zone."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.harness.copies.cache import ams_of
from tests.harness.gateway import FORMATS, OCTETS, Zone, until
from tests.harness.images_api.imports import imported, method, stage
from tests.harness.registry import Registry
from tests.harness.stores.data_files import files
from zonegw.errors import Conflict
from zonegw.imports.runner import Import


async def staged_there_and_uploaded_here(here: Zone, there: Zone) -> dict[str, Any]:
    image = await here.create(name="n", **FORMATS)
    await there.seen(image, status="queued")
    assert await stage(there, image, b"staged") == 204
    await here.upload(image, b"uploaded")
    await there.seen(image, status="active")
    return image


@pytest.mark.slow
async def test_an_image_is_copied_into_a_zone_that_had_staged_other_data_for_it(fra: Zone, ams: Zone) -> None:
    image = await staged_there_and_uploaded_here(fra, ams)
    shown = await imported(ams, image, method("copy-image") | {"stores": ["ams"]})
    assert (shown["stores"], shown["os_glance_failed_import"]) == ("ams,fra", "")
    assert await ams.data(image) == b"uploaded"
    await until(lambda: len(files(ams)) == 1, "the staged data to go")
    assert ams.gateway.activity.staged.sizes() == {}


@pytest.mark.slow
async def test_staged_data_of_an_image_that_became_active_by_others_are_removed(
    cluster: Registry, fra: Zone, tmp_path: Path
) -> None:
    async with ams_of(tmp_path, cluster) as ams:
        waiting = await ams.create(name="waiting", **FORMATS)
        assert await stage(ams, waiting, b"not imported yet") == 204
        await staged_there_and_uploaded_here(fra, ams)
    # They are looked for at start, and then every SWEEP_S.
    async with ams_of(tmp_path, cluster) as ams:
        await until(lambda: len(files(ams)) == 1, "the staged data to go")
        assert list(ams.gateway.activity.staged.sizes()) == [waiting["id"]]


@pytest.mark.slow
async def test_an_import_of_data_that_are_no_longer_wanted_names_the_stores_that_it_failed_for(
    fra: Zone, ams: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = await fra.create(name="n", **FORMATS)
    await ams.seen(image, status="queued")
    assert await stage(ams, image, b"staged") == 204
    register = Import._register

    async def late(job: Any) -> None:
        assert await fra.status("PUT", f"{image['self']}/file", data=b"uploaded", headers=OCTETS) == 204
        await ams.seen(image, status="active")
        await register(job)

    monkeypatch.setattr(Import, "_register", late)
    shown = await imported(ams, image, method("glance-direct"))
    assert (shown["status"], shown["stores"], shown["os_glance_failed_import"]) == ("active", "fra", "ams")
    await until(lambda: not files(ams), "the staged data to go")


async def test_an_import_that_the_registry_refuses_names_the_stores_that_it_failed_for(
    zone: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refused(*arguments: Any) -> None:
        raise Conflict("the image got other data")

    image = await zone.create(name="n", **FORMATS)
    assert await stage(zone, image, b"staged") == 204
    monkeypatch.setattr(zone.gateway.images, "settle", refused)
    shown = await imported(zone, image, method("glance-direct"))
    assert shown["os_glance_failed_import"] == "fra"
