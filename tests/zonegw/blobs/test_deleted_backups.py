"""A deleted backup can be recovered with default settings, and its data never keep new ones out of a store."""

import asyncio
import contextlib
import json
import time

import pytest

from raftreg.model import server_description, server_disks
from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from tests.harness.cli.in_process import output, raftreg
from tests.harness.copies.replication import backup, disk, files
from tests.harness.copies.two_zones import WEEK_S, site
from tests.harness.gateway import FORMATS, OCTETS, PROMPT, running, until
from tests.harness.group import group
from tests.harness.registry import registry
from tests.harness.sizes import MIB
from tests.harness.state.replication import BACKUPS
from tests.harness.stores.buckets import s3
from tests.harness.stores.entries import DEDUPLICATED, directory_entry, entry
from zonegw.blobs.ledger import trash
from zonegw.cli import main as zonegw_command
from zonegw.database import schema
from zonegw.database.catalogue_reads import key_of
from zonegw.errors import NotFound

__all__ = ["s3", "site"]  # fixtures

pytestmark = pytest.mark.slow

DAY_S = 86_400


def retained(zone):
    """Return the days of retention that the zone's deleted images have left, by UUID, without the last copies."""
    kept = zone.gateway.blobs.ledger.trash
    rows = kept.all(zone.gateway.store.committed())
    return {row["image"]["uuid"]: round(kept.left_s(row) / DAY_S) for row in rows if not trash.is_last(row)}


async def delete(zone, *images, **options):
    for image in images:
        assert await zone.status("DELETE", image["self"], **options) == 204


async def undeleted(zone, image):
    """Find a deleted image in `zonegw data deleted list`, undelete it, and return the data of the new image."""

    async def data(*arguments):
        settings = zone.gateway.config.data_dir.parent / "zonegw.toml"
        return json.loads(await output(zonegw_command.main, ["data", *arguments, "--json", "--config", settings], 0))

    assert image["id"] in [row["image"] for row in (await data("deleted", "list"))["images"]]
    uuid = (await data("undelete", image["id"]))["image"]
    return await zone.data({"self": f"/v2/images/{uuid}"})


def let_pass(zone, seconds):
    zone.gateway.blobs.ledger.trash.clock._started -= seconds
    zone.gateway.blobs.deletions.wake()


@contextlib.asynccontextmanager
async def partitioned(site):
    await site.links["fra"].disable()
    await site.fra.wait_degraded()
    yield
    await site.links["fra"].enable()


def small_store(mib, more=""):
    return directory_entry("default", "data/data", f"max_bytes = {int(mib * MIB)}\n{more}")


def disk_of_point(number, taken_s):
    """Return the properties of one of two disks in a recovery point. The second disk is a volume."""
    described = server_description.described("server", taken_s)
    return {server_description.DESCRIBED: described, server_disks.POINT: described, server_disks.DISK: f"{number}/2"}


# -- recovery -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_rule", [True, False], ids=["copied", "without a rule"])
@pytest.mark.parametrize("by", ["home zone", "other zone", "registry", "partitioned zone", "stripped of properties"])
async def test_all_disks_of_a_deleted_backup_can_be_recovered_whoever_deletes_it(site, by, has_rule):
    await site.client.set_rule("backups", BACKUPS if has_rule else None)
    taken_s = time.time()
    disks = [await backup(site.fra, number, **disk_of_point(number, taken_s)) for number in (1, 2)]
    for image in disks:
        for zone in (site.fra, site.ams):
            await zone.seen(image, stores={"fra", "ams"} if has_rule else {"fra"})
    async with partitioned(site) if by == "partitioned zone" else contextlib.nullcontext():
        for image in disks:
            if by == "stripped of properties":
                assert await site.fra.patch(image, {"op": "remove", "path": "/image_type"}) == 200
            if by == "registry":
                await site.client.delete_image(image["id"])
            else:
                await delete(site.ams if by == "other zone" else site.fra, image)
    holder, days = (site.ams, 7) if has_rule else (site.fra, 1)
    await until(lambda: retained(holder) == {image["id"]: days for image in disks}, "the retention periods")
    if has_rule and by != "other zone":  # a stranger's delete has a period of its own
        await until(lambda: not files(site.fra), "the removal of the originals")
    assert [await undeleted(holder, image) for image in disks] == [disk(1), disk(2)]


async def test_a_backup_whose_copy_is_still_under_way_stays_for_a_day_and_an_ordinary_image_does_not(site):
    await site.client.set_rule("backups", BACKUPS)
    await site.restart("ams", more="[cache]\nbandwidth_max_bytes_per_s = 65_536")
    image = await backup(site.fra, 0, 8 * MIB)
    await site.ams.seen(image, status="active")
    await delete(site.fra, image, await site.fra.create_active(b"ordinary"))
    await until(lambda: retained(site.fra) == {image["id"]: 1} and len(files(site.fra)) == 1, "the retention")
    assert (await site.fra.get("/zonegw/v1/backups", user="root"))["backups"] == []
    let_pass(site.fra, DAY_S)
    await until(lambda: not files(site.fra), "the removal")


