"""Gateways with a deduplicating store."""

import asyncio
import hashlib
import shutil

import pytest

from tests.harness.cli.in_process import command
from tests.harness.dedup.backups import (
    PLAIN,
    SIZE,
    STORE,
    back_up,
    day,
    objects,
    quick_and_small,
    rotation,
    size_of,
    swept,
)
from tests.harness.dedup.corruption import corrupt_pack
from tests.harness.gateway import FORMATS, OCTETS, running, until
from tests.harness.group import group
from tests.harness.images_api.imports import imported, method
from zonegw.blobs.dedup import writer

__all__ = ["quick_and_small"]  # a fixture


@pytest.mark.slow
async def test_backups_cost_what_changed_and_the_last_is_extracted_without_a_gateway(tmp_path):
    async with running(tmp_path, more=STORE) as zone:
        image = await zone.get((await rotation(zone))["self"])
        assert (image["size"], image["checksum"]) == (SIZE, hashlib.md5(day(3)).hexdigest())
        status = await zone.get("/zonegw/v1/status")
        assert (status["dedup_uploaded_bytes"], status["dedup_stored_bytes"]) == (SIZE, size_of(tmp_path))
    shutil.rmtree(tmp_path / "data")
    extract, output = ("extract", "--directory", tmp_path / "images"), tmp_path / "disk"
    (row,) = (await command(*extract))["images"]
    assert (row["image"], row["name"], row["sha512"]) == (image["id"], "day 3", image["os_hash_value"])
    await command(*extract, image["id"], "--output", output)
    assert output.read_bytes() == day(3)
    pack = corrupt_pack(tmp_path, day(3)[-50:])
    (lost,) = (file for file in objects(tmp_path, "*.pack") if day(3)[:50] in file.read_bytes())
    lost.unlink()
    gaps = (await command(*extract, row["key"], "--output", tmp_path / "rest", status=1))["gaps"]
    assert [gap["object"] for gap in gaps] == [f"pack {file.name[:48]}" for file in (lost, pack)]
    rest = bytearray(day(3))
    for gap in gaps:
        rest[gap["offset"] : gap["offset"] + gap["size"]] = bytes(gap["size"])
    assert (tmp_path / "rest").read_bytes() == rest
    assert sum(gap["size"] for gap in gaps) < SIZE / 5


async def test_chunks_of_another_project_are_used_only_if_everyone_can_download_them(tmp_path):
    async with running(tmp_path, more=STORE) as zone:
        private = await back_up(zone, 0)
        await zone.create_active(day(0), user="bob", instance_uuid="server", base_image_ref=private["id"])
        public = await zone.create_active(day(10), user="root", visibility="public", base_image_ref="no UUID")
        assert size_of(tmp_path) > 3 * SIZE
        await zone.create_active(day(10), user="bob", instance_uuid="new", base_image_ref=public["id"])
        await zone.create_active(day(0), user="bob")
        assert size_of(tmp_path) < 3.05 * SIZE


@pytest.mark.slow
async def test_an_upload_without_room_is_refused_and_leaves_nothing(tmp_path, monkeypatch):
    async with running(tmp_path, more=f"{STORE}max_bytes = {SIZE * 3 // 2}\n") as zone:
        kept, image = await back_up(zone, 0), await zone.create(**FORMATS)
        before = objects(tmp_path)
        assert await zone.status("PUT", f"{image['self']}/file", data=day(10), headers=OCTETS) == 507
        await until(lambda: objects(tmp_path) == before, "its packs to go")
        with monkeypatch.context() as full:
            full.setattr(writer, "free_bytes", lambda _directory: 0)
            assert await zone.status("PUT", f"{image['self']}/file", data=day(10), headers=OCTETS) == 507
        await zone.upload(image, day(1))
        assert (await zone.data(kept), await zone.data(image)) == (day(0), day(1))


@pytest.mark.slow
async def test_nothing_is_freed_while_a_manifest_is_missing(tmp_path):
    async with running(tmp_path, more=STORE) as zone:
        kept = await back_up(zone, 0)
        (manifest,) = objects(tmp_path, "*.manifest")
        other = await back_up(zone, 5)
        manifest.rename(tmp_path / "away")
        assert await zone.status("DELETE", other["self"]) == 204
        await swept(zone.gateway, 1)
        assert kept["id"] in (await zone.get("/zonegw/v1/status"))["errors"]["deduplication"]
        (tmp_path / "away").rename(manifest)
        await zone.gateway.blobs.scrub.begin()
        await until(lambda: zone.gateway.blobs.upkeep.problem.text is None, "the next sweep")
        assert (await zone.data(kept), size_of(tmp_path) < 1.02 * SIZE) == (day(0), True)


