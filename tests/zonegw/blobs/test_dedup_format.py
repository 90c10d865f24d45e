"""The format of deduplicated data: whatever is interrupted, every acknowledged image can be read."""

import asyncio
import json
import random
import struct
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from itertools import accumulate, pairwise

import pytest
import zstandard
from blake3 import blake3

from tests.harness.dedup.corruption import with_flips
from tests.harness.dedup.simulated_store import KEY, Disk, pieces, read
from tests.harness.seeds import SEED
from zonegw.blobs.dedup import chunks, layout, packs, pages, writer
from zonegw.blobs.dedup.full_pass import FullPass
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import Copy, PackStore
from zonegw.blobs.dedup.parents import family_of
from zonegw.blobs.dedup.repair import Repair
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.dedup.trust import Trust
from zonegw.blobs.ledger import manifests, owners
from zonegw.config.limits import Limits
from zonegw.database import level
from zonegw.database.local_store import LocalStore
from zonegw.errors import DataUnavailable, NotFound
from zonegw.stores import hashing

TABLES = ("meta", "uploads", "owners")


class Inline:
    """Threads would make a seed unrepeatable."""

    def submit(self, work, *arguments):
        future = Future()
        try:
            future.set_result(work(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future


@pytest.fixture(autouse=True)
def small_and_repeatable(monkeypatch):
    rng = random.Random(SEED)
    monkeypatch.setattr(chunks, "_THREADS", Inline())
    monkeypatch.setattr(hashing, "_IN_LOOP_MAX_BYTES", 1 << 30)
    monkeypatch.setattr(layout, "new_pack", lambda key: bytes.fromhex(key) + rng.randbytes(8))
    monkeypatch.setattr(writer, "mint_key", lambda: rng.randbytes(16).hex())
    monkeypatch.setattr(writer, "PACK_BYTES", 50_000)
    monkeypatch.setattr(writer, "CHECKPOINT_BYTES", 40_000)
    monkeypatch.setattr(writer, "_BATCH_MAX_BYTES", 60_000)
    monkeypatch.setattr(pages, "PAGE_RUNS", 3)


class Term:
    """The database as a leader has it. One that is deposed notices that only when it commits."""

    def __init__(self, database):
        self.database, self.read, self.limits, self.leads = database, database.read, database.limits, True

    def transaction(self):
        if not self.leads:
            raise DataUnavailable("deposed")
        return self.database.transaction()

    async def durable(self):
        await asyncio.sleep(0)

    pause = durable

    async def writer(self, run, *arguments):
        return await run(*arguments)


async def no_pause(_objects):
    pass


class World:
    """A zone with one shared store, or with two copies on three disks."""

    def __init__(self, rng, database, directory):
        self.rng, self.database, self.directory = rng, database, directory
        self.disks = [Disk(rng) for _ in range(rng.choice([1, 3]))]
        self.images, self.deleted, self.tasks, self.backup = {}, [], [], {}
        self.term, self.sweeping, self.repairing, self.is_accounted = Term(database), None, None, False
        self.is_damaged, self.level = False, rng.choice([5, 6])
        self.gateways = [self.pack_store() for _ in range(2)]
        self.set_rows({})

    def pack_store(self, disks=None):
        async def write(name, body, size):
            data = b"".join([piece async for piece in body])
            for disk in self.rng.sample(self.disks, min(2, len(self.disks))):
                if self.rng.random() < 0.2:
                    disk.unlisted.add(name)
                await disk.change(name, data)

        order = disks or self.rng.sample(self.disks, len(self.disks))
        return PackStore(lambda: order, write)

    def start(self, work):
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    def upload(self):
        self.start(self._upload())

    async def _upload(self, data=None, server=None):
        """Builds on images of any server, and trusts their packs. Some uploads report their packs, as those at
        gateways of release 0.2.0 don't."""
        rng, key = self.rng, self.rng.randbytes(16).hex()
        parents = list(self.images)[-2:] + self.deleted[-1:]
        if data is None:
            data = bytearray(self.images[parents[0]] if self.images else rng.randbytes(150_000))
            for _ in range(2):
                at, new = rng.randrange(len(data) + 1), rng.choice([rng.randbytes(9000), bytes(70_000), data[:30_000]])
                data[at : at + rng.choice([0, len(new)])] = new
            data = bytes(data[:200_000])
        description = layout.Description(key, "fra", "s", server=server or rng.choice("abc"))
        family = family_of(description)
        with self.database.transaction() as txn:
            txn.put_row("uploads", key.encode(), {})
            parents += (manifests.checkpoint(txn, "s", description.server) or ())[:1]
            parents = manifests.begin(txn, "s", key, parents, family=family).parents

        async def note_checkpoint(begun, uploads):
            with self.database.transaction() as txn:
                if txn.get("uploads", key.encode()):
                    manifests.note_written(txn, "s", begun, 0, 0)
                    if manifests.is_written(txn, "s", begun):
                        manifests.index(txn, begun, family, uploads)
                        manifests.set_checkpoint(txn, "s", description.server, manifests.Checkpoint(begun, 0))

        options = writer.Options(0, None, Trust(self.database.read, "s", 1, 0, 1), rng.choice([None, note_checkpoint]))
        body = pieces(data, pause=rng.choice([0, 60]))
        done = await writer.write(rng.choice(self.gateways), self.directory, description, parents, body, options)
        with self.database.transaction() as txn:
            if txn.delete("uploads", key.encode()):
                manifests.note_written(txn, "s", key, done.size, done.stored_bytes)
                if rng.random() < 0.7:
                    manifests.index(txn, key, family, done.uploads)
                owners.record(txn, key, [{"key": key, "sha512": done.sha512}])
                self.images[key] = data

    def download(self):
        if self.images:
            self.start(self._download(*self.rng.choice(list(self.images.items()))))

    async def _download(self, key, data):
        start, end = sorted(self.rng.randrange(len(data) + 1) for _ in range(2))
        try:
            assert await read(self.rng.choice(self.gateways), key, start, end) == data[start:end]
        except DataUnavailable:
            assert key not in self.images or self.is_damaged

    def discard(self, key):
        self.images.pop(key, None)
        self.deleted += [] if key in self.deleted else [key]
        with self.database.transaction() as txn:
            txn.delete("uploads", key.encode())
            owners.forget(txn, key)
            manifests.delete(txn, "s", key)

    def delete(self):
        if self.images:
            self.discard(self.rng.choice(list(self.images)))
        self.sweep()

    def end_leases(self):
        """Also of uploads that go on writing."""
        for key, _ in list(self.database.read().scan("uploads")):
            self.discard(key.decode())

    def sweep(self, is_full=False):
        if self.sweeping is None or self.sweeping.done():
            self.sweeping = self.start(self._sweep(self.term, is_full))

    def full_pass(self):
        self.sweep(is_full=True)

    def kept(self, term):
        return MaintainedStore(term, self.rng.choice(self.gateways), self.directory, "fra", "s")

    async def _sweep(self, term, is_full):
        sweep = Sweep(store := self.kept(term))
        full_pass = FullPass(store, sweep, no_pause, doubts_listing=True)
        try:
            while await sweep.remove_deleted():
                pass
            if is_full or (not self.is_accounted and await full_pass.is_needed()):
                await full_pass.run()
            self.is_accounted = not any(disk.unlisted for disk in self.disks) or self.is_accounted
            await sweep.free_due()
        except DataUnavailable:
            assert not term.leads
        return sweep.problem

    def damage(self):
        """Bits flip in some copies of a pack, mostly in chunks."""
        if names := sorted({name for disk in self.disks for name in disk.objects if name.endswith(".pack")}):
            name, self.is_damaged = self.rng.choice(names), True
            parts = self.rng.choice([[self.rng.random() for _ in range(self.rng.randint(1, 4))]] * 4 + [[1]])
            for disk in self.rng.sample(self.disks, self.rng.randint(1, len(self.disks))):
                if data := disk.objects.get(name):
                    disk.objects[name] = with_flips(data, [int(part * (len(data) - 60)) for part in parts])

    def repair(self):
        if self.repairing is None or self.repairing.done():
            self.repairing = self.start(self._repair(self.term))

    async def _repair(self, term):
        try:
            with term.transaction() as txn:
                for gateway in self.gateways:
                    while gateway.suspects:
                        manifests.DAMAGED.add(txn, "s", gateway.suspects.pop())
            await (repair := Repair(self.kept(term))).run()
            while repair.is_stale:
                await repair.run()
        except (DataUnavailable, NotFound):
            assert not term.leads or self.tasks

    async def recover(self):
        """The scrub reads all copies. Each image that is withheld comes again, as from another zone."""
        for disk in self.disks:
            for name, data in list(disk.objects.items()):
                if not await Copy(disk, name, len(data)).is_intact():
                    self.gateways[0].suspect(layout.id_of(name))
        await self._repair(self.term)
        for key in list(self.images):
            if owners.is_damaged(self.database.read(), key):
                server = (await Manifest.open(self.gateways[0], key)).description.server
                await self._upload(self.images[key], server)
                await self._repair(self.term)
                if owners.is_damaged(self.database.read(), key):  # the pack's index is lost
                    self.discard(key)
        await self.settle()
        await self._repair(self.term)

    def change_leader(self):
        self.term.leads, self.term, self.sweeping, self.repairing = False, Term(self.database), None, None
        self.sweep()

    def kill(self):
        if running := [task for task in self.tasks if not task.done()]:
            self.rng.choice(running).cancel()

    def catch_up(self):
        for disk in self.disks:
            disk.unlisted.clear()
            while disk.late:
                disk.set(*disk.late.pop())

    def back_up(self):
        self.backup = {table: list(self.database.read().scan(table)) for table in TABLES}

    def set_rows(self, rows):
        with self.database.transaction() as txn:
            for table in TABLES:
                for key, _ in list(txn.scan(table)):
                    txn.delete(table, key)
                for key, row in rows.get(table, ()):
                    txn.put(table, key, row)
            txn.put_row("meta", level._ROW, self.level)

    async def ended(self):
        while self.tasks:
            with suppress(asyncio.CancelledError):
                await self.tasks.pop()

    async def lose_power(self):
        """The database comes back as it was, as an older copy, or empty; the registry then names the owners."""
        for task in self.tasks:
            task.cancel()
        await self.ended()
        self.end_leases()
        for disk in self.disks:
            for undo in disk.unsynced:
                disk.set(*undo)
        self.gateways, self.is_accounted = [self.pack_store() for _ in range(2)], False
        if self.rng.random() < 0.6:
            self.set_rows(self.rng.choice([{}, self.backup]))
            with self.database.transaction() as txn:
                for key in self.images:
                    txn.delete("uploads", key.encode())
                    owners.record(txn, key, [{"key": key, "sha512": "known"}])
        self.sweep()

    async def settle(self, is_full=True):
        await self.ended()
        self.catch_up()
        self.end_leases()
        with self.database.transaction() as txn:
            for server in manifests.with_checkpoints(txn, "s"):
                manifests.set_checkpoint(txn, "s", server, None)
        for key in self.deleted:
            self.discard(key)
        for _ in range(2):  # a pass finds the checkpoints that have no row, and the next sweep removes them
            assert await self._sweep(self.term, is_full) is None

    async def check(self):
        """Also without any one of three disks, and with the indexes that a gateway remembers."""
        disks = self.rng.sample(self.disks, min(2, len(self.disks)))
        for key, data in self.images.items():
            assert await read(self.pack_store(disks), key) == data
            assert await read(self.rng.choice(self.gateways), key) == data
        assert not owners.damaged(self.database.read())


async def lives(directory, seeds, damage=0):
    with closing(LocalStore(directory / "store", Limits(), sync=False)) as database:
        for seed in seeds:
            print(f"schedule {seed} of SEED={SEED}")
            world = World(rng := random.Random(seed), database, directory)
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


COUNTS = [2, pytest.param(25, marks=pytest.mark.slow), pytest.param(300, marks=pytest.mark.exhaustive)]


@pytest.mark.slow
@pytest.mark.parametrize("count", COUNTS)
async def test_acknowledged_images_survive_kills_power_loss_old_leaders_and_lost_databases(tmp_path, count):
    await lives(tmp_path, range(1000 * SEED + count, 1000 * SEED + 2 * count))


@pytest.mark.slow
@pytest.mark.parametrize("count", COUNTS)
async def test_damage_to_trusted_packs_is_found_and_every_image_is_whole_again(tmp_path, count):
    await lives(tmp_path, range(1000 * SEED + count, 1000 * SEED + 2 * count), damage=2)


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
    remove_one, data = Sweep._remove_one, mixed()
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

    async def begin(self, generation=0, in_force=6):
        self.level, self.sent, self.is_held = in_force, [], False
        self.set_rows({})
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
        await world.begin(rng.choice([0, 0, 0, 12, 14, 15]), rng.choice([5, 6]))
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
@pytest.mark.parametrize("in_force", [5, 6])
async def test_from_level_6_on_a_partial_repair_is_completed_without_the_corrupt_generation(tmp_path, store, in_force):
    await (world := Repairs(random.Random(SEED), store, tmp_path)).begin(in_force=in_force)
    await world.bring(0)
    for disk in world.disks:
        disk.set(layout.names_of(world.pack)[0], None)
    assert (await world.pack_store().index(world.pack)).lost.bit_count() == (3 if in_force == 6 else 0)
    if in_force == 6:
        await world.bring(1, 2, 3)
        await world.check()


async def stored(directory, data):
    disk = Disk(random.Random(SEED))
    await writer.write(PackStore.at(disk), directory, layout.Description(KEY, "fra", "s"), [], pieces(data))
    return disk


def mixed():
    rng = random.Random(5)
    return rng.randbytes(70_000) + bytes(200_000) + rng.randbytes(30_000).hex().encode() * 2


@pytest.mark.parametrize("data", [b"", b"\0", b"x", bytes(300_000), b"\xff" * 300_000, mixed()], ids=len)
async def test_a_reader_written_from_the_design_page_gets_the_image(tmp_path, data):
    disk = await stored(tmp_path, data)

    def slots(name):
        blob, found, at = disk.objects[name], [], 0
        length, number, digest, magic = struct.unpack("<II32s8s", blob[-48:])
        assert (number, digest, magic) == (1, blake3(blob[-48 - length : -40]).digest(), b"zonegwdd")
        description, rows = zstandard.decompress(blob[-48 - length : -48]).split(b"\n", 1)
        for digest, size, payload in struct.iter_unpack("<32sII", rows):
            found.append(blob[at : at + size] if payload == size else zstandard.decompress(blob[at : at + payload]))
            assert blake3(found[-1]).digest() == digest
            at += payload
        assert json.loads(description)["payloads_blake3"] == blake3(blob[:at]).hexdigest()
        return found

    image = b""
    for pack, first, count, size in struct.iter_unpack("<24sHHI", b"".join(slots(f"{KEY}.manifest"))):
        image += b"".join(slots(f"{pack.hex()}.0.pack")[first : first + count]) if any(pack) else bytes(size)
    assert image == data == await read(PackStore.at(disk), KEY)


async def test_no_change_of_an_object_gives_wrong_bytes_or_passes_a_check(tmp_path):
    rng, data = random.Random(SEED), mixed()
    disk = await stored(tmp_path, data)
    good = dict(disk.objects)
    for _ in range(40):
        name, other = rng.sample(sorted(good), 2)
        blob = good[name]
        at = len(blob) - 1 - rng.randrange(rng.choice([48, 300, len(blob)]))
        flipped = blob[:at] + bytes([blob[at] ^ 1 << rng.randrange(8)]) + blob[at + 1 :]
        disk.objects = good | {name: rng.choice([flipped, flipped, flipped, blob[:at], blob + b"\0", good[other]])}
        with suppress(DataUnavailable):
            assert await read(PackStore.at(disk), KEY) == data
        assert await PackStore.at(disk).verified_index(layout.id_of(name)) is None


@pytest.mark.parametrize(("zone", "name", "is_freed"), [("fra", "s", True), ("ams", "s", False), ("fra", "t", False)])
async def test_a_sweep_leaves_the_packs_of_others_who_use_its_bucket(tmp_path, store, zone, name, is_freed):
    disk = await stored(tmp_path, b"x")
    del disk.objects[f"{KEY}.manifest"]
    kept = MaintainedStore(store, PackStore.at(disk), tmp_path, zone, name)
    await FullPass(kept, Sweep(kept), no_pause, doubts_listing=False).run()
    assert (not disk.objects) == is_freed


async def test_a_later_format_is_refused_and_not_taken_for_damage(tmp_path, monkeypatch):
    with monkeypatch.context() as later:
        later.setattr(layout, "FORMAT", 2)
        pack_store = PackStore.at(await stored(tmp_path, b"x"))
    with pytest.raises(DataUnavailable, match=r"format 2.*upgrade"):
        await read(pack_store, KEY)
    assert not pack_store.suspects


def test_cuts_do_not_depend_on_how_the_data_arrive():
    def cuts(data, size):
        cutter = chunks.Cutter()
        batches = [[data[at : at + size]] for at in range(0, len(data), size)]
        return [chunk.size for batch in [*batches, []] for chunk in cutter.take(batch)]

    whole = cuts(data := mixed(), len(data))
    assert [cuts(data, size) for size in (999, 4096, 65_537)] == [whole] * 3
    assert cuts(data[whole[0] :], 5000) == whole[1:]


def test_chunks_that_are_cut_short_or_changed_are_damage_and_no_other_error():
    rng = random.Random(SEED)
    for _ in range(500):
        data = [rng.randbytes(rng.randint(1, 500)).hex().encode() for _ in range(rng.randint(1, 3))]
        payloads = [
            rng.choice([one, b"", one[: rng.randrange(len(one))], one[1:], with_flips(one, [rng.randrange(len(one))])])
            for one in map(chunks.compress, data)
        ]
        digests, sizes = [blake3(one).digest() for one in data], list(map(len, data))
        assert chunks.expand_all(digests, sizes, payloads) in (None, data)
        with suppress(chunks.Damaged):
            assert list(map(chunks.expand, digests, sizes, payloads)) == data
