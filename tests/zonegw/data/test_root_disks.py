"""A raw backup that Nova would refuse to download is accepted and marked, and its server is not safe."""

import pytest

from raftreg.model.server_disks import DISK_BYTES, NOVA_REFUSAL, stated_size
from raftreg.service.settings import to_toml
from tests.harness import disk_images as disks
from tests.harness.cli.in_process import raftreg
from tests.harness.copies.two_zones import site
from tests.harness.gateway import running
from tests.harness.images_api.locations import add, with_nova_of_alice
from tests.harness.servers.backup_list import listed
from zonegw.data.root_disks import UploadCheck
from zonegw.servers.model.backups import by_server
from zonegw.servers.restore.server_plan import refusal_notes

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.slow

RAW = {"disk_format": "raw", "container_format": "bare"}
BACKUP = RAW | {"image_type": "backup", "instance_uuid": "server"}
HYBRID = "it has a hybrid MBR"


async def uploaded(zone, disk, fields):
    image = await zone.create(**fields)
    await zone.upload(image, disk)
    return await zone.get(image["self"])


async def test_the_server_is_at_risk_until_a_corrected_disk_is_copied(site):
    image = await uploaded(site.fra, disks.HYBRID_MBR, BACKUP)
    assert (image["status"], image[NOVA_REFUSAL]) == ("active", HYBRID)
    assert HYBRID in (await site.server("backup_failed"))["reason"]
    assert "backup_failed" in await raftreg(site.cluster, "server", "list", "--max-age", "36h", status=5)
    assert await site.ams.data(image) == disks.HYBRID_MBR
    (series,) = by_server(await listed(site.ams, "fra"), ())
    (note,) = refusal_notes(series.backups[0])
    assert f"{image['id']}, because {HYBRID}" in note
    await uploaded(site.fra, disks.STANDARD_GPT, BACKUP)
    await site.server("safe")


async def test_an_image_that_becomes_a_backup_after_its_upload_is_marked_by_the_next_pass(site):
    worker = site.fra.gateway.data.root_checks.worker()
    for disk, refusal in ((disks.STANDARD_GPT, None), (disks.HYBRID_MBR, HYBRID)):
        image = await uploaded(site.fra, disk, RAW)
        await site.fra.drained()
        assert await worker.step() is None
        labels = [{"op": "add", "path": f"/{name}", "value": BACKUP[name]} for name in ("image_type", "instance_uuid")]
        assert await site.fra.patch(image, *labels) == 200
        await site.fra.drained()
        assert await worker.step() is None
        assert (await site.fra.get(image["self"])).get(NOVA_REFUSAL) == refusal
    assert HYBRID in (await site.server("backup_failed"))["reason"]


async def test_only_raw_backups_and_snapshots_of_local_root_disks_are_marked(fra):
    volume = {"name": "data", DISK_BYTES: stated_size(len(disks.HYBRID_MBR), "data")}
    qcow2, _ = disks.SAFE["qcow2"]
    for disk, fields, refusal in (
        (disks.HYBRID_MBR, BACKUP | {"image_type": "snapshot"}, HYBRID),
        (qcow2.ljust(1 << 20, b"\0"), BACKUP, "it begins with a header of the format qcow2"),
        (qcow2, BACKUP | {"disk_format": "qcow2"}, None),
        (disks.STANDARD_GPT, BACKUP, None),
        (disks.HYBRID_MBR, BACKUP | volume, None),
        (disks.HYBRID_MBR, RAW, None),
    ):
        assert (await uploaded(fra, disk, fields)).get(NOVA_REFUSAL) == refusal, fields


async def test_a_client_can_neither_set_nor_remove_the_mark(fra):
    marked = await uploaded(fra, disks.HYBRID_MBR, BACKUP)
    # Older releases of Nova send the inherited property, and their backups must not fail.
    clean = await uploaded(fra, disks.STANDARD_GPT, BACKUP | {NOVA_REFUSAL: "inherited"})
    path = f"/{NOVA_REFUSAL}"
    assert await fra.patch(marked, {"op": "replace", "path": path, "value": ""}) == 403
    assert await fra.patch(marked, {"op": "remove", "path": path}) == 403
    for image in (marked, clean):
        assert await fra.patch(image, {"op": "add", "path": path, "value": "forged"}) == 200
        # Version 1 also removes all properties that a request lacks.
        headers = {f"x-image-meta-property-{NOVA_REFUSAL}": "forged"}
        assert await fra.status("PUT", f"/v1/images/{fra.known(image)['number']}", headers=headers) == 200
    assert [(await fra.get(image["self"])).get(NOVA_REFUSAL) for image in (marked, clean)] == [HYBRID, None]


async def test_a_backup_with_the_most_properties_is_marked_too(fra):
    filling = {f"p{number}": "" for number in range(fra.gateway.config.limits.properties_max - 2)}
    assert (await uploaded(fra, disks.HYBRID_MBR, BACKUP | filling))[NOVA_REFUSAL] == HYBRID


@pytest.mark.parametrize("piece_bytes", [100, 33_000, 1 << 20])
async def test_the_size_of_an_uploads_pieces_does_not_matter(piece_bytes):
    iso, _ = disks.SAFE["iso"]

    async def body():
        for start in range(0, len(iso), piece_bytes):
            yield iso[start : start + piece_bytes]

    check = UploadCheck()
    assert b"".join([piece async for piece in check.watch(body())]) == iso
    assert check.refusal == "it begins with a header of the format iso"


@pytest.mark.needs("ceph")
async def test_a_snapshot_that_nova_makes_inside_ceph_is_marked_when_it_becomes_active(ceph, cluster, tmp_path):
    async def adopted(disk, fields):
        async def body():
            yield disk

        image = await zone.create(**fields)
        store = zone.gateway.machine.blobs.own_stores.get("ceph")
        await store.write(image["id"], body())
        assert await add(zone, image, store.url(image["id"])) == 202
        shown = await zone.get(image["self"])
        return shown["status"], shown.get(NOVA_REFUSAL)

    async with running(tmp_path, registry=cluster, more=to_toml({"stores": [ceph.store()]})) as zone:
        with_nova_of_alice(zone)
        assert await adopted(disks.HYBRID_MBR, BACKUP) == ("active", HYBRID)
        assert await adopted(disks.STANDARD_GPT, BACKUP) == ("active", None)
        assert await adopted(disks.HYBRID_MBR, RAW) == ("active", None)
        await zone.drained()
        assert not zone.parked()
