"""Damage in a deduplicating store: what uploads trust, which images are withheld, and how they heal."""

import asyncio
from contextlib import suppress

import aiohttp
import pytest

from tests.harness.cli.in_process import command
from tests.harness.dedup.backups import STORE, back_up, day, objects, quick_and_small, size_of
from tests.harness.dedup.corruption import corrupt_pack, late_repair, wait_marked_corrupt
from tests.harness.gateway import running, until
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.ledger import manifests

__all__ = ["quick_and_small"]  # a fixture

pytestmark = pytest.mark.slow


async def test_only_images_that_lack_a_chunk_are_withheld_and_their_delete_ends_the_damage(tmp_path, caplog):
    async with running(tmp_path, more=STORE) as zone:
        first, second = await back_up(zone, 0), await back_up(zone, 1)
        pack = corrupt_pack(tmp_path, day(0)[:50])
        await zone.gateway.blobs.scrub.begin()
        await wait_marked_corrupt(zone, 1)
        assert f"image {first['id']} is marked corrupt in store default: pack {pack.name[:48]}" in caplog.text
        assert await zone.status("GET", f"{first['self']}/file") == 503
        assert await zone.data(second) == day(1)
        assert await zone.status("DELETE", first["self"]) == 204
        await until(lambda: not pack.exists(), "the pack to be rewritten")
        assert await zone.data(second) == day(1)
        await until(lambda: not any(manifests.DAMAGED.of(zone.gateway.store.committed(), "default")), "no suspect")


async def test_a_later_backup_brings_only_the_lost_chunk_and_heals_the_earlier_ones(tmp_path):
    """One that the server no longer has stays lost, and withholds only the backup that needs it."""
    async with running(tmp_path, more=STORE) as zone:
        images = [await back_up(zone, number) for number in range(2)]
        assert corrupt_pack(tmp_path, day(0)[:50]) == corrupt_pack(tmp_path, day(0)[200_000:200_050])
        images.append(await back_up(zone, 1))
        await zone.gateway.blobs.scrub.begin()
        await wait_marked_corrupt(zone, 3)
        before = objects(tmp_path)
        last = await back_up(zone, 1)
        brought = [file for file in objects(tmp_path, "*.0.pack") if file not in before]
        assert 0 < sum(file.stat().st_size for file in brought) < 66_000
        await wait_marked_corrupt(zone, 1)
        assert [await zone.data(image) for image in (*images[1:], last)] == [day(1)] * 3
        assert await zone.status("GET", f"{images[0]['self']}/file") == 503
        await back_up(zone, 0)
        await wait_marked_corrupt(zone, 0)
        assert await zone.data(images[0]) == day(0)


@pytest.mark.parametrize("is_scrubbed", [False, True])
async def test_an_upload_reads_only_packs_that_nothing_has_verified_lately(tmp_path, is_scrubbed):
    async with running(tmp_path, more=STORE) as zone:
        await back_up(zone, 0)
        with zone.gateway.store.transaction() as txn:
            manifests.change(txn, next(manifests.keys(txn, "")), verified_us=1)
        await zone.gateway.store.durable()
        if is_scrubbed:
            await zone.gateway.blobs.scrub.begin()
            await until(lambda: zone.gateway.blobs.scrub.trust("default").scrubbed_us, "the scrub")
        corrupt_pack(tmp_path, day(0)[:50])
        before = size_of(tmp_path)
        image = await back_up(zone, 0)
        if is_scrubbed:
            assert size_of(tmp_path) < before + 2000
        else:
            assert await zone.data(image) == day(0)


async def test_a_missing_pack_is_never_built_on(tmp_path):
    async with running(tmp_path, more=STORE) as zone:
        assert await zone.data(await back_up(zone, 0)) == day(0)
        objects(tmp_path, "*.pack")[0].unlink()
        assert await zone.data(await back_up(zone, 0)) == day(0)
        await wait_marked_corrupt(zone, 1)


async def test_damage_is_withheld_and_healed_while_a_sweep_lasts(tmp_path, monkeypatch):
    monkeypatch.setattr(Sweep, "free_due", lambda _: asyncio.Event().wait())
    async with running(tmp_path, more=STORE) as zone:
        image = await back_up(zone, 0)
        corrupt_pack(tmp_path, day(0)[:50])
        with suppress(AssertionError, aiohttp.ClientError):
            await zone.data(image)
        await wait_marked_corrupt(zone, 1)
        await back_up(zone, 0)
        await wait_marked_corrupt(zone, 0)
        assert await zone.data(image) == day(0)


async def test_a_deleted_backup_that_is_withheld_is_not_undeleted_until_its_pack_is_back(tmp_path, cluster):
    async with running(tmp_path, registry=cluster, more=f"{STORE}[deletion]\ndelay_h = 1\n") as zone:
        image, undelete = await back_up(zone, 0), ("undelete", "--config", tmp_path / "zonegw.toml")
        await zone.drained()
        assert await zone.status("DELETE", image["self"]) == 204
        await until(lambda: zone.gateway.store.committed().count("graves"), "the delay to begin")
        pack = objects(tmp_path, "*.pack")[0]
        pack.rename(tmp_path / "away")
        await zone.gateway.blobs.scrub.begin()
        await wait_marked_corrupt(zone, 1)
        with pytest.raises(RuntimeError, match="corrupt here"):
            await command(*undelete, image["id"])
        (tmp_path / "away").rename(pack)
        await zone.gateway.blobs.scrub.begin()
        await wait_marked_corrupt(zone, 0)
        await command(*undelete, image["id"])
        (new,) = (await zone.get("/v2/images"))["images"]
        assert await zone.data(new) == day(0)


@pytest.mark.release
async def test_a_late_partial_repair_does_not_replace_the_complete_one(tmp_path, cluster):
    await late_repair(tmp_path, cluster, STORE)
