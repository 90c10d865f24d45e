"""The RBD code of Nova and Cinder, with Keystone, a Ceph in each zone, and the settings of docs/guide/ceph.md."""

import contextlib
import hashlib
import lzma
import random
import subprocess
from asyncio import to_thread

import pytest

from tests.harness.clients.nova_and_cinder import boot, cluster, service, zone_with
from tests.harness.first_cluster import GATEWAYS, small_cluster
from tests.harness.gateway import FORMATS, until
from tests.harness.guide import Guide
from tests.harness.web_source import web_source
from zonegw.raw_disks import HEAD_BYTES

__all__ = ["cluster", "service"]  # fixtures

pytestmark = pytest.mark.needs("ceph", "curl", "jq", "openstack", "qemu-img")

DISK = random.Random(1).randbytes(1 << 18) + bytes(3 << 18) + b"end!" * (1 << 18)
SHA512 = hashlib.sha512(DISK).hexdigest()


def count_bytes(zone, monkeypatch):
    """A list that gets the size of each piece that the gateway reads from Ceph. It can't write there any more."""
    store, sizes = zone.gateway.blobs.own_stores.get("ceph"), []
    read = store.read

    async def counted(*arguments):
        async with contextlib.aclosing(read(*arguments)) as pieces:
            async for piece in pieces:
                sizes.append(len(piece))
                yield piece

    monkeypatch.setattr(store, "read", counted)
    monkeypatch.setattr(store, "write", None)
    return sizes


def snapshot(nova, disk, base, is_old=False):
    """The steps of Nova's libvirt driver."""
    uuid = nova.images.create({"name": "snapshot", "is_public": False, "properties": {}})["id"]
    url = nova.direct_snapshot(disk, uuid, base["id"])
    nova.images.update(uuid, {"status": "active", **FORMATS} | ({} if is_old else {"location": url}), purge_props=False)
    if is_old:
        nova.add_location_as_older_releases(uuid, url)
    assert nova.images.get(uuid)["status"] == "active"
    return {"id": uuid, "self": f"/v2/images/{uuid}", "url": url}


def start_of(ceph, disk):
    ceph.rbd("resize", "--allow-shrink", "--size", f"{len(DISK) + 512}B", disk)
    return ceph.run("rbd", "export", disk, "-")[: len(DISK)]


@pytest.mark.parametrize("is_cut_off", [pytest.param(False, marks=pytest.mark.release), True])
async def test_servers_and_volumes_are_clones_and_outlive_their_images(
    is_cut_off, ceph, cluster, users, service, tmp_path, monkeypatch
):
    pool = ceph.new_pool()
    async with zone_with(ceph.store(pool=pool), "ams", cluster, users, tmp_path) as ams:
        nova, cinder = service("nova", ams, ceph), service("cinder", ams, ceph)
        base = await ams.create_active(DISK, user="root", visibility="public")
        await ams.drained()
        if is_cut_off:
            await cluster.stop("a")
            await ams.wait_degraded()
        read = count_bytes(ams, monkeypatch)
        first = await to_thread(boot, nova, base)
        assert await to_thread(cinder.volume_from, first, base["id"])
        assert read == []
        assert not {"locations", "direct_url"} & (await ams.get(base["self"])).keys()

        made = await to_thread(snapshot, nova, first, base)
        second = await to_thread(boot, nova, made)
        assert await to_thread(cinder.volume_from, second, made["id"])
        await ams.seen(made, os_hash_value=SHA512, checksum=hashlib.md5(DISK).hexdigest(), size=len(DISK))
        assert sum(read) == HEAD_BYTES + len(DISK), "its start, for Nova's inspection, and once for its hashes"

        assert [await ams.status("DELETE", image["self"], user="root") for image in (base, made)] == [204, 204]
        if is_cut_off:
            await cluster.start("a")
        await ams.drained()
        await until(lambda: not ams.gateway.store.read().count("garbage"), "the collector")
        assert (ceph.rbd("ls", pool), len(ceph.rbd("trash", "ls", pool).splitlines()), ams.parked()) == ("", 2, [])
        for disk in (f"{kind}/{name}" for kind in ("vms", "volumes") for name in (first, second)):
            assert await to_thread(start_of, ceph, disk) == DISK


