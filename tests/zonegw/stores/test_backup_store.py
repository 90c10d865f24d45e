"""The store with `backups = true`, beside a default store that doesn't deduplicate."""

import asyncio

import pytest

from tests.harness.ceph import entry as pool_entry
from tests.harness.cli.in_process import raftreg
from tests.harness.copies.replication import backup, disk, reported
from tests.harness.gateway import FORMATS, OCTETS, PROMPT, running, seed_block
from tests.harness.images_api.imports import BLOB, imported, method
from tests.harness.images_api.uploads import put_in_store
from tests.harness.stores.entries import ACCEPTED, check, directory_entry

pytestmark = pytest.mark.slow

DEDUPLICATING = directory_entry("backups", "backups", "deduplicate = true")
FOR_BACKUPS = DEDUPLICATING + "backups = true\n"


@pytest.fixture
def limits():
    return PROMPT


async def stores_of(zone, image):
    return set((await zone.get(image["self"]))["stores"].split(","))


@pytest.mark.release
@pytest.mark.needs("ceph")
async def test_backups_and_their_replicas_stay_out_of_ceph_unless_it_is_named(tmp_path, cluster, client, ceph):
    pools = {zone: ceph.new_pool() for zone in ("fra", "ams")}
    stores = {zone: f"{pool_entry(ceph, pool=pool)}default = true\n{FOR_BACKUPS}" for zone, pool in pools.items()}
    async with (
        running(tmp_path / "fra", registry=cluster, more=stores["fra"], **PROMPT) as fra,
        running(tmp_path / "ams", registry=cluster, zone="ams", more=stores["ams"], **PROMPT) as ams,
    ):
        nightly = await backup(fra, 0, backup_type="nightly")
        await asyncio.gather(fra.drained(), ams.drained())
        await raftreg(cluster, "rule", "set", "backups", "--property", "backup_type=nightly", "--to", "ams")
        await reported(client, 1)
        assert await stores_of(ams, nightly) == {"fra.backups", "ams.backups"}
        assert await ams.data(nightly) == disk(0)
        assert [ceph.rbd("ls", pool) for pool in pools.values()] == ["", ""]

        await imported(ams, nightly, method("copy-image") | {"stores": ["ams.ceph"]})
        assert "ams.ceph" in await stores_of(ams, nightly)

        standby = await backup(fra, 1, backup_type="standby")
        await fra.drained()
        options = "--property backup_type=standby --to ams --store ceph"
        await raftreg(cluster, "rule", "set", "standby", *options.split())
        await reported(client, 1, rule="standby")
        assert await stores_of(ams, standby) == {"fra.backups", "ams.ceph"}

        named = await fra.create(**FORMATS, image_type="backup")
        assert await put_in_store(fra, named, BLOB, "fra.ceph") == 204
        for image in (named, await fra.create_active(BLOB), await backup(fra, 2, image_type="snapshot")):
            assert await stores_of(fra, image) == {"fra.ceph"}


async def test_imports_and_version_1_use_the_store_for_backups_but_copy_image_does_not(tmp_path):
    seed_block(tmp_path, 1, 10)
    async with running(tmp_path, more=directory_entry() + FOR_BACKUPS) as zone:
        fields = {"disk_format": "raw", "container_format": "bare", "property-image_type": "backup"}
        headers = OCTETS | {f"x-image-meta-{name}": value for name, value in fields.items()}
        assert await zone.status("POST", "/v1/images", data=BLOB, headers=headers) == 201
        image = await zone.create(**FORMATS, image_type="backup")
        assert await zone.status("PUT", f"{image['self']}/stage", data=BLOB, headers=OCTETS) == 204
        await imported(zone, image, method("glance-direct"))
        assert [row["stores"] for row in (await zone.get("/v2/images"))["images"]] == ["fra.backups"] * 2
        await imported(zone, image, method("copy-image"))
        assert await stores_of(zone, image) == {"fra.backups", "fra.images"}


async def test_config_check_warns_only_if_backups_miss_deduplication_without_a_choice(tmp_path):
    warning = "backups go to the default store images"
    async with running(tmp_path, more=directory_entry() + DEDUPLICATING) as zone:
        assert await stores_of(zone, await backup(zone, 0)) == {"fra.images"}
    assert warning in await check(tmp_path, directory_entry() + DEDUPLICATING, ACCEPTED)
    chosen = directory_entry(more="backups = true") + DEDUPLICATING
    for stores in (directory_entry(), directory_entry() + FOR_BACKUPS, DEDUPLICATING + directory_entry(), chosen):
        assert "backups go to" not in await check(tmp_path, stores, ACCEPTED)