@pytest.mark.release
async def test_a_store_is_converted_in_both_directions_and_outlives_its_database(tmp_path, cluster):
    convert = "convert", "default", "--config", tmp_path / "zonegw.toml"
    async with running(tmp_path, registry=cluster, more=PLAIN) as zone:
        images = [await back_up(zone, number) for number in range(3)]
        await zone.drained()
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        await zone.drained()
        assert await zone.data(images[0]) == day(0)
        assert [(await command(*convert))["converted"] for _ in range(2)] == [3, 0]
        await until(lambda: not objects(tmp_path, "?" * 32), "the whole files to go")
        assert await swept(zone.gateway, 3) == size_of(tmp_path) < 1.4 * SIZE
    shutil.rmtree(tmp_path / "data")
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        await zone.drained()
        assert await swept(zone.gateway, 3) == size_of(tmp_path)
        images.append(await zone.create(**FORMATS))
        assert await zone.status("PUT", f"{images[3]['self']}/stage", data=day(3), headers=OCTETS) == 204
        await imported(zone, images[3], method("glance-direct"))
        assert await swept(zone.gateway, 4) < 1.5 * SIZE
        await zone.gateway.store.writer(zone.gateway.copies.lost_data.check)
        assert zone.gateway.copies.lost_data.count == 0
        await until(lambda: not objects(tmp_path, "?" * 32), "the staged file to go")
    async with running(tmp_path, registry=cluster, more=PLAIN) as zone:
        await zone.drained()
        assert (await command(*convert))["converted"] == 4
        assert await swept(zone.gateway, 0) == 0
        assert {file.read_bytes() for file in objects(tmp_path)} == set(map(day, range(4)))
        assert [await zone.data(image) for image in images] == list(map(day, range(4)))


@pytest.mark.release
async def test_the_scrub_has_damaged_backups_repaired_from_another_zone(tmp_path, cluster):
    async with (
        running(tmp_path / "fra", registry=cluster, more=STORE) as fra,
        running(tmp_path / "ams", zone="ams", registry=cluster, more=STORE) as ams,
    ):
        await until(
            lambda: fra.gateway.sync.zones.endpoints("ams") and ams.gateway.sync.zones.endpoints("fra"), "both zones"
        )
        images = [await back_up(fra, number) for number in range(2)]
        for image in images:
            await ams.seen(image, status="active")
            await imported(ams, image, method("copy-image"))
            await fra.seen(image, stores={"fra", "ams"})
        pack = corrupt_pack(tmp_path / "fra", day(0)[-50:])
        await fra.gateway.blobs.scrub.begin()
        await until(lambda: not pack.exists() and not fra.gateway.blobs.scrub.damaged(), "the repair")
        await swept(fra.gateway, 2)
        assert not objects(tmp_path / "fra", "?" * 32)
        assert 0 < fra.gateway.machine.traffic.received.total() < SIZE / 4
        assert await swept(fra.gateway, 2) < 1.3 * SIZE
        await ams.close()
        assert [await fra.data(image) for image in images] == [day(0), day(1)]


@pytest.mark.release
@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_backup_outlives_the_parent_that_the_leader_deletes_during_its_upload(tmp_path, cluster, is_shared):
    store = STORE.replace('"images"', '"../a/images"\nshared = true') if is_shared else STORE
    async with group(tmp_path, registry=cluster, more=store) as zone:
        role, go_on = zone.gateway("a").roles.current, asyncio.Event()
        parent, other = await back_up(zone["c"], 0), await zone["a"].create_active(b"other", user="bob")

        async def slowly():
            yield day(2)[:-10]
            await go_on.wait()
            yield day(2)[-10:]

        upload = asyncio.create_task(zone["b"].create_active(slowly(), instance_uuid="server"))
        await until(lambda: zone.gateway("b").stores.pack_stores["default"].writers, "the upload")
        before = role.blobs.upkeep.document()["dedup_stored_bytes"]
        for image in (parent, other):
            assert await zone["c"].status("DELETE", image["self"], user="root") == 204
        await until(lambda: role.blobs.upkeep.document()["dedup_stored_bytes"] < before, "a sweep")
        go_on.set()
        image = await upload
        assert await swept(role, 1) < 1.1 * SIZE
        await zone.stop_and_wait("b")
        assert [await zone[name].data(image) for name in "ac"] == [day(2)] * 2


@pytest.mark.release
async def test_a_group_replaces_damaged_and_lost_copies_of_packs(tmp_path):
    async with group(tmp_path, more=STORE) as zone:
        image = await back_up(zone["b"], 0)
        good = {file: file.read_bytes() for file in objects(tmp_path / "b")}
        pack = corrupt_pack(tmp_path / "b", day(0)[:50])
        assert await zone["b"].data(image) == day(0)
        await until(lambda: pack.read_bytes() == good[pack], "the pack to be replaced")
        await zone.stop_and_wait("b")
        for file in good:
            file.unlink()
        await zone.start("b")
        patterns = [f"*/images/??/{file.name}" for file in good]
        await until(lambda: all(len([*tmp_path.glob(pattern)]) >= 2 for pattern in patterns), "two copies")
        await zone.settled()
        await zone.stop_and_wait("c")
        assert await zone["a"].data(image) == day(0)
        leader = zone.gateway("a")
        assert not await leader.repair.is_needed(leader.roles.current.store, "c")
        for file in tmp_path.glob(f"[ab]/images/??/{pack.name}"):
            file.unlink()
        assert await leader.repair.is_needed(leader.roles.current.store, "c")
