"""The gateway databases of each release migrate by themselves, survive a crash meanwhile, and lose no queued write."""

import asyncio
import shutil
import time
from contextlib import closing

import lmdb
import pytest

from chaos.checkout import ROOT
from tests.formats import make
from tests.formats.freeze import FIRST, HERE, unpack
from tests.formats.site import data_of, site
from tests.formats.zones import OF_FRA
from tests.harness.gateway import FORMATS, OCTETS, PROMPT, running, settings, until
from tests.harness.group import group
from tests.harness.registry import registry
from tests.harness.release_archives import downloads, renew_first_gateway, replace_stores, start_first_gateway
from tests.harness.release_gateways import PREVIOUS, release_gateway, source_or_skip
from tests.harness.restoring import restorable
from zonegw.database import schema
from zonegw.database.subsystem import Database
from zonegw.gateway.machine import open_store, wall_clock_us
from zonegw.migrations import owners
from zonegw.migrations import subsystem as migrations
from zonegw.migrations.subsystem import Migrations

# The archives with the database of a single gateway, and the path of its data directory and its zone in them.
SINGLE = {"gateway": ("", "fra"), "site": ("fra/data", "fra"), "zones": ("ams/data", "ams")}
WRITES = (schema.QUEUE, schema.PARKED, schema.RETAINED, schema.SESSION)


def archives(*kinds):
    """Parametrize a test's `archive` with each release's archives of these kinds."""
    files = sorted(file for kind in kinds for file in HERE.glob(f"*/{kind}.tar.xz"))
    return pytest.mark.parametrize("archive", files, ids=lambda file: f"{file.parent.name}-{kind_of(file)}")


def kind_of(archive):
    return archive.name.removesuffix(".tar.xz")


def unpack_single(archive, directory):
    """Make `directory / "data"` the data directory of the archive's single gateway, and return its zone."""
    path, zone = SINGLE[kind_of(archive)]
    if path:
        (unpack(archive, directory / "archive") / path).rename(directory / "data")
    else:
        make.unpack_store(archive, directory / "data/store")
    return zone


def rows(txn, tables=schema.STORED):
    return {table: list(txn.scan(table)) for table in tables}


def take_step(config, *, is_lost=False):
    """Open the database, take one step, and close it. Return the pending migrations and all rows after the step."""
    store = open_store(config, sync=False)
    try:
        db = Database(config, store, lambda _image: True, wall_clock_us, time.monotonic)
        with store.transaction() as txn:
            Migrations(db, None).step(txn)
        return migrations.pending(store.read()), rows(store.read())
    finally:
        store.close(commit=not is_lost)


@archives(*SINGLE)
async def test_a_crash_at_each_step_changes_nothing_in_the_result(archive, tmp_path, monkeypatch):
    undisturbed, crashing = (
        settings(tmp_path / name, zone=unpack_single(archive, tmp_path / name)) for name in ("undisturbed", "crashing")
    )
    with closing(open_store(undisturbed, sync=False)) as store:
        writes = rows(store.read(), WRITES)
    pending, expected = take_step(undisturbed)
    assert pending == []

    monkeypatch.setattr(owners, "STEP_ROWS", 1)
    for _ in range(100):
        lost = take_step(crashing, is_lost=True)
        assert take_step(crashing) == lost
        if not lost[0]:
            break
    for found in (lost[1], expected):  # the order of the names depends on the number of steps
        found[schema.META] = [row for row in found[schema.META] if row[0] != schema.MIGRATIONS.prefix]
    assert lost == ([], expected)
    with closing(open_store(crashing, sync=False)) as store:
        assert rows(store.read(), WRITES) == writes
        assert store.read().get(schema.REVOCATIONS) is None
    with lmdb.open(str(crashing.data_dir / "store"), readonly=True) as env, env.begin() as raw:
        assert raw.get(b"undeleted") is None


