"""The registry's reports never call a copy safe that its zone can't read. Zone ams holds the backups of zone fra."""

import asyncio
import shutil

import pytest

from tests.harness.cli.in_process import zonegw
from tests.harness.copies.replication import QUICK, ams_with, backed_up, backup, disk, errors, reported, servers_are
from tests.harness.gateway import until
from tests.harness.group import group
from tests.harness.registry import until as until_registry
from tests.harness.state.replication import BACKUPS
from tests.harness.stores.buckets import in_s3, s3
from tests.harness.stores.entries import entry, in_files
from tests.harness.stores.hanging_disk import CALLS, hanging
from zonegw.blobs.mounts import IDENTITY_FILE
from zonegw.copies import health_report
from zonegw.stores.interface import is_container, mint_key

__all__ = ["ams_with", "in_s3", "s3"]  # fixtures

pytestmark = pytest.mark.slow
# No spot check after the first, and no doubt that lasts.
PATIENT = QUICK | {"lost_data_retry_s": 3600}


@pytest.fixture
def limits():
    return QUICK


def here(zone, image):
    return [at for at in zone.known(image)["locations"] if at["zone"] == zone.gateway.config.zone]


async def remove(zone, chosen=lambda name: True):
    """Remove objects behind the gateway's back."""
    store = zone.gateway.blobs.own_stores.get("default")
    for name in [name async for name, _, _ in store.names() if chosen(name)]:
        await store.delete(name)


async def copied_again(client, zone, images, before):
    await until(lambda: all(here(zone, one) != old for one, old in zip(images, before, strict=True)), "a change")
    await reported(client, 2)
    await servers_are(client, "safe")
    for day, image in enumerate(images):
        await until(lambda image=image: any(at["status"] == "active" for at in here(zone, image)), "the copy")
        data = await zone.gateway.blobs.reader.open_in_zone(zone.known(image))
        assert b"".join([piece async for piece in data.whole(1 << 20)]) == disk(day)


S3 = pytest.mark.needs("weed")
LOSSES = {"all": lambda name: True, "packs": lambda name: name.endswith(".pack")}
LOSSES["manifests"] = lambda name: is_container(name) and not name.endswith(".pack")


@pytest.mark.parametrize(("deduplicate", "lost"), [(False, "all"), *((True, lost) for lost in LOSSES)])
@pytest.mark.parametrize("kind", ["files", pytest.param("s3", marks=[S3, pytest.mark.release])])
async def test_copies_in_a_store_that_is_emptied_are_missing_until_they_are_made_again(
    request, client, fra, ams_with, kind, deduplicate, lost
):
    stores = in_files(deduplicate=deduplicate)
    if kind == "s3":
        s3 = request.getfixturevalue("s3")
        await s3.ask("PUT", bucket := f"images-{mint_key()}")
        stores = entry("s3", s3, bucket, name="default", deduplicate=deduplicate)
    async with ams_with(stores) as ams:
        images = await backed_up(client, fra)
        await ams.drained()
        before = [here(ams, image) for image in images]
        with pytest.MonkeyPatch.context() as patch:  # the source can't send its data
            patch.setattr(fra.gateway.blobs.own_stores, "by_speed", list)
            await remove(ams, LOSSES[lost])
            await reported(client, 2, missing=2)
            await servers_are(client, "behind", reason="has not arrived in ams")
            assert "delete" not in str(errors(ams))
        await copied_again(client, ams, images, before)
        await until(lambda: not errors(ams), "no error", lambda: errors(ams))


@pytest.mark.release
@S3
async def test_a_wrong_bucket_loses_nothing(client, fra, ams_with, in_s3):
    right, wrong = await in_s3(deduplicate=True), await in_s3(deduplicate=True)
    async with ams_with(right) as ams:
        images = await backed_up(client, fra)
        own = await ams.create_active(b"only here")
        await ams.drained()
        before = [here(ams, image) for image in images]
        objects = {name async for name, _, _ in ams.gateway.blobs.own_stores.get("default").names()}
    async with ams_with(wrong, PATIENT) as ams:
        await until(lambda: "right container" in errors(ams).get("data", ""), "the error")
        assert [here(ams, image) for image in images] == before
    async with ams_with(wrong) as ams:
        await copied_again(client, ams, images, before)
        await until(lambda: not errors(ams).get("data") and not ams.gateway.store.read().count("garbage"), "the end")
        await until(lambda: not ams.gateway.status.document()["dedup_sweeps_due"], "the sweep")
        before = [here(ams, image) for image in images]
    async with ams_with(right) as ams:
        await copied_again(client, ams, images, before)
        assert await ams.data(own) == b"only here"
        await until(lambda: here(ams, own)[0]["status"] == "active", "the image that has no copy")
        now = {name async for name, _, _ in ams.gateway.blobs.own_stores.get("default").names()}
        assert set(filter(is_container, objects)) <= now


