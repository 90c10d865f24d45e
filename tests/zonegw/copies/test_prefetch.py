"""Prefetch brings data of public images to every zone, as [cache.prefetch] says."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cli.in_process import operator
from tests.harness.copies.cache import POLICY, PUBLIC, ams_of, cached, fra_of, is_cached
from tests.harness.gateway import Zone, until
from tests.harness.registry import Registry, registry
from zonegw.stores.interface import mint_key


@pytest.mark.slow
async def test_data_of_a_new_public_image_are_prefetched_and_pinned(cluster: Registry, tmp_path: Path) -> None:
    async with ams_of(tmp_path, cluster) as ams, fra_of(tmp_path, cluster) as fra:
        private = await ams.create_active(b"p" * 100, name="private")
        large = await ams.create_active(b"l" * 1001, name="large", **PUBLIC)
        base = await ams.create_active(b"b" * 1000, name="base", **PUBLIC)
        empty = await ams.create_active(b"", name="empty", **PUBLIC)
        for image in (base, empty):
            await cached(fra, image)
        await until(lambda: fra.gateway.machine.blobs.cached.is_pinned(base["id"]), "the pin")
        await fra.seen(large, status="active")
        await looked(fra)
        assert not is_cached(fra, private)
        assert not is_cached(fra, large)
        # The zone is offline now, and can still boot the image.
        await ams.close()
        await cluster.stop("a")
        assert await fra.data(base) == b"b" * 1000


@pytest.mark.slow
async def test_a_prefetch_that_was_due_before_a_restart_is_done_after_it(cluster: Registry, tmp_path: Path) -> None:
    async with ams_of(tmp_path, cluster) as ams:
        async with fra_of(tmp_path, cluster) as fra:
            gate = asyncio.Event()
            fra.gateway.blobs.cache.open = _never(gate)  # type: ignore[method-assign]
            first = await ams.create_active(b"x", name="first", **PUBLIC)
            await asyncio.wait_for(gate.wait(), 20)
            assert not is_cached(fra, first)
        second = await ams.create_active(b"y", name="second", **PUBLIC)
        async with fra_of(tmp_path, cluster) as fra:
            await cached(fra, first)
            await cached(fra, second)


def _never(reached: asyncio.Event) -> Any:
    async def open_nothing(*arguments: Any, **options: Any) -> Any:
        reached.set()
        await asyncio.get_running_loop().create_future()

    return open_nothing


@pytest.mark.slow
async def test_a_prefetch_from_an_unreachable_zone_is_retried(cluster: Registry, tmp_path: Path) -> None:
    async with fra_of(tmp_path, cluster) as fra:
        async with ams_of(tmp_path, cluster) as ams:
            ams.gateway.listeners.interzone_address = None
            for runner in ams.gateway.listeners.runners[1:]:
                await runner.cleanup()
            images = [await ams.create_active(b"x", name=f"{n}", **PUBLIC) for n in range(3)]
            await until(lambda: fra.gateway.copies.prefetch.failed >= 3, "all of them to be tried")
            assert not any(is_cached(fra, image) for image in images)
        async with ams_of(tmp_path, cluster):
            for image in images:
                await cached(fra, image)


@pytest.mark.slow
@pytest.mark.parametrize("again", [False, True])
async def test_evicted_images_are_prefetched_again_only_if_the_policy_says_so(
    cluster: Registry, tmp_path: Path, capsys: pytest.CaptureFixture[str], again: bool
) -> None:
    policy = POLICY + f"pin = false\nagain = {str(again).lower()}\n"
    async with ams_of(tmp_path, cluster) as ams, fra_of(tmp_path, cluster, policy, data_cache_max_bytes=1500) as fra:
        image = await ams.create_active(b"x" * 900, name="n", **PUBLIC)
        await cached(fra, image)
        await until(lambda: any(known.prefetched for known in fra.gateway.machine.blobs.cached.all()), "the note of it")
        assert not fra.gateway.machine.blobs.cached.is_pinned(image["id"])
        assert await operator(fra, capsys, "cache", "evict", image["id"])
        other = await ams.create_active(b"y" * 500, name="other", **PUBLIC)
        await cached(fra, other)
        if again:
            await cached(fra, image)
        else:
            await looked(fra)
            assert not is_cached(fra, image)


async def looked(zone: Zone) -> None:
    """Wait for a complete scan of the catalogue that finds nothing to fetch."""
    prefetch, earlier = zone.gateway.copies.prefetch, zone.gateway.copies.prefetch.builds
    prefetch.scan()
    await until(lambda: prefetch.builds is not earlier, "the scan")
    await until(lambda: not any(build.is_due for build in prefetch.builds.values()), "all fetches")


@pytest.mark.slow
async def test_prefetching_evicts_nothing_and_respects_the_limit_of_pinned_data(tmp_path: Path) -> None:
    async with (
        registry(tmp_path) as cluster,
        ams_of(tmp_path, cluster) as ams,
        fra_of(tmp_path, cluster, POLICY + "pin = false\n", data_cache_max_bytes=1000) as fra,
    ):
        used = await ams.create_active(b"u" * 600, name="used", visibility="community", user="root")
        await fra.seen(used, status="active")
        await fra.data(used, user="root")
        await cached(fra, used)
        image = await ams.create_active(b"x" * 600, name="n", **PUBLIC)
        await until(lambda: fra.gateway.copies.prefetch.refused > 0, "no room to be found for it")
        assert is_cached(fra, used)
        assert not is_cached(fra, image)
    async with registry(tmp_path / "2") as cluster, ams_of(tmp_path / "2", cluster) as ams:
        async with fra_of(tmp_path / "2", cluster, data_pinned_max_bytes=1000) as fra:
            images = [await ams.create_active(bytes([n]) * 600, name=f"{n}", **PUBLIC) for n in range(2)]
            await until(lambda: fra.gateway.copies.prefetch.refused > 0, "the second one to be refused")
            assert sum(fra.gateway.machine.blobs.cached.is_pinned(image["id"]) for image in images) == 1
        # Without the policy, its images are unpinned.
        async with fra_of(tmp_path / "2", cluster, "") as fra:
            await until(lambda: fra.gateway.machine.blobs.cached.pinned_bytes == 0, "the pin to end")


@pytest.mark.slow
async def test_an_image_whose_size_the_registry_lacks_is_skipped(
    cluster: Registry, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A client of the registry can register a location without a size."""
    async with fra_of(tmp_path, cluster) as fra, cluster.client() as client:
        at = {"zone": "ams", "store": "default", "key": "0" * 32}
        active = {"name": "n", "visibility": "public", "status": "active"}
        image = await client.create_image(attributes=active, locations=[at])
        await until(lambda: fra.gateway.copies.prefetch.failed > 0, "the image to be refused")
        assert await operator(fra, capsys, "cache", "pin", image["uuid"]) is None
        assert (fra.gateway.failed.done(), fra.gateway.machine.blobs.cached.pinned_bytes) == (False, 0)


async def test_locations_without_a_zone_do_not_end_the_search_for_images_to_fetch(
    cluster: Registry, tmp_path: Path
) -> None:
    """The registry allows them for data that no gateway holds. The zone of the other location does not answer."""
    async with fra_of(tmp_path, cluster) as fra, cluster.client() as client:
        for name in ("first", "second"):
            active = {"name": name, "visibility": "public", "status": "active", "size": 1}
            locations = [
                {"zone": zone, "store": "default", "key": mint_key(), "size": 1, "sha512": "0" * 128}
                for zone in (None, "ams")
            ]
            await client.create_image(attributes=active, locations=locations)
        await until(lambda: fra.gateway.copies.prefetch.failed >= 2, "both images to be tried")
        assert not fra.gateway.failed.done()
