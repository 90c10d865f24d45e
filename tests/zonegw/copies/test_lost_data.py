"""A zone that lost the files of its images says so, and gets them back where a copy exists."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from raftreg.client.client import Client
from raftreg.service.pacing import Pace
from tests.harness import registry
from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.registry import Registry
from zonegw.blobs.mounts import IDENTITY_FILE
from zonegw.copies import lost_data

BLOB = os.urandom(70_000)
PROMPT = {"lost_data_retry_s": 0.1, "lost_data_check_s": 0.1, "retry_delay_max_s": 0.1}


async def lost(client: Client) -> list[str]:
    """What `raftreg image lost` lists."""
    return [image["uuid"] for image in (await client.list_images(lost=True))["images"]]


def status_of(zone: Zone, image: dict[str, Any]) -> list[str]:
    known = zone.known(image)
    return [] if known is None else [location["status"] for location in known["locations"]]


@pytest.mark.slow
async def test_images_of_a_zone_with_an_empty_disk_are_lost_until_a_cache_has_their_data(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
        await ams.drained()
        await lose_all_but_what_is_cached(cluster, client, ams, tmp_path / "fra")


async def lose_all_but_what_is_cached(cluster: Registry, client: Client, ams: Zone, directory: Path) -> None:
    async with running(directory, registry=cluster) as fra:
        await fra.drained()
        await ams.gateway.sync.zones.refresh()
        cached = await fra.create_active(BLOB, name="cached", visibility="community", **FORMATS)
        alone = await fra.create_active(BLOB, name="alone", **FORMATS)
        await fra.drained()
        await ams.seen(cached, status="active")
        assert await ams.data(cached) == BLOB
    shutil.rmtree(directory / "data")
    async with running(directory, registry=cluster, **PROMPT) as fra:
        await until(lambda: status_of(fra, alone) == ["pending"], "the report of the loss")
        await until(lambda: status_of(fra, cached) == ["active"], "the data of the cached image")
        assert await fra.data(cached) == BLOB
        assert await lost(client) == [alone["id"]]
        async with fra.ask("GET", f"{alone['self']}/file") as answer:
            assert answer.status == 503
            assert "store is misconfigured: zone fra doesn't find them" in await answer.text()
        assert (await fra.get("/zonegw/v1/status"))["images_lacking_data"] == 1


@pytest.mark.slow
async def test_a_gateway_that_began_in_a_wrong_directory_has_its_images_back_when_that_is_corrected(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as fra:
        image = await fra.create_active(BLOB, name="n", **FORMATS)
        await fra.drained()
    async with running(tmp_path / "misspelt", registry=cluster, **PROMPT) as fra:
        await until(lambda: status_of(fra, image) == ["pending"], "the report of a loss")
        await fra.drained()
        assert await lost(client) == [image["id"]]
    # Its own catalogue is older, so the first check finds nothing wrong; the next regular one is an hour later.
    async with running(tmp_path / "fra", registry=cluster, lost_data_retry_s=0.1) as fra:

        async def is_back() -> bool:
            return await lost(client) == []

        await registry.until(is_back)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ['context_is_admin = "role:cloud_admin"', 'modify_image = "!"'])
async def test_lost_data_are_reported_whatever_the_policy_allows_clients(
    cluster: Registry, client: Client, tmp_path: Path, rule: str
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as fra:
        image = await fra.create_active(BLOB, name="n", **FORMATS)
        await fra.drained()
    async with running(tmp_path / "empty", registry=cluster, more=f"[policy]\n{rule}\n", **PROMPT) as fra:
        await until(lambda: status_of(fra, image) == ["pending"], "the report of the loss")
        await fra.drained()
        assert await lost(client) == [image["id"]]


@pytest.mark.slow
async def test_a_file_system_that_is_not_mounted_loses_no_image(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    directory = tmp_path / "fra" / "data" / "data"
    async with running(tmp_path / "fra", registry=cluster) as fra:
        image = await fra.create_active(BLOB, name="n", **FORMATS)
        other = await fra.create_active(BLOB, name="other", **FORMATS)
        await fra.drained()
    directory.rename(tmp_path / "unmounted")
    async with running(tmp_path / "fra", registry=cluster, upload_wait_max_s=0.1, **PROMPT) as fra:
        await fra.drained()
        await fra.gateway.copies.lost_data.check()
        assert "mount its file system" in (await fra.get("/zonegw/v1/status"))["errors"]["data"]
        status = fra.gateway.status
        await until(lambda: "store default" in status.document()["errors"], "the error of DataStoreFailing")
        new = await fra.create(name="new", **FORMATS)
        assert await fra.status("PUT", f"{new['self']}/file", data=BLOB) in (415, 503)
        assert status_of(fra, image) == ["active"]
        assert await lost(client) == []
        shutil.rmtree(directory)
        (tmp_path / "unmounted").rename(directory)
        await until(lambda: fra.gateway.copies.lost_data.problem.text is None, "the mount to be noticed")
        assert await fra.data(image) == BLOB
        # One file of many.
        (location,) = fra.known(image)["locations"]
        path = fra.gateway.blobs.own_stores.local.path(location["key"])
        path.rename(tmp_path / "file")
        await until(lambda: status_of(fra, image) == ["pending"], "the report of the loss")
        assert status_of(fra, other) == ["active"]
        (tmp_path / "file").rename(path)
        await until(lambda: status_of(fra, image) == ["active"], "the report of the return")
    assert (directory / IDENTITY_FILE).exists()


async def test_the_check_of_a_large_catalogue_rests_although_no_image_has_data_here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lost_data, "_UNPACED_IMAGES", 8)
    monkeypatch.setattr(lost_data, "_PACE", Pace(busy_share=1e-9))  # a rest lasts for hours
    async with running(tmp_path, list_chunk_rows=5) as fra:
        await asyncio.gather(*(fra.create(name="n") for _ in range(5)))
        await fra.gateway.copies.lost_data.check()
        await asyncio.gather(*(fra.create(name="n") for _ in range(5)))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await fra.gateway.copies.lost_data.check()
