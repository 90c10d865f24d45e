"""A zone that deduplicates into simulated stores, with events and faults that a seed makes repeatable."""

import asyncio
import random
from concurrent.futures import Future
from contextlib import suppress

import pytest

from tests.harness.dedup.corruption import with_flips
from tests.harness.dedup.simulated_store import Disk, listed, pieces, read
from tests.harness.seeds import SEED
from zonegw.blobs.dedup import chunks, layout, pages, writer
from zonegw.blobs.dedup.assembly import NotAsListed
from zonegw.blobs.dedup.full_pass import FullPass
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import Copy, PackStore
from zonegw.blobs.dedup.parents import family_of
from zonegw.blobs.dedup.repair import Repair
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.dedup.trust import Trust
from zonegw.blobs.ledger import manifests, owners
from zonegw.errors import DataUnavailable, NotFound
from zonegw.stores import hashing

TABLES = ("meta", "uploads", "owners")


class Inline:
    """An executor that runs work in the calling thread, because threads would make a seed unrepeatable."""

    def submit(self, work, *arguments):
        future = Future()
        try:
            future.set_result(work(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future


@pytest.fixture(autouse=True)
def small_and_repeatable(monkeypatch):
    """Make packs and pages small, draw keys from the seed, and use no threads."""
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
    """The database as the leader of one term sees it. A deposed leader notices only at its next transaction."""

    def __init__(self, database):
        self.database = database
        self.read = database.read
        self.limits = database.limits
        self.leads = True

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
    """A simulated zone with one shared store, or with two copies on three disks. Tests call its events at random."""

    def __init__(self, rng, database, directory):
        self.rng = rng
        self.database = database
        self.directory = directory
        self.disks = [Disk(rng) for _ in range(rng.choice([1, 3]))]
        self.images = {}
        self.deleted = []
        self.tasks = []
        self.backup = {}
        self.term = Term(database)
        self.sweeping = None
        self.repairing = None
        self.is_accounted = False
        self.is_damaged = False
        # The share of the uploads that are copies by chunk lists.
        self.listed_share = 0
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
        """Upload `data`, or a random edit of an earlier image, and reuse the packs of any server's images.

        Some uploads don't report their packs, which is optional.
        """
        rng = self.rng
        key = self.rng.randbytes(16).hex()
        parents = list(self.images)[-2:] + self.deleted[-1:]
        if data is None:
            data = bytearray(self.images[parents[0]] if self.images else rng.randbytes(150_000))
            for _ in range(2):
                offset = rng.randrange(len(data) + 1)
                new = rng.choice([rng.randbytes(9000), bytes(70_000), data[:30_000]])
                data[offset : offset + rng.choice([0, len(new)])] = new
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
        if self.listed_share and rng.random() < self.listed_share:
            body = listed(data, self.directory, pause=rng.choice([0, 60]))
        try:
            written = await writer.write(rng.choice(self.gateways), self.directory, description, parents, body, options)
        except NotAsListed:  # a chunk that it stores again is corrupt, or was freed after its lease had ended
            assert self.is_damaged or key in self.deleted
            return
        with self.database.transaction() as txn:
            if txn.delete("uploads", key.encode()):
                manifests.note_written(txn, "s", key, written.size, written.stored_bytes)
                if rng.random() < 0.7:
                    manifests.index(txn, key, family, written.uploads)
                owners.record(txn, key, [{"key": key, "sha512": written.sha512}])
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
        """Delete the image or the upload with this key."""
        self.images.pop(key, None)
        self.deleted += [] if key in self.deleted else [key]
        with self.database.transaction() as txn:
            txn.delete("uploads", key.encode())
            owners.forget(txn, key)
            manifests.delete(txn, "s", key)

    def delete(self):
        """Delete a random image, and start garbage collection."""
        if self.images:
            self.discard(self.rng.choice(list(self.images)))
        self.sweep()

    def end_leases(self):
        """End the leases of all uploads, even of those that are still writing."""
        for key, _ in list(self.database.read().scan("uploads")):
            self.discard(key.decode())

    def sweep(self, is_full=False):
        """Start garbage collection, unless it is running."""
        if self.sweeping is None or self.sweeping.done():
            self.sweeping = self.start(self._sweep(self.term, is_full))

    def full_pass(self):
        self.sweep(is_full=True)

    def maintained_store(self, term):
        return MaintainedStore(term, self.rng.choice(self.gateways), self.directory, "fra", "s")

    async def _sweep(self, term, is_full):
        sweep = Sweep(store := self.maintained_store(term))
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
        return sweep.describe_problem()

    def damage(self):
        """Flip bits in some copies of a random pack, mostly in its chunks."""
        if names := sorted({name for disk in self.disks for name in disk.objects if name.endswith(".pack")}):
            name = self.rng.choice(names)
            self.is_damaged = True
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
            await (repair := Repair(self.maintained_store(term))).run()
            while repair.is_stale:
                await repair.run()
        except (DataUnavailable, NotFound):
            assert not term.leads or self.tasks

    async def recover(self):
        """Scrub all copies and repair them. Upload each image that stays corrupt again, as if from another zone."""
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
        self.term.leads = False
        self.term = Term(self.database)
        self.sweeping = None
        self.repairing = None
        self.sweep()

    def kill(self):
        """Cancel a random running task."""
        if running := [task for task in self.tasks if not task.done()]:
            self.rng.choice(running).cancel()

    def catch_up(self):
        """Let the disks apply their delayed changes, and list all objects."""
        for disk in self.disks:
            disk.unlisted.clear()
            while disk.late:
                disk.set(*disk.late.pop())

    def back_up(self):
        """Save a copy of the database, which `lose_power` may restore."""
        self.backup = {table: list(self.database.read().scan(table)) for table in TABLES}

    def set_rows(self, rows):
        """Replace the content of the database with `rows`, which are given by table."""
        with self.database.transaction() as txn:
            for table in TABLES:
                for key, _ in list(txn.scan(table)):
                    txn.delete(table, key)
                for key, row in rows.get(table, ()):
                    txn.put(table, key, row)

    async def ended(self):
        """Wait until all tasks have ended."""
        while self.tasks:
            with suppress(asyncio.CancelledError):
                await self.tasks.pop()

    async def lose_power(self):
        """Cancel all tasks, undo the disks' unsynced changes, and restart.

        The database is then intact, an older copy, or empty. In the last two cases, the owners of the data are recorded
        again, as the registry would report them.
        """
        for task in self.tasks:
            task.cancel()
        await self.ended()
        self.end_leases()
        for disk in self.disks:
            for undo in disk.unsynced:
                disk.set(*undo)
        self.gateways = [self.pack_store() for _ in range(2)]
        self.is_accounted = False
        if self.rng.random() < 0.6:
            self.set_rows(self.rng.choice([{}, self.backup]))
            with self.database.transaction() as txn:
                for key in self.images:
                    txn.delete("uploads", key.encode())
                    owners.record(txn, key, [{"key": key, "sha512": "known"}])
        self.sweep()

    async def settle(self, is_full=True):
        """Finish all tasks and delayed changes, drop uploads and checkpoints, and collect the garbage."""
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
        """Assert that all images are intact, even without one of three disks, or with a gateway's cached indexes."""
        disks = self.rng.sample(self.disks, min(2, len(self.disks)))
        for key, data in self.images.items():
            assert await read(self.pack_store(disks), key) == data
            assert await read(self.rng.choice(self.gateways), key) == data
        assert not owners.damaged(self.database.read())


def mixed_data():
    """Return image data with a random part, zeros, and a part that compresses and repeats."""
    rng = random.Random(5)
    return rng.randbytes(70_000) + bytes(200_000) + rng.randbytes(30_000).hex().encode() * 2