@pytest.mark.release
@S3
async def test_a_store_that_refuses_the_login_is_unreadable_also_after_a_restart(
    tmp_path, client, fra, ams_with, in_s3, s3, monkeypatch
):
    stores = await in_s3()
    (tmp_path / "wrong").write_text("wrong")
    refused = stores.replace(str(s3.key_file), str(tmp_path / "wrong"))
    async with ams_with(stores):
        await backed_up(client, fra)
    async with ams_with(refused) as ams:
        await servers_are(client, "unreadable", reason="data store default can't be read")
        assert "can't be read" in errors(ams)["data"]
        await reported(client, 2)
    monkeypatch.setattr(health_report, "_POLL_S", 0.01)
    async with ams_with(refused, PATIENT) as ams:  # it has looked only once
        await until(lambda: ams.gateway.copies.spot_checks._failed, "the first look")
        await asyncio.sleep(0.5)
        await servers_are(client, "unreadable", reason="data store default can't be read")
    async with ams_with(stores):
        await servers_are(client, "safe")


@pytest.mark.release
async def test_a_store_that_hangs_is_unreadable_and_the_registry_is_told_again_after_an_outage(
    cluster, client, fra, ams_with
):
    async with ams_with(in_files()) as ams:
        await backed_up(client, fra)
        with hanging(ams.gateway.blobs.own_stores.local, *CALLS):
            await servers_are(client, "unreadable")
            await client.set_doubts("ams", {"problem": None, "owners": [], "kept": []})  # as a restore might
            await cluster.stop_all()
            await ams.wait_degraded()
            for name in cluster.configs:
                await cluster.start(name)
            await servers_are(client, "unreadable", reason="data store default can't be read")
        await servers_are(client, "safe")


@pytest.mark.parametrize("deduplicate", [False, True])
@pytest.mark.release
async def test_a_disk_that_is_mounted_again_has_its_copies_and_a_new_one_gets_them(
    tmp_path, client, fra, ams_with, deduplicate
):
    directory, stores = tmp_path / "ams" / "default", in_files(deduplicate=deduplicate)

    def swap(out, into):
        directory.rename(tmp_path / out)
        (tmp_path / into).mkdir(exist_ok=True)
        (tmp_path / into).rename(directory)

    async with ams_with(stores) as ams:
        images = [*await backed_up(client, fra), await ams.create_active(b"only here")]
        await ams.drained()
        before = [await client.get_image(image["id"]) for image in images]
    swap("disk", "mount point")
    async with ams_with(stores, PATIENT) as ams:  # a late mount writes nothing
        await ams.gateway.copies.lost_data.check()
        swap("mount point", "disk")
        await until(lambda: not errors(ams), "the mount")
        await ams.drained()
        assert [await client.get_image(image["id"]) for image in images] == before
    async with ams_with(stores) as ams:
        locations, copied = [here(ams, image) for image in images], ams.gateway.status.document()["copied_image_bytes"]
        swap("disk", "mount point")
        await reported(client, 2, missing=2)
        await servers_are(client, "behind")
        await until(lambda: "not mounted" in errors(ams).get("replication", ""), "the replicator's error")
        assert (await client.list_images(lost=True))["images"] == []
        swap("mount point", "disk")
        await servers_are(client, "safe")
        await until(lambda: [here(ams, image) for image in images] == locations, "the same locations")
        assert ams.gateway.status.document()["copied_image_bytes"] == copied

        swap("disk", "new disk")
        await reported(client, 2, missing=2)
        assert not list(directory.iterdir())
        shutil.copy(tmp_path / "disk" / IDENTITY_FILE, directory)
        await copied_again(client, ams, images[:2], locations[:2])


@pytest.mark.release
async def test_copies_and_originals_in_a_store_that_is_no_longer_configured_go_to_the_default_one(
    client, fra, ams_with
):
    await client.set_rule("back", {"tags": ["of ams"], "to_zones": ["fra"]})
    async with ams_with(in_files("old")) as ams:
        images = await backed_up(client, fra)
        original, alone = await ams.create_active(b"original", tags=["of ams"]), await ams.create_active(b"only here")
        await ams.seen(original, stores={"fra", "ams"})
        before = [here(ams, image) for image in images]
    async with ams_with(in_files("new")) as ams:
        await copied_again(client, ams, images, before)
        states = {"old": "pending", "new": "active"}
        await until(lambda: {at["store"]: at["status"] for at in here(ams, original)} == states, "the original")
        assert [at["status"] for at in here(ams, alone)] == ["active"]
        assert "store old has data of images, but is not in zonegw.toml" in errors(ams)["data"]
        assert await ams.status("DELETE", alone["self"]) == 204
        await until(lambda: "data" not in errors(ams), "no error")


