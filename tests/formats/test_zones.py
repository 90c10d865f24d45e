"""Deduplicated backups, their rule and copies, and borrowed data of each release work with this one."""

import hashlib

import pytest

from chaos.checkout import ROOT
from tests.formats import zones
from tests.formats.freeze import unpack
from tests.formats.servers import deleted, in_ams
from tests.formats.site import site
from tests.formats.zones import BORROWED, DAYS, KEEP_S, back_up, disk, replicated
from tests.harness.cli.in_process import command
from tests.harness.dedup.backups import quick_and_small, size_of, swept
from tests.harness.gateway import FORMATS, OCTETS, until
from tests.harness.group import group
from tests.harness.release_archives import downloads, for_each_release, start_first_gateway, with_ams
from tests.harness.release_gateways import PREVIOUS, source_or_skip

__all__ = ["quick_and_small"]  # a fixture

of_each_release = for_each_release("zones")
LIVE = {f"day {day}": disk(day) for day in range(1, DAYS)}


@pytest.mark.slow
@of_each_release
@pytest.mark.parametrize(("zone", "days"), [("fra/a", range(1, DAYS)), ("ams", range(DAYS))])
async def test_backups_are_extracted_from_their_store_alone(archive, tmp_path, zone, days):
    extract = ("extract", "--directory", unpack(archive, tmp_path) / zone / "images")
    rows = {row["name"]: row for row in (await command(*extract))["images"]}
    assert sorted(rows) == [f"day {day}" for day in days]
    for day in days:
        assert rows[f"day {day}"]["sha512"] == hashlib.sha512(disk(day)).hexdigest()
        await command(*extract, rows[f"day {day}"]["image"], "--output", tmp_path / str(day))
        assert (tmp_path / str(day)).read_bytes() == disk(day)


@pytest.mark.slow
@of_each_release
async def test_without_their_home_the_copies_are_served_and_a_kept_one_comes_back(archive, tmp_path):
    async with with_ams(archive, tmp_path) as (_, client, ams):
        await replicated(client, len(LIVE))
        assert await swept(ams.gateway, DAYS) == size_of(tmp_path / "ams")
        backups = await ams.all_pages("?image_type=backup")
        assert {image["name"]: await ams.data(image) for image in backups} == LIVE
        (kept,) = (await deleted(tmp_path)).values()
        assert KEEP_S - 3600 < kept["left_s"] <= KEEP_S
        back = await in_ams(tmp_path, "undelete", kept["image"])
        assert await ams.data({"self": f"/v2/images/{back['image']}"}) == disk(0)


@pytest.mark.slow
@of_each_release
async def test_the_next_backup_builds_on_the_stored_ones_in_both_zones_and_borrowed_data_stay(archive, tmp_path):
    async with (
        with_ams(archive, tmp_path) as (cluster, client, ams),
        group(tmp_path / "fra", "", registry=cluster, more=zones.OF_FRA) as fra,
    ):
        await start_first_gateway(fra)
        await fra.add("c")
        assert await downloads(fra["c"]) == LIVE | {"borrowed": BORROWED}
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


@pytest.mark.needs("git")
@pytest.mark.release
async def test_a_gateway_goes_back_and_forth_and_each_release_serves_and_rotates_the_others_backups(tmp_path):
    old = source_or_skip(PREVIOUS, tmp_path / "source")
    lines = [hashlib.shake_128(b"%d" % day).hexdigest(100_000) for day in range(12)]
    async with site(tmp_path / "site", old) as mixed:
        config, store = mixed.directory / "fra/zonegw.toml", zones.DEDUPLICATING.replace("images", "data/data")
        config.write_text(config.read_text().replace("delay_h = 24", "delay_h = 0") + store)
        backups = {}
        for turn, source in enumerate((ROOT, old, ROOT, old)):
            mixed.stop("fra")
            mixed.source = source
            await mixed.start("fra")
            for day in (2 * turn, 2 * turn + 1):
                image = await mixed.ask("fra", "POST", "/v2/images", json={"instance_uuid": "server", **FORMATS})
                backups[image["self"]] = data = "".join(lines[day : day + 4])
                await mixed.ask("fra", "PUT", image["file"], OCTETS, data=data.encode())
            await mixed.ask("fra", "DELETE", oldest := next(iter(backups)))
            del backups[oldest]
            await mixed.until("fra", lambda now: (now["dedup_images"], now["dedup_sweeps_due"]) == (len(backups), 0))
            assert {path: await mixed.ask("fra", "GET", f"{path}/file") for path in backups} == backups
