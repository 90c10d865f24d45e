"""Deduplicated backups, their rule and copies, and borrowed data of each release work with this one."""

import hashlib
import shutil
from contextlib import asynccontextmanager

import pytest

from tests.formats import zones
from tests.formats.freeze import unpack
from tests.formats.test_sites import downloads, each, founder
from tests.formats.zones import BORROWED, DAYS, KEEP_S, back_up, disk, replicated
from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.registry import registry
from tests.zonegw.blobs.test_dedup import command, quick_and_small, size_of, swept  # noqa: F401

pytestmark = each("zones")
LIVE = {f"day {day}": disk(day) for day in range(1, DAYS)}


@asynccontextmanager
async def with_ams(archive, directory):
    """The registry, a client of it, and the zone of the copies. They get new certificates and addresses."""
    unpack(archive, directory)
    async with registry(directory) as cluster, cluster.client() as client:
        await cluster.stop("a")
        shutil.rmtree(store := cluster.configs["a"].data_dir / "store")
        (directory / "registry").rename(store)
        await cluster.start("a")
        async with running(directory / "ams", registry=cluster, zone="ams", more=zones.DEDUPLICATING) as ams:
            await ams.drained()
            yield cluster, client, ams


@pytest.mark.parametrize(("zone", "days"), [("fra/a", range(1, DAYS)), ("ams", range(DAYS))])
async def test_backups_are_extracted_from_their_store_alone(archive, tmp_path, zone, days):
    extract = ("extract", "--directory", unpack(archive, tmp_path) / zone / "images")
    rows = {row["name"]: row for row in (await command(*extract))["images"]}
    assert sorted(rows) == [f"day {day}" for day in days]
    for day in days:
        assert rows[f"day {day}"]["sha512"] == hashlib.sha512(disk(day)).hexdigest()
        await command(*extract, rows[f"day {day}"]["image"], "--output", tmp_path / str(day))
        assert (tmp_path / str(day)).read_bytes() == disk(day)


async def test_without_their_home_the_copies_are_served_and_a_kept_one_comes_back(archive, tmp_path):
    async with with_ams(archive, tmp_path) as (_, client, ams):
        await replicated(client, len(LIVE))
        assert await swept(ams.gateway, DAYS) == size_of(tmp_path / "ams")
        backups = await ams.all_pages("?image_type=backup")
        assert {image["name"]: await ams.data(image) for image in backups} == LIVE
        (kept,) = ams.gateway.blobs.ledger.trash.all(ams.gateway.store.read())
        assert KEEP_S - 3600 < ams.gateway.blobs.ledger.trash.left_s(kept) <= KEEP_S
        back = await ams.gateway.data.undelete.undelete(kept["image"]["uuid"])
        assert await ams.data({"self": f"/v2/images/{back['uuid']}"}) == disk(0)


@pytest.mark.slow
async def test_the_next_backup_builds_on_the_stored_ones_in_both_zones_and_borrowed_data_stay(archive, tmp_path):
    async with (
        with_ams(archive, tmp_path) as (cluster, client, ams),
        group(tmp_path / "fra", "", registry=cluster, more=zones.OF_FRA) as fra,
    ):
        await founder(fra)
        await fra.add("c")
        assert await downloads(fra["c"]) == LIVE | {"borrowed": BORROWED}
        await until(lambda: all(fra.gateway(name).stores.deduplicates("default") for name in "ac"), "known releases")
        before = [size_of(tmp_path / zone) for zone in ("fra/a", "ams")]
        image = await back_up(fra["a"], DAYS)
        await replicated(client, len(LIVE) + 1)
        added = [size_of(tmp_path / zone) - size for zone, size in zip(("fra/a", "ams"), before, strict=True)]
        assert all(30_000 < size < 35_000 for size in added), added
        assert await ams.data(image) == disk(DAYS)

        (borrowed,) = await fra["a"].all_pages("?name=borrowed")
        assert await fra["a"].status("DELETE", borrowed["self"]) == 204
        await ams.gone(borrowed)
        role = fra.gateway(await fra.leader()).roles.current
        await until(lambda: not role.store.read().count("garbage"), "the collector")
        assert (tmp_path / "fra/glance" / borrowed["id"]).read_bytes() == BORROWED
