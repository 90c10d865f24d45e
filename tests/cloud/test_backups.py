"""Nova's snapshots in a Ceph survive their zone, in another zone's deduplicating S3."""

import random
from asyncio import to_thread

import pytest

from tests.harness.clients.nova_and_cinder import boot, cluster, service, zone_with
from tests.harness.copies.replication import reported
from tests.harness.gateway import FORMATS
from tests.harness.state.replication import BACKUPS
from tests.harness.stores.s3_servers import seaweed
from tests.harness.stores.swift_server import ACCOUNT, USER

__all__ = ["cluster", "service"]  # fixtures

pytestmark = [pytest.mark.needs("ceph", "openstack", "weed"), pytest.mark.timeout(300)]
DISK = random.Random(1).randbytes(2 << 20)


@pytest.fixture
async def s3(tmp_path_factory):
    with seaweed(tmp_path_factory.mktemp("weed")) as server:
        await server.ask("PUT", "backups")
        keys = {"access_key": f"{ACCOUNT}:{USER}", "secret_key_file": str(server.key_file)}
        yield {"name": "s3", "type": "s3", "endpoint": server.url, "bucket": "backups", "deduplicate": True, **keys}


def a_day(ceph, nova, disk, base, day):
    """The server writes, and Nova backs it up. Returns the image, and the disk's bytes."""
    ceph.rbd("bench", "--io-type", "write", "--io-size", "4K", "--io-total", f"{4 * day}K", f"vms/{disk}")
    properties = {"image_type": "backup", "instance_uuid": disk}
    uuid = nova.images.create({"name": f"day {day}", "is_public": False, "properties": properties})["id"]
    url = nova.direct_snapshot(disk, uuid, base["id"])
    nova.images.update(uuid, {"status": "active", "location": url, **FORMATS}, purge_props=False)
    return {"id": uuid, "self": f"/v2/images/{uuid}"}, ceph.run("rbd", "export", f"vms/{disk}", "-")


@pytest.mark.release
async def test_replicated_snapshots_cost_what_changed_and_outlive_their_ceph(
    ceph, s3, cluster, users, service, tmp_path
):
    async with cluster.client() as client:
        async with zone_with(ceph.store(pool=ceph.new_pool()), "fra", cluster, users, tmp_path) as fra:
            nova = service("nova", fra, ceph, "fra.ceph")
            base = await fra.create_active(DISK)
            disk = await to_thread(boot, nova, base)
            async with zone_with(s3, "ams", cluster, users, tmp_path):
                await client.set_rule("backups", BACKUPS)
                safe = [await to_thread(a_day, ceph, nova, disk, base, day) for day in (1, 2, 3)]
                await reported(client, 3)
            late, _ = await to_thread(a_day, ceph, nova, disk, base, 4)
            await fra.drained()

        async with zone_with(s3, "ams", cluster, users, tmp_path) as ams:
            ams.tokens["alice"] = fra.tokens["alice"]
            assert len({data for _, data in safe}) == 3
            for image, data in safe:
                assert await ams.data(image) == data
            assert [image["uuid"] async for image in client.missing_copies("backups")] == [late["id"]]
            status = ams.gateway.status.document()
            assert status["dedup_uploaded_bytes"] == status["copied_image_bytes"] == 3 * len(DISK)
            assert max(status["dedup_stored_bytes"], status["copied_link_bytes"]) < 1.2 * len(DISK)