async def test_a_backup_in_the_store_of_a_partitioned_zone_is_not_withdrawn_from_there(site):
    await site.client.set_rule("backups", None)
    await site.fra.gateway.sync.zones.refresh()
    await site.links["ams"].disable()
    await site.ams.wait_degraded()
    image = await site.fra.create(image_type="backup", instance_uuid="server", **FORMATS)
    headers = OCTETS | {"X-Image-Meta-Store": "ams"}
    assert await site.fra.status("PUT", f"{image['self']}/file", data=disk(0), headers=headers) == 204
    await delete(site.fra, image)
    await site.fra.drained()
    await until(lambda: not site.fra.gateway.store.committed().count("far_garbage"), "withdrawals")
    await site.links["ams"].enable()
    await until(lambda: retained(site.ams) == {image["id"]: 1}, "the retention")
    assert await undeleted(site.ams, image) == disk(0)


async def test_a_delete_that_waits_for_the_registry_is_not_released_for_space(site):
    await site.client.set_rule("backups", None)
    async with partitioned(site):
        image = await backup(site.fra, 0)
        await delete(site.fra, image)
        released, held = await site.fra.gateway.blobs.unconfirmed.release(())
        assert (released, [item.image["uuid"] for item in held]) == ([], [image["id"]])
        with pytest.raises(NotFound, match="has not confirmed the delete"):
            await site.fra.gateway.data.undelete.undelete(image["id"])
    await until(lambda: retained(site.fra) == {image["id"]: 1}, "the retention")


async def test_the_former_behaviour_can_be_chosen(site):
    await site.restart("fra", more="[deletion]\nbackups_delay_h = 0")
    assert "--keep 0" in await raftreg(site.cluster, "rule", "list")
    copied = await backup(site.fra, 0)
    await site.fra.seen(copied, stores={"fra", "ams"})
    await site.client.set_rule("backups", None)
    await delete(site.fra, copied, await backup(site.fra, 1, instance_uuid="other"))
    await until(lambda: not files(site.fra) and not files(site.ams), "the removals")


async def test_the_default_holds_at_the_previous_feature_level(tmp_path):
    async with (
        registry(tmp_path, level=FEATURE_LEVEL_MIN) as cluster,
        cluster.client() as client,
        running(tmp_path / "fra", registry=cluster, **PROMPT) as fra,
        running(tmp_path / "ams", registry=cluster, zone="ams", **PROMPT) as ams,
    ):
        await ams.drained()
        (warning,) = await client.check_rule("backups", BACKUPS | {"keep_s": 0})
        assert "needs feature level 9" in warning
        await client.set_rule("backups", BACKUPS)
        images = [await backup(fra, day) for day in range(3)]
        for image in images:
            await fra.seen(image, stores={"fra", "ams"})
        await delete(fra, *images)
        await until(lambda: retained(ams) == {image["id"]: 7 for image in images}, "the retention periods")
        assert await undeleted(ams, images[0]) == disk(0)
        let_pass(ams, WEEK_S)
        await until(lambda: len(files(ams)) == 1, "the removals")


@pytest.fixture(
    params=["deduplicating", pytest.param("s3", marks=[pytest.mark.release, pytest.mark.needs("weed")])],
)
async def other_store(request):
    if request.param == "deduplicating":
        return DEDUPLICATED
    server = request.getfixturevalue("s3")
    await server.ask("PUT", "deleted-backups")
    return entry("s3", server, "deleted-backups", name="default")


async def test_other_kinds_of_store_retain_both_kinds_of_backup(site, other_store):
    await site.restart("ams", more=other_store)
    await site.client.set_rule("backups", BACKUPS)
    copied, own = await backup(site.fra, 0), await backup(site.ams, 1, instance_uuid="of ams")
    await site.ams.seen(copied, stores={"fra", "ams"})
    await delete(site.ams, copied, own)
    await until(lambda: retained(site.ams) == {copied["id"]: 7, own["id"]: 1}, "the retention periods")
    assert [await undeleted(site.ams, image) for image in (copied, own)] == [disk(0), disk(1)]


