"""Whatever interrupts deduplication, every acknowledged image can be read, and deleted data are freed."""

import asyncio
import random
from collections import Counter
from contextlib import closing

import pytest

from tests.harness.dedup.simulated_zone import World, mixed_data, small_and_repeatable
from tests.harness.seeds import SEED
from zonegw.blobs.dedup import fragments
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.ledger import manifests
from zonegw.config.limits import Limits
from zonegw.database.local_store import LocalStore

__all__ = ["small_and_repeatable"]  # a fixture


async def lives(directory, seeds, damage=0, listed_share=0):
    with closing(LocalStore(directory / "store", Limits(), sync=False)) as database:
        for seed in seeds:
            print(f"schedule {seed} of SEED={SEED}")
            world = World(rng := random.Random(seed), database, directory)
            world.listed_share = listed_share
            events = {
                world.upload: 9, world.delete: 5, world.download: 3, world.sweep: 2, world.kill: 3, world.catch_up: 1,
                world.change_leader: 2, world.end_leases: 0.5, world.back_up: 1, None: 1, world.full_pass: 1,
                world.damage: damage, world.repair: damage,
            }  # fmt: skip
            for event in rng.choices(list(events), list(events.values()), k=50):
                if event is None:
                    await world.lose_power()
                else:
                    event()
                for _ in range(rng.choice([1, 10, rng.randrange(300)])):
                    await asyncio.sleep(0)
            await world.ended()
            if damage:
                await world.settle()
                await world.recover()
            await world.check()
            await world.settle()
            await world.check()
            usage = manifests.usage(database.read())["s"]
            assert (usage.images, usage.uploaded_bytes) == (len(world.images), sum(map(len, world.images.values())))
            world.deleted += world.images
            await world.settle()
            assert not any(disk.objects for disk in world.disks)
            assert manifests.usage(database.read())["s"].stored_bytes == 0
            assert [key for key, _ in database.read().scan("meta", b"dedup.", b"dedup/")] == [b"dedup.store.s"]


COUNTS = [25, pytest.param(300, marks=pytest.mark.exhaustive)]


@pytest.mark.slow
@pytest.mark.parametrize("count", COUNTS)
async def test_acknowledged_images_survive_kills_power_loss_old_leaders_and_lost_databases(tmp_path, count):
    await lives(tmp_path, range(1000 * SEED + count, 1000 * SEED + 2 * count))


@pytest.mark.slow
@pytest.mark.parametrize("count", COUNTS)
async def test_damage_to_trusted_packs_is_found_and_every_image_is_whole_again(tmp_path, count):
    await lives(tmp_path, range(1000 * SEED + count, 1000 * SEED + 2 * count), damage=2)


@pytest.mark.slow
@pytest.mark.parametrize("damage", [0, 2])
@pytest.mark.parametrize("count", COUNTS)
async def test_uploads_and_copies_that_store_fragments_again_survive_the_same(tmp_path, monkeypatch, count, damage):
    as_new = fragments.Fragments.as_new
    stored_again = Counter()

    def counted(self, parts, data=b""):
        parts, places = as_new(self, parts, data)
        stored_again["uploads" if data else "copies"] += len(places)
        return parts, places

    monkeypatch.setattr(fragments, "_UPLOADS_MAX", 1)
    monkeypatch.setattr(fragments.Fragments, "as_new", counted)
    await lives(tmp_path, range(1000 * SEED + count, 1000 * SEED + 2 * count), damage, listed_share=0.5)
    assert min(stored_again["uploads"], stored_again["copies"]) > count


@pytest.mark.slow
async def test_sweeps_alone_free_all_that_was_deleted_or_left_unfinished(tmp_path, store):
    for seed in range(1000 * SEED, 1000 * SEED + 3):
        world = World(rng := random.Random(seed), store, tmp_path)
        world.is_accounted = True
        for event in rng.choices([world.upload, world.delete, world.kill], [3, 2, 1], k=30):
            event()
            for _ in range(rng.randrange(300)):
                await asyncio.sleep(0)
                world.catch_up()
        world.deleted += world.images
        await world.ended()
        world.deleted += world.images
        await world.settle(is_full=False)
        assert not any(name.endswith(".pack") for disk in world.disks for name in disk.objects)


async def test_a_backup_that_ends_while_its_servers_last_one_is_removed_keeps_its_chunks(tmp_path, store, monkeypatch):
    remove_one, data = Sweep._remove_one, mixed_data()
    for seed in range(5):
        world = World(random.Random(seed), store, tmp_path)
        world.is_accounted = True
        for server in "ab":
            await world._upload(data, server)
        await world.settle(is_full=False)
        of_a, of_b = world.images

        async def after_an_upload(sweep, key, *, is_unread, world=world, of_b=of_b):
            if key == of_b and len(world.images) == 1:
                await world._upload(data, "b")
            await remove_one(sweep, key, is_unread=is_unread)

        monkeypatch.setattr(Sweep, "_remove_one", after_an_upload)
        world.discard(of_b)
        await world._sweep(world.term, is_full=False)
        world.discard(of_a)
        await world._sweep(world.term, is_full=False)
        assert len(world.images) == 1
        await world.check()
