"""A bulk copy, however it is disturbed, ends with the rows that putting the images one by one gives."""

import asyncio
import random
import shutil
from collections import Counter
from uuid import UUID

import pytest

from raftreg import stored_peer
from raftreg.api import bulk
from raftreg.offline import recovery
from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.registry import registry
from zonegw.blobs.ledger import owners
from zonegw.database import listing, schema, usage
from zonegw.database.store import u64
from zonegw.sync import bulk_copy, spool
from zonegw.sync.bulk_copy import BulkCopy
from zonegw.sync.bulk_reads import BulkReads
from zonegw.sync.spool import Spool, SpoolLost

KEY = "ab" * 16


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_IMAGES_MAX", 10)
    monkeypatch.setattr(bulk, "_STEP_IMAGES", 5)
    monkeypatch.setattr(bulk_copy, "IMAGES_MIN", 20)
    monkeypatch.setattr(bulk_copy, "RUN_BYTES", 1)
    monkeypatch.setattr(bulk_copy, "STEP_ROWS", 25)
    monkeypatch.setattr(spool, "BLOCK_BYTES", 300)
    monkeypatch.setattr(spool, "ROUND_BLOCKS", 9)


@pytest.fixture
def batches(monkeypatch):
    """The numbers of images in the batches that have arrived."""
    sizes, batch = [], BulkReads.batch

    async def counted(*arguments):
        found = await batch(*arguments)
        sizes.append(len(found.images))
        return found

    monkeypatch.setattr(BulkReads, "batch", counted)
    return sizes


async def fill(client):
    def create(n):
        visibility = ("private", "public", "shared")[n % 3]
        attributes = {"name": f"n{n % 7}", "owner": ("demo", "other", "third", None)[n % 4], "visibility": visibility}
        return {
            "op": "create_image",
            "uuid": str(UUID(int=random.Random(n).getrandbits(128))),
            "attributes": attributes,
        }

    await client.register_zone("fra", all_projects=True)
    location = {"zone": "fra", "store": "far", "key": KEY, "size": 5, "md5": None, "sha512": None, "status": "active"}
    await client.create_image(attributes={"owner": "demo", "size": 5}, locations=[location])
    return [result["ok"]["uuid"] for result in await client.batch([*map(create, range(39))])]


async def assert_is_copy(zone, client):
    await zone.drained()
    await zone.gateway.sync.feed.wait_for_position(await zone.gateway.uplink.confirmed_position())
    images = [image async for chunk in client.bootstrap() for image in chunk["images"]]
    read = zone.gateway.store.committed()
    assert [zone.known({"id": image["uuid"]}) for image in images] == images
    assert read.count("catalogue") == len(images)
    assert {key for key, _ in read.scan("listing")} == {key for image in images for key in listing.keys(image)}
    assert dict(read.scan("numbers")) == {u64(image["number"]): UUID(image["uuid"]).bytes for image in images}
    for owner, count in Counter(image["owner"] for image in images if image["owner"]).items():
        assert usage.of(read, owner) == usage.Usage(count, 5 if owner == "demo" else 0)
    assert owners.owner(read, KEY) == images[0]["uuid"]
    assert zone.gateway.status.document()["bulk_copy"] is None
    await until(lambda: not (zone.gateway.config.data_dir / "bulk-copy").exists(), "the files to go")


class Hold:
    """Holds the copy at its first wait for the database at which `when(progress)` is true."""

    def __init__(self, monkeypatch, when):
        self.when, self.reached, self.released = when, asyncio.Event(), asyncio.Event()
        init = BulkCopy.__init__

        def held(copy, db, *rest):
            init(copy, db, *rest)
            self.store, copy._store = db.store, self

        monkeypatch.setattr(BulkCopy, "__init__", held)

    def __getattr__(self, name):
        return getattr(self.store, name)

    async def durable(self):
        await self.store.durable()
        if not self.reached.is_set() and self.when(self.store.committed().row(schema.META, b"feed.copy")):
            self.reached.set()
            await self.released.wait()

    pause = durable


def in_table(table):
    return lambda progress: progress["tables"] == table and progress["last"]