# -- space --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("case", ["connected", "partitioned", "deduplicating"])
async def test_rotation_goes_on_in_a_store_that_has_no_space_for_deleted_backups(site, case):
    await site.client.set_rule("backups", None)
    await site.restart("fra", more=small_store(3.5, f"deduplicate = {str(case == 'deduplicating').lower()}"))
    await site.client.set_quota("demo", bytes_max=2 * MIB)
    await site.rotate(0, size=MIB)
    await site.rotate(1, size=MIB)
    await site.fra.drained()
    async with partitioned(site) if case == "partitioned" else contextlib.nullcontext():
        for day in range(2, 7):
            image = await site.rotate(day, size=MIB)
    assert await site.fra.data(image) == disk(6, MIB)


async def test_a_gateway_of_a_group_gets_space_from_the_leader(tmp_path, cluster):
    async with group(tmp_path / "fra", "ab", registry=cluster, more=small_store(2.5), **PROMPT) as zone:

        def is_retained(uuid):
            return zone.gateway("a").replica.rows.get(schema.GRAVES, key_of(uuid)) is not None

        previous = await backup(zone["b"], 0, MIB)
        for day in range(1, 4):
            image = await backup(zone["b"], day, MIB)
            await delete(zone["b"], previous)
            await until(lambda uuid=previous["id"]: is_retained(uuid), "the retention")
            previous = image
        assert await zone["a"].data(image) == disk(3, MIB)


@pytest.mark.parametrize("bound", ["full store", "quota"])
@pytest.mark.parametrize("servers", ["the same", "new ones"])
async def test_a_loop_of_uploads_and_deletes_evicts_only_its_own_data(site, bound, servers):
    await site.client.set_rule("backups", None)
    await site.restart("fra", more=small_store(6.5) if bound == "full store" else "")
    await site.client.set_quota("demo", bytes_max=2 * MIB if bound == "quota" else None)
    good = [await backup(site.fra, day, MIB) for day in range(2)]
    of_bob = await backup(site.fra, 2, MIB, user="bob")
    await delete(site.fra, *good)
    await delete(site.fra, of_bob, user="bob")
    for day in range(10, 20):
        server = "server" if servers == "the same" else f"server {day}"
        await delete(site.fra, await backup(site.fra, day, MIB, instance_uuid=server))
        await site.fra.drained()
    await site.fra.create_active(disk(3, MIB), user="bob")
    await until(lambda: len(files(site.fra)) <= 7, "the bound")
    assert retained(site.fra).keys() >= {image["id"] for image in (*good, of_bob)}


async def test_a_store_full_of_live_images_keeps_a_servers_last_backup_and_what_delay_h_retains(site):
    await site.client.set_rule("backups", None)
    await site.restart("fra", more=f"[deletion]\ndelay_h = 1\n{small_store(3.5)}")
    images = [await backup(site.fra, day, MIB) for day in range(3)]
    await delete(site.fra, *images)
    await site.fra.drained()

    async def upload():
        image = await site.fra.create(user="bob", **FORMATS)
        return await site.fra.status("PUT", f"{image['self']}/file", user="bob", data=disk(9, MIB), headers=OCTETS)

    assert await upload() == 507
    let_pass(site.fra, 3600)
    assert [await upload() for _ in range(3)] == [204, 204, 507]
    assert await undeleted(site.fra, images[2]) == disk(2, MIB)


async def test_an_upload_evicts_nothing_for_bytes_that_it_only_announces(site):
    await site.client.set_rule("backups", None)
    await site.restart("fra", more=small_store(4))
    images = [await backup(site.fra, day, MIB) for day in range(3)]
    await delete(site.fra, *images)
    await site.fra.drained()
    stalled = await site.fra.create(**FORMATS)

    async def beginning():
        yield disk(9, 100_000)
        await asyncio.Event().wait()

    headers = OCTETS | {"Content-Length": str(3 * MIB)}
    upload = asyncio.create_task(site.fra.status("PUT", f"{stalled['self']}/file", data=beginning(), headers=headers))
    await until(lambda: any(site.fra.gateway.config.data_dir.glob("data/incoming/*")), "the upload's file")
    upload.cancel()
    await asyncio.wait([upload])
    assert retained(site.fra).keys() == {image["id"] for image in images}


async def test_the_retained_copies_of_many_projects_leave_space_for_the_zones_own_uploads(site):
    size = MIB // 4
    await site.client.set_rule("backups", BACKUPS)
    await site.restart("ams", more=small_store(5.1))

    def is_refused():
        return "kept" in site.ams.gateway.status.document()["errors"]

    for day in range(30):
        image = await backup(site.fra, day, size, user="root", owner=f"project {day % 10}", instance_uuid=f"{day}")
        await until(lambda image=image: is_refused() or len(site.fra.known(image)["locations"]) == 2, "the copy")
        if is_refused():
            break
        await delete(site.fra, image, user="root")
        await until(lambda image=image: image["id"] in retained(site.ams), "the retention")
    assert day == 18
    await backup(site.ams, 99, 2 * size)
