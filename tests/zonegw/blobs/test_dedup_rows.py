"""The rows of deduplication go with the backups, servers and stores that they describe."""

import random

import pytest

from tests.harness.dedup.backups import STORE, quick_and_small, swept
from tests.harness.dedup.simulated_zone import World
from tests.harness.gateway import running, until
from zonegw.blobs.dedup import generations
from zonegw.blobs.dedup.removed_stores import forget_removed
from zonegw.blobs.ledger import manifests, pack_references
from zonegw.config import gateway as config

__all__ = ["quick_and_small"]  # a fixture


def rows_in(database):
    return [key.decode() for key, _ in database.read().scan("meta", b"dedup.", b"dedup/")]


async def with_backups(store, directory, servers):
    """Return a simulated zone with one indexed backup of each of these servers."""
    world = World(random.Random(1), store, directory)
    for server in servers:
        await world._upload(world.rng.randbytes(60_000), server)
    await world.settle()
    return world


async def test_the_rows_dont_grow_while_servers_come_and_go(tmp_path, store):
    world = await with_backups(store, tmp_path, "")
    counts = []
    for number in range(24):
        await world._upload(world.rng.randbytes(60_000), f"server {number // 3}")
        if len(world.images) > 3:
            world.discard(next(iter(world.images)))
        await world.settle(is_full=False)
        world.deleted.clear()
        counts.append(len(rows_in(store)))
    assert counts[-3:] == counts[3:6]


async def test_a_full_pass_deletes_the_rows_that_races_have_left_of_a_living_servers_old_packs(tmp_path, store):
    world = await with_backups(store, tmp_path, "a")
    before = rows_in(store)
    (key,) = world.images
    removed_upload = bytes(range(16))
    with store.transaction() as txn:
        pack_references.add(txn, manifests.get(txn, key).family, key, [removed_upload])
    await generations.reserve(world.maintained_store(world.term), removed_upload + bytes(8), 1, generations.COMPLETE)
    await world.settle()
    assert rows_in(store) == before


async def test_a_full_pass_keeps_the_rows_of_another_store(tmp_path, store):
    world = await with_backups(store, tmp_path, "a")
    with store.transaction() as txn:
        manifests.note_written(txn, "other", "ab" * 16, 1, 1)
        manifests.index(txn, "ab" * 16, "family", [bytes(range(16))])
    before = rows_in(store)
    await world.settle()
    assert rows_in(store) == before


async def test_a_removed_store_keeps_its_rows_until_it_is_empty(tmp_path, store):
    world = await with_backups(store, tmp_path, "a")
    world.discard(*world.images)
    before = rows_in(store)
    await forget_removed(store, configured=(), abandoned=())
    assert rows_in(store) == before
    await world.settle()
    await forget_removed(store, configured=["s"], abandoned=["s"])
    assert rows_in(store) == ["dedup.store.s"]
    await forget_removed(store, configured=(), abandoned=())
    assert rows_in(store) == []


async def test_an_abandoned_store_keeps_the_rows_of_a_running_upload_and_its_parent(tmp_path, store):
    world = await with_backups(store, tmp_path, "ab")
    parent, other = world.images
    with store.transaction() as txn:
        txn.put_row("uploads", b"ab" * 16, {})
        manifests.begin(txn, "s", "ab" * 16, [parent])
    await forget_removed(store, configured=(), abandoned=["s"])
    assert [bool(manifests.get(store.read(), key)) for key in ("ab" * 16, parent, other)] == [True, True, False]
    world.end_leases()
    await forget_removed(store, configured=(), abandoned=["s"])
    assert rows_in(store) == []


@pytest.mark.slow
async def test_an_abandoned_store_loses_its_rows_and_gets_them_back_if_it_returns(tmp_path, cluster, monkeypatch):
    second = STORE.replace('"default"', '"second"') + "backups = true\n"
    async with running(tmp_path, registry=cluster, more=second) as zone:
        image = await zone.create_active(b"data" * 9999, instance_uuid="server", image_type="backup")
        await zone.drained()
        await swept(zone.gateway, 1)
    with monkeypatch.context() as patch:
        render = config.render
        patch.setattr(config, "render", lambda **options: f'abandoned_stores = ["second"]\n{render(**options)}')
        async with running(tmp_path, registry=cluster) as zone:
            await until(lambda: not rows_in(zone.gateway.store), "the rows to go")
    async with running(tmp_path, registry=cluster, more=second) as zone:
        await swept(zone.gateway, 1)
        assert await zone.data(image) == b"data" * 9999