async def test_the_data_of_the_first_release_belong_to_their_images_and_undeleted_data_to_the_new_one(tmp_path):
    unpack_single(FIRST / "site.tar.xz", tmp_path)
    async with running(tmp_path) as zone:
        read = zone.gateway.store.committed()
        owning = {read.required_row(schema.OWNERS, key)["uuid"] for key, _ in read.scan(schema.OWNERS)}
        trashed = {row["image"]["uuid"] for row in zone.gateway.blobs.ledger.trash.all(read)}
        assert owning == {image["id"] for image in await zone.all_pages("")} | trashed
        assert len(owning) == 4


async def test_a_corrupt_record_of_the_migrations_is_made_again(tmp_path):
    async with running(tmp_path) as zone:
        image = await zone.create_active(b"data")
        with zone.gateway.store.transaction() as txn:
            txn.put(schema.MIGRATIONS, b"", b"\xc1")
    async with running(tmp_path) as zone:
        assert zone.gateway.store.committed().row(schema.MIGRATIONS) == [*migrations.MIGRATIONS]
        assert await zone.data(image) == b"data"


@pytest.mark.slow
@archives("group", "zones")
async def test_a_group_migrates_across_crashes_and_its_replicas_stay_equal(archive, tmp_path, monkeypatch):
    is_group = kind_of(archive) == "group"
    unpack(archive, tmp_path / "fra/a" if is_group else tmp_path)
    async with group(tmp_path / "fra", "", more="" if is_group else OF_FRA) as zone:
        with monkeypatch.context() as patch:
            patch.setattr(owners, "STEP_ROWS", 4)
            patch.setattr(Migrations, "workers", lambda _self: {})  # so that each start takes one step
            await start_first_gateway(zone)
            writes = rows(zone.gateway("a").replica.rows, WRITES)
            await zone.crash("a")
            await zone.start("a")
            await zone.leader()
            await zone.crash("a")
        await zone.start("a")
        await zone.leader()
        await zone.add("c")
        a, c = (zone.gateway(name).replica.rows for name in "ac")
        await until(lambda: not migrations.pending(c) and rows(a) == rows(c), "equal, migrated replicas")
        assert rows(c, WRITES) == writes
        assert c.count(schema.OWNERS) >= len(await downloads(zone["c"])) > 0


@pytest.mark.slow
@archives("gateway", "site", "group")
async def test_the_queued_writes_reach_a_registry_of_this_release(archive, tmp_path):
    """The registry is in a later epoch and has no images, so it also gets the retained writes again."""
    async with restorable(tmp_path / "registry") as restored:
        await restored.cluster.add_zones("fra")
        await restored.restore(await restored.save(), epoch=100)
        options = {"registry": restored.cluster, "staged_keep_h": 1_000_000, **PROMPT}
        await restored.stop()
        if kind_of(archive) == "group":
            unpack(archive, tmp_path / "fra/a")
            async with group(tmp_path / "fra", "", **options) as peers:
                await start_first_gateway(peers)
                await check_drain(restored, peers.gateway("a").roles.current)
        else:
            unpack_single(archive, tmp_path / "fra")
            async with running(tmp_path / "fra", **options) as zone:
                await check_drain(restored, zone.gateway)


async def check_drain(restored, role):
    """Start the registry, and check that it gets each image with a pending write as the zone has shown it."""

    def summary(image):
        return {field: image[field] for field in ("number", "name", "status", "size", "checksum", "tags")}

    read = role.store.read()
    queue = role.db.queue
    shown = {write.uuid: summary(role.db.catalogue.get(read, write.uuid)) for write in queue.pending(read)}
    parked = [row["write"]["position"] for row in queue.parked(read)]
    assert shown
    await restored.cluster.start("a")
    await until(lambda: role.db.catalogue.epoch(role.store.committed()) == 100, "the new epoch")
    await until(lambda: not queue.depth(role.store.committed()), "the drain")
    registered = await restored.images()
    for uuid, image in shown.items():
        number = image["number"] or registered[uuid]["number"]  # a zone without ID blocks leaves it to the registry
        assert summary(registered[uuid]) == image | {"number": number}
    assert [row["write"]["position"] for row in queue.parked(role.store.committed())] == parked


