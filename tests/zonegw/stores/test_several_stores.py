"""Several data stores in one zone, all of them files. `test_in_gateways` has remote ones."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import FORMATS, running, until
from tests.harness.images_api.imports import BLOB, imported, method, staged
from tests.harness.images_api.uploads import put_in_store
from tests.harness.registry import Registry
from tests.harness.stores.data_files import data_files
from tests.harness.stores.entries import named_entry
from zonegw.database import schema
from zonegw.main import Gateway
from zonegw.stores.disk import File

pytestmark = pytest.mark.slow


async def test_data_go_to_the_chosen_store_or_else_to_the_default_one(tmp_path: Path) -> None:
    async with running(tmp_path, more=named_entry("default") + named_entry("fast", default=True)) as zone:
        rows = (await zone.get("/v2/info/stores"))["stores"]
        assert [(row["id"], row.get("default")) for row in rows] == [("fra.fast", "true"), ("fra", None)]
        made: dict[str | None, dict[str, Any]] = {None: await zone.create_active(BLOB)}
        for store in ("fra", "fra.fast"):
            image = made[store] = await zone.create(**FORMATS)
            assert await put_in_store(zone, image, BLOB, store) == 204
        stores = [(await zone.get(image["self"]))["stores"] for image in made.values()]
        assert stores == ["fra.fast", "fra", "fra.fast"]
        assert (len(data_files(tmp_path / "default")), len(data_files(tmp_path / "fast"))) == (1, 2)
        assert [await zone.data(image) for image in made.values()] == [BLOB] * 3
        assert await put_in_store(zone, await zone.create(**FORMATS), BLOB, "fra.none") == 400
        for image in made.values():
            assert await zone.status("DELETE", image["self"]) == 204
        await until(
            lambda: not data_files(tmp_path / "default") and not data_files(tmp_path / "fast"), "all bytes to go"
        )


async def test_data_of_the_former_only_store_are_still_read_and_deleted_after_others_are_configured(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as zone:
        old = await zone.create_active(BLOB)
    async with running(tmp_path, more=named_entry("fast")) as zone:
        assert [row["id"] for row in (await zone.get("/v2/info/stores"))["stores"]] == ["fra.fast"]
        assert (await zone.get(old["self"]))["stores"] == "fra"
        assert await zone.data(old) == BLOB
        new = await zone.create(**FORMATS)
        assert await put_in_store(zone, new, BLOB, "fra") == 204, "a zone's own name is its default store"
        assert (await zone.get(new["self"]))["stores"] == "fra.fast"
        await imported(zone, old, method("copy-image") | {"all_stores": True})
        assert await zone.status("DELETE", f"/v2/stores/fra/{old['id']}") == 204
        assert (await zone.get(old["self"]))["stores"] == "fra.fast"
        assert await zone.data(old) == BLOB


async def test_a_store_that_was_removed_from_the_configuration_is_reported_by_name(
    cluster: Registry, tmp_path: Path
) -> None:
    at = tmp_path / "fra"
    async with running(at, more=named_entry("slow", default=True) + named_entry("fast")) as zone:
        image, doomed = await zone.create_active(BLOB), await zone.create_active(BLOB)
    async with running(at, registry=cluster, more=named_entry("fast"), far_garbage_retry_s=0.1) as zone:
        async with zone.ask("GET", f"{image['self']}/file") as answer:
            assert (answer.status, "no longer has a store 'slow'" in await answer.text()) == (503, True)
        assert await zone.status("DELETE", doomed["self"]) == 204
    async with running(at, registry=cluster, more=named_entry("slow") + named_entry("fast")) as zone:
        assert await zone.data(image) == BLOB
        await until(lambda: len(data_files(at / "slow")) == 1, "the bytes of the deleted image to go")


async def test_the_garbage_of_a_removed_store_is_given_up_only_when_the_operator_abandons_the_store(
    cluster: Registry, tmp_path: Path
) -> None:
    at = tmp_path / "fra"
    async with running(at, more=named_entry("slow", default=True) + named_entry("fast")) as zone:
        doomed = await zone.create_active(BLOB)
    async with running(at, registry=cluster, more=named_entry("fast")) as zone:
        await zone.drained()
        assert await zone.status("DELETE", doomed["self"]) == 204
        await until(lambda: "abandoned_stores" in zone.gateway.status.document()["errors"].get("removal", ""), "advice")
        abandoning = replace(zone.gateway.config, abandoned_stores=("slow",))
    async with Gateway(abandoning) as gateway:
        await until(lambda: not gateway.store.committed().count(schema.GARBAGE), "the garbage to be given up")
        assert "removal" not in gateway.status.document()["errors"]
    assert len(data_files(at / "slow")) == 1


async def test_an_import_brings_staged_data_into_every_store_of_the_zone(tmp_path: Path) -> None:
    async with running(tmp_path, more=named_entry("default") + named_entry("fast", default=True)) as zone:
        image = await staged(zone, BLOB)
        assert (len(data_files(tmp_path / "default")), len(data_files(tmp_path / "fast"))) == (1, 0)
        shown = await imported(zone, image, method("glance-direct") | {"all_stores": True})
        assert sorted(shown["stores"].split(",")) == ["fra", "fra.fast"]
        other = await staged(zone, BLOB)
        assert (await imported(zone, other, method("glance-direct")))["stores"] == "fra.fast"
        await until(lambda: len(data_files(tmp_path / "default")) == 1, "the staged bytes to go")
        assert len(data_files(tmp_path / "fast")) == 2


async def test_a_client_chooses_the_store_that_a_download_tries_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, more=named_entry("default") + named_entry("fast", default=True)) as zone:
        image = await staged(zone, BLOB)
        await imported(zone, image, method("glance-direct") | {"all_stores": True})
        read = File.send_verified
        stores = []

        def noting_read(file: File, *arguments: Any) -> AsyncIterator[bytes]:
            stores.append(file.path.parent.parent.name)
            return read(file, *arguments)

        async def store_used(preferred: str) -> str:
            assert await zone.data(image, params={"prefer": preferred}) == BLOB
            return stores[-1]

        monkeypatch.setattr(File, "send_verified", noting_read)
        used = [await store_used(preferred) for preferred in ("fra", "fra.fast", " fra , fra.fast", "fra.fast,fra")]
        assert used == ["default", "fast"] * 2
        assert await zone.status("GET", f"{image['self']}/file?prefer=fra,nowhere") == 400
        data_files(tmp_path / "fast")[0].unlink()
        assert await store_used("fra.fast") == "default"


async def test_a_remote_upload_goes_to_the_chosen_store(cluster: Registry, tmp_path: Path) -> None:
    async with (
        running(
            tmp_path / "ams",
            registry=cluster,
            zone="ams",
            more=named_entry("default", default=True) + named_entry("fast"),
        ) as ams,
        running(tmp_path / "fra", registry=cluster) as fra,
    ):
        for zone in (ams, fra):
            await zone.drained()
            await zone.gateway.sync.zones.refresh()
        await fra.get("/v2/info/stores")
        rows = (await fra.get("/v2/info/stores"))["stores"]
        assert [row["id"] for row in rows] == ["fra", "ams", "ams.fast"]
        image = await fra.create(name="n", **FORMATS)
        assert await put_in_store(fra, image, BLOB, "ams.none") == 400
        assert await put_in_store(fra, image, BLOB, "ams.fast") == 204
        assert (await fra.get(image["self"]))["stores"] == "ams.fast"
        assert (len(data_files(tmp_path / "ams" / "default")), len(data_files(tmp_path / "ams" / "fast"))) == (0, 1)
        await ams.seen(image, status="active")
        assert await ams.data(image) == BLOB
        assert await fra.data(image) == BLOB
        assert await fra.status("DELETE", image["self"]) == 204
        await until(lambda: not data_files(tmp_path / "ams" / "fast"), "the bytes to go")