@pytest.mark.release
async def test_a_snapshot_that_nova_destroys_after_a_lost_answer_gives_no_bytes_and_leaves_nothing(
    ceph, cluster, users, service, tmp_path
):
    pool = ceph.new_pool()
    async with zone_with(ceph.store(pool=pool), "ams", cluster, users, tmp_path) as ams:
        nova = service("nova", ams, ceph)
        base = await ams.create_active(DISK)
        disk, before = await to_thread(boot, nova, base), ceph.objects(pool)
        made = await to_thread(snapshot, nova, disk, base, is_old=True)
        await to_thread(nova.images.update, made["id"], {"location": made["url"]}, purge_props=False)  # its retry
        assert len(ams.known(made)["locations"]) == 1
        await to_thread(nova.destroy_snapshot, made["url"])
        async with ams.ask("GET", f"{made['self']}/file") as answer:
            assert (answer.status, "data are lost" in await answer.text()) == (503, True)
        assert ams.known(made)["os_hash_value"] in (None, SHA512)
        await to_thread(nova.images.delete, made["id"])
        await ams.drained()
        await until(lambda: not ams.gateway.store.read().count("garbage"), "the collector")
        assert (ceph.objects(pool), ams.parked(), await ams.data(base)) == (before, [], DISK)


def qcow2(file):
    file.with_suffix(".raw").write_bytes(DISK)
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", file.with_suffix(".raw"), file], check=True)
    return file


@pytest.mark.release
async def test_a_packed_qcow2_from_the_web_becomes_a_clone_in_the_ceph_of_another_zone(
    ceph, second_ceph, cluster, users, service, tmp_path
):
    original, steps = qcow2(tmp_path / "disk.qcow2"), '[import]\nunpack = true\nconvert_to = "raw"\n'
    here, there = (one.store(pool=one.new_pool()) | {"aliases": ["rbd"]} for one in (ceph, second_ceph))
    async with (
        web_source(lzma.compress(original.read_bytes(), preset=0)) as web,
        zone_with(here, "fra", cluster, users, tmp_path, steps + web.allowed()) as fra,
        zone_with(there, "ams", cluster, users, tmp_path) as ams,
    ):
        await ams.gateway.sync.zones.refresh()
        image = await fra.create(user="root", visibility="community", disk_format="qcow2", container_format="bare")
        wanted = {"method": {"name": "web-download", "uri": web.url("/image")}}
        assert await fra.status("POST", f"{image['self']}/import", json=wanted, user="root") == 202
        await ams.seen(image, status="active", disk_format="raw", stores={"fra"})
        disk = await to_thread(boot, service("nova", ams, second_ceph, store="rbd"), image)
        assert [task.method for task in ams.gateway.activity.jobs.committed()] == ["copy-image"]
        assert f"parent: {there['pool']}/" in second_ceph.rbd("info", f"vms/{disk}")
        second_ceph.rbd("export", f"vms/{disk}", tmp_path / "clone")
        await to_thread(subprocess.run, ["qemu-img", "compare", original, tmp_path / "clone"], check=True)
        for zone, own in ((fra, ceph), (ams, second_ceph)):
            await zone.seen(image, stores={"fra", "ams"})
            assert own.fsid in (await zone.get(f"{image['self']}/locations", user="root"))[0]["url"]


@pytest.mark.release
def test_the_guide_leads_to_the_first_clone(ceph, tmp_path):
    machine = GATEWAYS["ams"]
    with Guide(tmp_path) as guide:
        small_cluster(guide, zones=("ams",))
        (conf := guide.path("/etc/ceph/ceph.conf", machine)).parent.mkdir()
        conf.symlink_to(ceph.conf)
        qcow2(guide.path("/root/debian.qcow2", machine))
        login = f"OS_AUTH_TYPE=admin_token OS_TOKEN=$TOKEN OS_ENDPOINT=http://{machine}:9292/v2"
        guide.sh(f"export CEPH_CONF=/etc/ceph/ceph.conf {login}", on=machine)
        guide.patient.append("^URL=")
        assert "parent: images/" in guide.run("ceph.md")
