"""Partial repairs of a pack lose no chunk, even if their writes are late or repeated."""

import random
from contextlib import suppress
from functools import partial
from itertools import accumulate, pairwise

import pytest

from tests.harness.dedup.corruption import with_flips
from tests.harness.dedup.simulated_store import read
from tests.harness.dedup.simulated_zone import World, small_and_repeatable
from tests.harness.seeds import SEED
from zonegw.blobs.dedup import chunks, layout, packs, writer
from zonegw.blobs.dedup.manifest import Manifest

__all__ = ["small_and_repeatable"]  # a fixture


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
async def test_a_pack_that_is_healed_in_part_does_not_pass_for_whole(tmp_path, store, monkeypatch, seed):
    monkeypatch.setattr(writer, "PACK_BYTES", 1 << 20)
    world, data = World(random.Random(seed), store, tmp_path), random.Random(0).randbytes(200_000)
    await world._upload(data, "a")
    await world.settle()
    (first,) = world.images
    (name,) = {name for disk in world.disks for name in disk.objects if name.endswith(".pack")}
    for disk in world.disks:
        if name in disk.objects:
            disk.objects[name] = with_flips(disk.objects[name], [0, 150_000])
    world.gateways[0].suspect(layout.id_of(name))

    async def back_up(data):
        await world._repair(world.term)
        await world._upload(data, "a")
        assert await read(world.pack_store(), list(world.images)[-1]) == data
        await world.settle()
        await world._repair(world.term)

    await back_up(data[:100_000])
    for gateway in 2 * world.gateways:
        manifest, gaps = await Manifest.open(gateway, first), []
        left = b"".join([piece async for piece in manifest.ranges([(0, len(data))], 50_000, gaps)])
        ((start, end, _),) = gaps
        assert 100_000 < start <= 150_000 < end < len(data)
        assert left == data[:start] + bytes(end - start) + data[end:]

    await back_up(data)
    await world.check()
    await world.settle()
    copies = await world.pack_store().copies(layout.id_of(name))
    assert len({copy.place.objects[copy.name] for copy in copies}) == 1
    await world.check()


class Repairs(World):
    """Four servers have a quarter each of one pack, and each quarter has lost a chunk. `sent` has all later writes of
    that pack. While it `is_held`, the store applies none, and their sender dies."""

    async def begin(self, generation=0):
        self.sent, self.is_held = [], False
        data = random.Random(0).randbytes(800_000)
        ends = [0, *accumulate(chunk.size for chunk in chunks.chunks_in(data, 0, is_last=True))]
        cuts = [ends[(len(ends) - 1) * number // 4] for number in range(5)]
        self.quarters = [data[start:end] for start, end in pairwise(cuts)]
        await self._upload(data, "all")
        (name,) = {name for disk in self.disks for name in disk.objects if name.endswith(".pack")}
        self.pack, self.deleted = layout.id_of(name), list(self.images)  # a parent of each quarter
        for number, quarter in enumerate(self.quarters):
            await self._upload(quarter, str(number))
        self.deleted = []
        await self.settle()
        for disk in self.disks:
            disk.change = partial(self.change, disk)
            if name in disk.objects:
                corrupt = with_flips(disk.objects.pop(name), range(100_000, len(data), 200_000))
                disk.objects[layout.names_of(self.pack)[generation]] = corrupt
        await self.restart()

    async def change(self, disk, name, data):
        if layout.id_of(name) == self.pack:
            self.sent.append((disk, name, data))
            if self.is_held:
                raise TimeoutError
        disk.set(name, data)

    async def restart(self):
        self.gateways = [self.pack_store() for _ in range(2)]
        self.gateways[0].suspect(self.pack)
        with suppress(TimeoutError):
            await self.settle()  # it indexes the latest backup
            await self._repair(self.term)
            await self.settle()

    async def bring(self, *quarters):
        await self._upload(b"".join(self.quarters[number] for number in sorted(quarters)), "all")
        await self.restart()

    async def readable(self):
        return await packs.readable_of(self.pack_store(), self.pack)


@pytest.fixture
def large_packs(monkeypatch):
    monkeypatch.setattr(writer, "PACK_BYTES", 1 << 20)
    monkeypatch.setattr(writer, "CHECKPOINT_BYTES", 1 << 30)


@pytest.mark.usefixtures("large_packs")
@pytest.mark.parametrize(
    "count", [pytest.param(15, marks=pytest.mark.slow), pytest.param(100, marks=pytest.mark.exhaustive)]
)
async def test_no_late_or_repeated_write_or_delete_takes_a_chunk_from_a_pack(tmp_path, store, count):
    for seed in range(1000 * SEED + count, 1000 * SEED + 2 * count):
        print(f"schedule {seed} of SEED={SEED}")
        world = Repairs(rng := random.Random(seed), store, tmp_path)
        await world.begin(rng.choice([0, 0, 0, 12, 14, 15]))
        for is_last in [False] * 4 + [True]:
            world.is_held = not is_last and rng.random() < 0.5
            await world.bring(*(range(4) if is_last else rng.sample(range(4), rng.randint(1, 2))))
            for disk, name, data in rng.sample(world.sent, 0 if world.is_held else len(world.sent)):
                before = await world.readable()
                disk.set(name, data)
                assert not before & ~await world.readable(), name
        await world.check()
        await world.restart()
        assert len({copy.name for copy in await world.pack_store().copies(world.pack)}) == 1
        assert not list(store.read().scan("meta", b"dedup.generation.", b"dedup.generation/"))


@pytest.mark.usefixtures("large_packs")
async def test_a_late_partial_repair_spares_the_complete_one_after_a_rollback_of_the_database(tmp_path, store):
    await (world := Repairs(random.Random(SEED), store, tmp_path)).begin()
    world.back_up()
    world.is_held = True
    await world.bring(0)
    ((_, name, data),), world.is_held = world.sent, False
    world.set_rows(world.backup)
    await world.bring(0, 1, 2, 3)
    for disk in world.disks:
        disk.set(name, data)
    await world.check()


@pytest.mark.slow
@pytest.mark.usefixtures("large_packs")
async def test_a_partial_repair_is_completed_without_the_corrupt_generation(tmp_path, store):
    await (world := Repairs(random.Random(SEED), store, tmp_path)).begin()
    await world.bring(0)
    for disk in world.disks:
        disk.set(layout.names_of(world.pack)[0], None)
    assert (await world.pack_store().index(world.pack)).lost.bit_count() == 3
    await world.bring(1, 2, 3)
    await world.check()