def test_a_spool_sorts_any_runs_and_notices_any_cut(tmp_path):
    chance, files = random.Random(1), Spool(tmp_path, "x")
    runs = [[chance.randbytes(chance.choice((1, 9, 400))) for _ in range(count)] for count in (0, 1, 200, 50, 3)]
    for number, run in enumerate(runs):
        files.write(number, run)
    assert [one for part in files.merged(5) for one in part] == sorted(one for run in runs for one in run)
    whole = (tmp_path / "x.3").read_bytes()
    for damaged in (b"", whole[:-4], whole[:99], bytes(len(whole)), whole[:50] + b"flip" + whole[54:]):
        (tmp_path / "x.3").write_bytes(damaged)
        with pytest.raises(SpoolLost):
            list(files.merged(5))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("when", "loses_files"),
    [(lambda progress: progress["runs"] == 2, False), (in_table(2), False), (in_table(0), True), (in_table(2), True)],
)
async def test_a_copy_outlasts_a_restart_and_the_compaction_of_the_feed(
    cluster, client, tmp_path, monkeypatch, batches, when, loses_files
):
    uuids, hold = await fill(client), Hold(monkeypatch, when)
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await hold.reached.wait()
        assert await zone.status("GET", "/v2/images") == 503
        progress = (await zone.get("/zonegw/v1/status"))["bulk_copy"]
        assert progress["images"] == 40
        assert 0 < progress["percent"] < 100
    for renamed, deleted in ((uuids[0], uuids[1]), (uuids[-2], uuids[-1])):
        await client.update_image(renamed, {"name": "new"})
        await client.delete_image(deleted)
    await client.compact(age_s=0)
    if loses_files:
        shutil.rmtree(zone.gateway.config.data_dir / "bulk-copy")
    batches.clear()
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await assert_is_copy(zone, client)
        if not loses_files:  # what was missing, and then the two that have changed
            assert sum(batches) == max(0, 39 - progress["fetched"]) + 2
            assert zone.gateway.db.catalogue.present_pass(zone.gateway.store.committed()) == 1


@pytest.mark.slow
async def test_a_zone_takes_writes_during_its_copy(cluster, client, tmp_path, monkeypatch):
    await fill(client)
    hold = Hold(monkeypatch, lambda progress: True)
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await hold.reached.wait()
        renamed, deleted, _ = [await zone.create(name="old") for _ in range(3)]
        await until(lambda: not zone.gateway.db.queue.depth(zone.gateway.store.committed()), "an empty queue")
        hold.released.set()
        hold.when, hold.reached, hold.released = in_table(0), asyncio.Event(), asyncio.Event()
        await hold.reached.wait()
        assert await zone.rename(renamed, "new") == 200
        assert await zone.status("DELETE", deleted["self"]) == 204
        hold.released.set()
        await assert_is_copy(zone, client)


@pytest.mark.slow
async def test_a_copy_spares_the_leader(tmp_path, monkeypatch):
    asked, copy = [], bulk.Bulk.copy

    async def noted(handlers, request):
        asked.append((handlers._context.peer_name, await cluster.leader()))
        return await copy(handlers, request)

    monkeypatch.setattr(bulk.Bulk, "copy", noted)
    async with registry(tmp_path, "abc") as cluster, cluster.client() as client:
        await fill(client)
        async with running(tmp_path / "fra", registry=cluster) as zone:
            await assert_is_copy(zone, client)
    assert sum(peer != leader for peer, leader in asked) >= 3


@pytest.mark.slow
async def test_a_copy_from_an_earlier_epoch_is_read_again(cluster, client, tmp_path, monkeypatch):
    uuids, hold = await fill(client), Hold(monkeypatch, in_table(2))
    async with running(tmp_path / "fra", registry=cluster, retry_delay_max_s=0.2) as zone:
        await hold.reached.wait()
        await cluster.stop("a")
        recovery.from_survivor(stored_peer.load_peers(cluster.directory / "a")[0], id_floor=None, now_us=1)
        await cluster.start("a")
        await cluster.leader()
        await client.delete_image(uuids[0])
        await zone.create(name="in the new epoch")
        await until(lambda: not zone.gateway.db.queue.depth(zone.gateway.store.committed()), "an empty queue")
        hold.released.set()
        await assert_is_copy(zone, client)


@pytest.mark.slow
async def test_a_catch_up_drops_an_image_that_a_pending_delete_hides(cluster, client, tmp_path, batches):
    await fill(client)
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
        image = await zone.create(name="deleted twice")
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        assert await zone.status("DELETE", image["self"]) == 204
    await client.delete_image(image["id"], force=True)
    await client.compact(age_s=0)
    batches.clear()
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await until(lambda: not zone.gateway.db.queue.depth(zone.gateway.store.committed()), "an empty queue")
        await until(lambda: zone.gateway.db.feed_state.is_current, "a current feed")
        assert zone.gateway.db.catalogue.count(zone.gateway.store.committed()) == 40
    assert set(batches) == {0}


@pytest.mark.slow
async def test_the_copy_of_a_group_reaches_its_followers(cluster, client, tmp_path, batches):
    await fill(client)
    async with group(tmp_path / "fra", "ab", registry=cluster) as peers:
        await until(lambda: peers["b"].gateway.status.cursor() != "none", "the catalogue")
        assert len(await peers["b"].all_pages("", user="root")) == sum(batches) == 40
