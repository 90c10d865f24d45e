"""Which stored images a backup builds on."""

import pytest

from tests.harness.gateway import FORMATS, running, until
from tests.zonegw.blobs.test_dedup import SIZE, STORE, back_up, day, size_of
from zonegw.blobs.ledger import manifests


async def test_an_old_backup_builds_on_the_one_before_it_and_not_on_the_latest(tmp_path):
    async with running(tmp_path, more=STORE) as zone:
        await back_up(zone, 0)
        old = await zone.create(**FORMATS, instance_uuid="server")
        await back_up(zone, 10)
        await back_up(zone, 10)
        await zone.upload(old, day(0))
        assert size_of(tmp_path) < 2.05 * SIZE


@pytest.mark.slow
async def test_a_deleted_backup_whose_data_are_kept_serves_only_its_project(tmp_path, cluster):
    async with running(tmp_path, registry=cluster, more=f"{STORE}[deletion]\ndelay_h = 1\n") as zone:
        first = await zone.create_active(day(0), instance_uuid="server", visibility="community")
        assert await zone.status("DELETE", first["self"]) == 204
        await until(lambda: zone.gateway.store.read().count("graves"), "the delay to begin")
        await back_up(zone, 0)
        assert size_of(tmp_path) < 1.05 * SIZE
        await zone.create_active(day(0), user="bob", instance_uuid="server", base_image_ref=first["id"])
        assert size_of(tmp_path) > 2 * SIZE


@pytest.mark.slow
async def test_a_sweep_restores_the_series_of_a_server(tmp_path):
    async with running(tmp_path, more=STORE) as zone:
        await back_up(zone, 0)
        for _ in range(3):
            await zone.create_active(bytes(1000))
        with zone.gateway.store.transaction() as txn:
            for key, _ in list(txn.scan("meta", b"dedup.", b"dedup/")):
                txn.delete("meta", key)
            manifests.count(txn, "default", chores=1)
        await zone.gateway.store.durable()
        await until(lambda: zone.gateway.upkeep.document()["dedup_images"] == 4, "a sweep")
        await back_up(zone, 0)
        assert size_of(tmp_path) < 1.05 * SIZE