@pytest.mark.slow
@pytest.mark.needs("git")
@pytest.mark.parametrize("release", ["32406e3", "d10d4f1"])
async def test_a_registry_below_the_lowest_level_counts_as_unreachable_until_it_is_raised(release, tmp_path):
    """The previous release runs the stored peer, whose level was never raised, and this one the stored gateway."""
    previous = source_or_skip(PREVIOUS, tmp_path / "source")
    stored = unpack(HERE / release / "site.tar.xz", tmp_path / "stored")
    async with site(tmp_path / "site", previous) as mixed, mixed.client() as client:
        mixed.stop("fra", "a")
        for path in ("registry/a/store", "fra/data"):
            shutil.rmtree(mixed.directory / path)
            (stored / path).rename(mixed.directory / path)
        await mixed.start("a")
        await client.create_image(attributes={"name": "theirs", "visibility": "public"})

        async def registered():
            return {image["name"] for image in (await client.list_images())["images"]}

        async def shown():
            return {image["name"] for image in (await mixed.ask("fra", "GET", "/v2/images"))["images"]}

        mixed.source = ROOT
        await mixed.start("fra")
        await mixed.until("fra", lambda status: "`raftreg level raise`" in status["errors"].get("uplink", ""))
        await mixed.ask("fra", "DELETE", (await mixed.upload("withdrawn"))["self"])
        before = await mixed.ask("fra", "GET", "/zonegw/v1/status")
        await mixed.until("fra", lambda status: status["heartbeat_unanswered_s"] > before["heartbeat_unanswered_s"] + 2)
        status = await mixed.ask("fra", "GET", "/zonegw/v1/status")
        assert (status["state"], status["queue_depth"], status["parked"]) == ("degraded", before["queue_depth"], 0)
        assert await registered() == {"kept", "undeleted", "theirs"}
        assert await shown() == {"kept", "undeleted", "pending"}

        mixed.source = previous
        await asyncio.to_thread(mixed.run, "raftreg", "level", "raise")
        await mixed.drained()
        assert await registered() == await shown() == {"kept", "undeleted", "pending", "theirs"}
        assert (await mixed.ask("fra", "GET", "/zonegw/v1/status"))["parked"] == 0

        mixed.stop("fra")
        await mixed.start("fra")  # a downgrade
        await mixed.drained()
        for image in (await mixed.ask("fra", "GET", "/v2/images?status=active"))["images"]:
            assert (await mixed.ask("fra", "GET", image["file"])).encode() == data_of(image["name"])


@pytest.mark.slow
@pytest.mark.needs("git")
async def test_a_killed_group_of_the_previous_release_opens_and_then_runs_with_that_release_again(tmp_path):
    previous = source_or_skip(PREVIOUS, tmp_path / "source")
    unpack(HERE / "d10d4f1/group.tar.xz", tmp_path / "a")
    async with group(tmp_path, "") as zone:
        renew_first_gateway(zone)
        async with release_gateway(zone, "a", previous) as old:
            await old.until_answered("/v2/images")
            _, image = await old.ask("POST", "/v2/images", json={"name": "last", **FORMATS})
            assert await old.ask("PUT", image["file"], OCTETS, data=b"before the kill") == (204, b"")
        await zone.start("a")
        await zone.leader()
        assert await zone["a"].data(image) == b"before the kill"
        later = await zone["a"].create_active(b"after the migrations")
        assert migrations.pending(zone.gateway("a").replica.rows) == []
        await zone.stop("a")
        async with release_gateway(zone, "a", previous) as old:
            assert await old.until_answered(later["file"]) == b"after the migrations"


@pytest.mark.slow
@archives("site")
async def test_the_queued_writes_reach_the_site_s_own_registry_after_its_migration(archive, tmp_path):
    unpack_single(archive, tmp_path / "fra")
    async with registry(tmp_path) as cluster, cluster.client() as client:
        await replace_stores(cluster, {"a": tmp_path / "fra/archive/registry/a/store"})
        async with running(tmp_path / "fra", registry=cluster, **PROMPT) as zone:
            await zone.drained()
            registered = {image["name"]: image["status"] for image in (await client.list_images())["images"]}
            assert registered == dict.fromkeys(("kept", "undeleted", "pending"), "active")
            assert await downloads(zone) == {name: data_of(name) for name in registered}
