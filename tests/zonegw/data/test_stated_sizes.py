"""The backup of a volume gets only data of the size that it has stated, and that Cinder can restore."""

import time

import pytest

from raftreg.model.server_disks import DISK_BYTES, stated_size
from tests.harness.disk_images import SAFE
from tests.harness.disks import disk_properties
from tests.harness.gateway import FORMATS, OCTETS, running, seed_block
from tests.harness.images_api.imports import imported, last_message, method
from tests.harness.images_api.uploads import DATA, SIZE, send
from tests.harness.uploads import ALICE
from tests.harness.web_source import web_source
from zonegw.errors import BadRequest


def volume(**more):
    properties = disk_properties("web", 2, 2, time.time(), time.time())
    return FORMATS | properties | {"name": "web ß", DISK_BYTES: stated_size(len(DATA), "web ß")} | more


@pytest.mark.slow
async def test_another_size_is_refused_without_an_earlier_attempt_and_after_any_edit(tmp_path):
    async with running(tmp_path) as zone:
        for data in (DATA[512:], DATA + bytes(512), b""):
            for how in ({}, {"chunked": False}, {"verb": "stage"}, {"headers": {SIZE: str(len(data))}}):
                image = await zone.create(**volume())
                assert await zone.rename(image, "renamed") == 200
                assert await zone.patch(image, {"op": "remove", "path": "/image_type"}) == 200
                for edit in ({"op": "remove"}, {"op": "replace", "value": stated_size(len(data), "renamed")}):
                    assert await zone.patch(image, edit | {"path": f"/{DISK_BYTES}"}) == 403
                status, text = await send(zone, image, data, **how)
                assert (status, DISK_BYTES in text, (await zone.get(image["self"]))["status"]) == (400, True, "queued")
        image = await zone.create(**volume())
        assert (await send(zone, image, DATA))[0] == 204
        assert await zone.patch(image, {"op": "remove", "path": f"/{DISK_BYTES}"}) == 200
        (listed,) = (await zone.get("/zonegw/v1/backups", user="root"))["backups"]
        assert listed["disk"] == "2/2", "before the registry has accepted it"


async def test_another_size_is_refused_in_version_1_in_an_import_and_in_place(tmp_path):
    seed_block(tmp_path, 1, 10)
    async with web_source(DATA[512:]) as source, running(tmp_path, more=source.allowed()) as zone:
        image = await zone.create(**volume())
        for purges, status in (("true", 403), ("false", 400)):
            headers = OCTETS | {"x-glance-registry-purge-props": purges, "x-image-meta-property-a": "b"}
            assert await zone.status("PUT", "/v1/images/1", data=DATA[512:], headers=headers) == status
        shown = await imported(zone, image, method("web-download", uri=source.url("/image")))
        assert (shown["status"], DISK_BYTES in await last_message(zone, image)) == ("queued", True)
        (zone.gateway.blobs.own_stores.local.directory / image["id"]).write_bytes(DATA[512:])
        with pytest.raises(BadRequest, match=DISK_BYTES):
            await zone.gateway.data.image_data.adopt(ALICE, image["id"], "default", image["id"], is_borrowed=False)


async def test_an_image_that_inherits_the_properties_has_any_size_and_is_no_backup_of_that_server(tmp_path):
    async with running(tmp_path) as zone:
        by_cinder = await zone.create(**volume(name="mine"))
        by_nova = await zone.create(**volume(name="mine", instance_uuid="booted from it"))
        unstated = await zone.create(**FORMATS, **{DISK_BYTES: ""})
        for image in (by_cinder, by_nova, unstated):
            assert (await send(zone, image, DATA * 2))[0] == 204
        (listed,) = (await zone.get("/zonegw/v1/backups", user="root"))["backups"]
        assert (listed["server"], listed["disk"]) == ("booted from it", "1/1")


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["", '[inspection]\noff = ["raw"]\n'])
async def test_a_volume_that_begins_like_a_disk_image_is_refused(tmp_path, settings):
    async with running(tmp_path, more=settings) as zone:
        for header, (data, _) in SAFE.items():
            image = await zone.create(**volume(**{DISK_BYTES: stated_size(len(data), "web ß")}))
            status, text = await send(zone, image, data)
            assert (status, f"a {header} header" in text) == ((204, False) if header in ("raw", "iso") else (400, True))


async def test_a_boot_volume_may_have_a_stated_size_that_is_no_whole_number_of_gib(tmp_path):
    async with running(tmp_path) as zone:
        assert (await send(zone, await zone.create(**volume(min_disk=1)), DATA))[0] == 204


@pytest.mark.parametrize("settings", ["", '[inspection]\noff = ["raw", "qcow2"]\n'])
async def test_the_sizes_of_a_refused_upload_outlive_its_image_but_a_truncated_qcow2_gives_none(tmp_path, settings):
    async def refuse(data, disk_format, chunked):
        image = await zone.create(**volume(disk_format=disk_format, **{DISK_BYTES: stated_size(1, "web ß")}))
        assert (await send(zone, image, data, chunked=chunked))[0] == 400
        assert await zone.status("DELETE", image["self"]) == 204
        return f"/zonegw/v1/backups/{image['id']}/refused-size"

    qcow2, virtual_size = SAFE["qcow2"]
    async with running(tmp_path, more=settings) as zone:
        for chunked in (True, False):
            assert (await zone.get(await refuse(DATA, "raw", chunked), user="root"))["size"] == len(DATA)
            assert (await zone.get(await refuse(qcow2, "qcow2", chunked), user="root"))["virtual_size"] == virtual_size
            assert await zone.status("GET", await refuse(qcow2[512:] + DATA, "qcow2", chunked), user="root") == 404


async def test_a_creator_that_checks_its_image_gets_no_error_status_for_discarded_data(tmp_path):
    async with running(tmp_path) as zone:
        for data, status, state in ((DATA[512:], 202, "queued"), (DATA * 2, 202, "queued"), (DATA, 204, "active")):
            image = await zone.create(**volume(server_disk_checked="true"))
            assert (await send(zone, image, data))[0] == status
            assert (await zone.get(image["self"]))["status"] == state
        assert "server_disk_checked" not in await zone.create(**volume(name="mine", server_disk_checked="true"))
