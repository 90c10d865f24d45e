"""Which stored images a backup builds on."""

import asyncio
import random

import pytest

from raftreg.service.pacing import UNPACED
from tests.harness.dedup.backups import SIZE, STORE, back_up, day, size_of, swept
from tests.harness.gateway import FORMATS, running, until
from tests.harness.group import group
from zonegw.blobs.dedup import parents, samples, upkeep, writer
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
        await until(lambda: zone.gateway.blobs.upkeep.document()["dedup_images"] == 4, "a sweep")
        await back_up(zone, 0)
        assert size_of(tmp_path) < 1.05 * SIZE


def disk_of(server, edition=0):
    """The system that all servers have, and the server's own data. Each edition replaces their first bytes."""
    own = random.Random(f"{server} {edition}").randbytes(20_000) + random.Random(server).randbytes(SIZE)
    return random.Random("system").randbytes(SIZE // 2) + own


async def cost_of(zone, directory, data, server, **more):
    before = size_of(directory)
    image = await zone.create_active(data, instance_uuid=server, **more)
    assert await zone.data(image, user="root") == data
    return size_of(directory) - before


@pytest.mark.release
async def test_restored_servers_build_on_the_backups_they_came_from(tmp_path, monkeypatch):
    monkeypatch.setattr(parents, "_RELATIVES_AT_ONCE", 8)
    servers = [f"server {number}" for number in range(20)]
    async with running(tmp_path, more=STORE) as zone:
        for edition in (0, 1):
            for server in servers:
                await zone.create_active(disk_of(server, edition), instance_uuid=server)
    async with running(tmp_path, more=STORE) as zone:
        for server in servers:
            assert await cost_of(zone, tmp_path, disk_of(server, 2), f"restored {server}") < SIZE / 5
        assert await cost_of(zone, tmp_path, disk_of(servers[0]), "of bob", user="bob") > 1.5 * SIZE


async def test_a_backup_that_has_gone_to_another_project_is_not_built_on(tmp_path):
    async with running(tmp_path, more=STORE) as zone:
        first = await zone.create_active(day(0), instance_uuid="server")
        assert await zone.patch(first, {"op": "replace", "path": "/owner", "value": "other"}, user="root") == 200
        assert await cost_of(zone, tmp_path, day(0), "restored") > SIZE


async def test_a_rebuilt_server_builds_on_its_new_base(tmp_path):
    async with running(tmp_path, more=STORE) as zone:
        other = await zone.create_active(disk_of("other"), instance_uuid="other")
        await zone.create_active(disk_of("server"), instance_uuid="server")
        assert await cost_of(zone, tmp_path, disk_of("other", 1), "server", base_image_ref=other["id"]) < SIZE / 5


def test_samples_are_few_and_cover_each_large_source_of_a_disk():
    sampler, chance = samples.Sampler(), random.Random(1)
    sources = [(bytes([number]) * 24, chunks) for number, chunks in enumerate([100_000, 5_000, 20_000, *[30] * 50])]
    digests = {pack: [chance.randbytes(32) for _ in range(chunks)] for pack, chunks in sources}
    for pack, of_source in digests.items():
        for digest in of_source:
            sampler.add(pack, digest)
    taken = sampler.samples()
    assert len(taken) == 768
    for pack, chunks in sources[:3]:
        hits = [number for number, digest in enumerate(digests[pack]) if digest[: samples.SAMPLE_BYTES] in taken]
        assert hits[0] < 200
        assert max(after / before for before, after in zip(hits, [*hits[1:], chunks], strict=True)) < 1.13


@pytest.mark.release
async def test_a_restored_servers_backup_outlives_a_parent_that_is_deleted_during_its_upload(
    tmp_path, cluster, monkeypatch
):
    monkeypatch.setattr(upkeep, "POLL_S", 0.02)
    monkeypatch.setattr(upkeep, "_PACE", UNPACED)
    monkeypatch.setattr(writer, "_BATCH_MAX_BYTES", 128 << 10)
    async with group(tmp_path, registry=cluster, more=STORE) as zone:
        role, go_on = zone.gateway("a").roles.current, asyncio.Event()
        parent = await back_up(zone["c"], 0)
        others = [await zone["c"].create_active(b"%d" % number) for number in range(3)]
        await zone["b"].data(others[-1])

        async def slowly():
            yield day(0)[: SIZE // 2]
            await go_on.wait()
            yield day(0)[SIZE // 2 :]

        upload = asyncio.create_task(zone["b"].create_active(slowly(), instance_uuid="restored"))
        await until(lambda: len(manifests.pinned(role.store.committed())) == 4, "the further parent")
        other = await zone["a"].create_active(bytes(range(256)), user="bob")
        before = role.blobs.upkeep.document()["dedup_stored_bytes"]
        for image in (parent, other):
            assert await zone["c"].status("DELETE", image["self"], user="root") == 204
        await until(lambda: role.blobs.upkeep.document()["dedup_stored_bytes"] < before, "a sweep")
        go_on.set()
        image = await upload
        assert await swept(role, 4) < 1.1 * SIZE
        assert [await zone[name].data(image) for name in "abc"] == [day(0)] * 3