@pytest.mark.release
@S3
@pytest.mark.parametrize("cause", ["download", "download elsewhere", "scrub", "verify"])
async def test_a_failed_read_or_a_command_sets_off_the_search(tmp_path, client, fra, ams_with, in_s3, cause):
    async with ams_with(await in_s3(), PATIENT) as ams:
        images = await backed_up(client, fra)
        await ams.drained()
        before = [here(ams, images[0]), None]
        await remove(ams, lambda name: name == before[0][0]["key"])
        if cause == "download":
            assert await ams.data(images[0]) == disk(0)
        elif cause == "download elsewhere":
            assert await ams.gateway.blobs.reader.open_for_other_zone(before[0][0]["key"]) is None
        else:
            await zonegw(tmp_path / "ams", "data", cause, status=int(cause == "verify"))
        await copied_again(client, ams, images, before)


@pytest.mark.release
@pytest.mark.parametrize("kept_max", [health_report.KEPT_MAX, 0])
async def test_a_last_copy_that_is_lost_in_the_trash_does_not_count_until_it_is_back(
    tmp_path, client, fra, ams_with, monkeypatch, kept_max
):
    monkeypatch.setattr(health_report, "KEPT_MAX", kept_max)
    await client.set_rule("backups", BACKUPS | {"keep_s": 3600})
    async with ams_with(in_files()) as ams:
        old = await backup(fra, 0)
        await servers_are(client, "safe")
        await ams.seen(old, stores={"fra", "ams"})
        file = ams.gateway.blobs.own_stores.local.path(here(ams, old)[0]["key"])
        await fra.create(image_type="backup", instance_uuid="server")  # its upload never comes
        assert await fra.status("DELETE", old["self"]) == 204
        await ams.gone(old)

        async def counts(is_so):
            async def holds():
                (server,) = (await client.servers())["servers"]
                return (server["state"] == "behind" and server["copy"] is not None) == is_so

            await until_registry(holds, 60)

        await counts(True)
        file.rename(tmp_path / "file")
        await counts(False)
        assert "1 last copies can't be read" in errors(ams)["data"]
        (tmp_path / "file").rename(file)
        await counts(True)


@pytest.mark.release
async def test_a_group_reports_a_store_only_while_no_gateway_can_read_it(tmp_path, cluster, client, fra):
    async with group(tmp_path / "ams", "abC", registry=cluster, zone="ams", **QUICK) as ams:
        await until(lambda: ams.gateway("a").status.state == "online", "the zone's registration")
        await client.set_rule("backups", BACKUPS)
        images = await backed_up(client, fra)
        disks = {name: tmp_path / "ams" / name / "data" / "data" for name in "ab"}
        versions = [(await client.get_image(image["id"]))["version"] for image in images]
        for name, directory in disks.items():
            directory.rename(tmp_path / name.upper())
        await servers_are(client, "unreadable")
        (tmp_path / "B").rename(disks["b"])
        await servers_are(client, "safe")
        await ams.elect("b")
        assert await ams["b"].data(images[1]) == disk(1)
        await servers_are(client, "safe")
        assert [(await client.get_image(image["id"]))["version"] for image in images] == versions


@pytest.mark.release
async def test_a_copy_on_a_disk_that_is_away_during_the_rotation_is_the_last_one_when_it_is_back(
    tmp_path, client, fra, ams_with
):
    directory = tmp_path / "ams" / "default"
    async with ams_with(in_files()) as ams:
        old = await backup(fra, 0)
        await servers_are(client, "safe")
        directory.rename(tmp_path / "disk")
        directory.mkdir()
        await reported(client, 1, missing=1)
        await servers_are(client, "behind")
        await asyncio.sleep(3 * health_report._POLL_S)  # the health report no longer names the store
        assert await ams.status("DELETE", f"/v2/stores/ams/{old['id']}", user="root") == 403
        await fra.create(image_type="backup", instance_uuid="server")
        assert await fra.status("DELETE", old["self"]) == 204
        await ams.gone(old)
        assert not (await client.server("server"))[0]["restorable"]
        directory.rmdir()
        (tmp_path / "disk").rename(directory)

        async def is_back():
            return (await client.server("server"))[0]["restorable"]

        await until_registry(is_back, 60)
        assert [file.read_bytes() for file in directory.glob("??/*")] == [disk(0)]
