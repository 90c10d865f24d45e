"""What is deleted or changed during a fetch, or while the gateway is down, does not stay in the cache."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.harness.copies.cache import POLICY, PUBLIC, ams_of, cached, fra_of
from tests.harness.gateway import Zone, running, until
from tests.harness.images_api.imports import imported, method
from tests.harness.registry import Registry

Change = Callable[[Zone, Zone, dict[str, Any]], Awaitable[None]]


class HeldFetch:
    """The gateway's next fetch receives all data, and ends only after `released` is set."""

    def __init__(self, zone: Zone) -> None:
        self.received, self.released = asyncio.Event(), asyncio.Event()
        self._receiver = zone.gateway.blobs.cache._receiver
        self._receive = self._receiver.receive
        self._receiver.receive = self._held  # type: ignore[method-assign, assignment]

    async def _held(self, *arguments: Any) -> None:
        self._receiver.receive = self._receive  # type: ignore[method-assign]
        await self._receive(*arguments)
        self.received.set()
        await self.released.wait()


async def deleted(fra: Zone, ams: Zone, image: dict[str, Any]) -> None:
    assert await ams.status("DELETE", image["self"], user="root") == 204
    await fra.gone(image)


async def moved(fra: Zone, ams: Zone, image: dict[str, Any]) -> None:
    """The data go to the other zone's store, from which they are fetched no longer."""
    await imported(ams, image, method("copy-image") | {"stores": ["fra"]}, user="root")
    assert await ams.status("DELETE", f"/v2/stores/ams/{image['id']}", user="root") == 204
    await fra.seen(image, stores={"fra"})


def leftovers(zone: Zone) -> tuple[dict[str, int], list[Any], list[Path]]:
    """Everything that the cache holds: data, rows and files."""
    directory = zone.gateway.config.data_dir / "cache"
    files = [path for path in directory.rglob("*") if path.is_file()]
    return zone.gateway.blobs.cache.files(), zone.gateway.machine.blobs.cached.all(), files


@pytest.mark.slow
@pytest.mark.parametrize("data", [b"", b"x" * 100])
@pytest.mark.parametrize("change", [deleted, moved])
async def test_data_that_an_image_lost_during_their_fetch_reach_the_client_and_not_the_cache(
    fra: Zone, ams: Zone, data: bytes, change: Change
) -> None:
    image = await ams.create_active(data, name="n", **PUBLIC)
    await fra.seen(image, status="active")
    fetch = HeldFetch(fra)
    download = asyncio.create_task(fra.data(image))
    await asyncio.wait_for(fetch.received.wait(), 20)
    await change(fra, ams, image)
    fetch.released.set()
    assert await download == data
    assert leftovers(fra) == ({}, [], [])


@pytest.mark.slow
async def test_data_of_an_image_that_left_the_zones_tenants_during_their_fetch_are_not_kept(
    cluster: Registry, tmp_path: Path
) -> None:
    async with (
        ams_of(tmp_path, cluster) as ams,
        running(tmp_path / "fra", registry=cluster, tenants=["demo"]) as fra,
    ):
        image = await ams.create_active(b"x", name="n", **PUBLIC)
        await fra.seen(image, status="active")
        fetch = HeldFetch(fra)
        download = asyncio.create_task(fra.data(image))
        await asyncio.wait_for(fetch.received.wait(), 20)
        private = {"op": "replace", "path": "/visibility", "value": "private"}
        assert await ams.patch(image, private, user="root") == 200
        await fra.gone(image)
        fetch.released.set()
        assert await download == b"x"
        assert leftovers(fra) == ({}, [], [])


@pytest.mark.slow
async def test_an_image_deleted_during_its_prefetch_leaves_nothing(cluster: Registry, tmp_path: Path) -> None:
    async with ams_of(tmp_path, cluster) as ams, fra_of(tmp_path, cluster, POLICY) as fra:
        fetch = HeldFetch(fra)
        image = await ams.create_active(b"x", name="n", **PUBLIC)
        await asyncio.wait_for(fetch.received.wait(), 20)
        await deleted(fra, ams, image)
        fetch.released.set()
        await until(lambda: not fra.gateway.copies.prefetch.is_running(image["id"]), "the end of the prefetch")
        assert leftovers(fra) == ({}, [], [])


@pytest.mark.slow
async def test_an_image_that_an_operator_wanted_is_fetched_after_a_restart_unless_it_was_deleted(
    cluster: Registry, tmp_path: Path
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as fra:
        await fra.drained()
        async with ams_of(tmp_path, cluster) as ams:
            image, other = [await ams.create_active(b"x", name=name, **PUBLIC) for name in ("n", "other")]
            await fra.seen(other, status="active")
        for one in (image, other):
            assert await fra.status("PUT", f"/v2/cache/{one['id']}", user="root") == 202
        await until(lambda: fra.gateway.copies.prefetch.failed > 0, "the fetch to fail")
        assert await fra.status("DELETE", other["self"], user="root") == 204
        await fra.gone(other)
        await until(
            lambda: fra.gateway.copies.cache_management.queued() == [image["id"]], "the deleted one to be forgotten"
        )
    async with ams_of(tmp_path, cluster), running(tmp_path / "fra", registry=cluster) as fra:
        await cached(fra, image)
        await until(lambda: fra.gateway.copies.cache_management.queued() == [], "the queue to be empty")


@pytest.mark.slow
async def test_a_crash_between_a_delete_and_its_effect_on_the_cache_is_made_up_for(
    cluster: Registry, tmp_path: Path
) -> None:
    async with ams_of(tmp_path, cluster) as ams:
        image, other = [await ams.create_active(b"x", name=name, **PUBLIC) for name in ("n", "other")]
        async with running(tmp_path / "fra", registry=cluster) as fra:
            for one in (image, other):
                await fra.seen(one, status="active")
                fra.gateway.blobs.cache.pin(one["id"], 1, "operator")
            fra.gateway.copies.prefetch.scan()
            for one in (image, other):
                await cached(fra, one)
            fra.gateway.blobs.cache.forget = lambda *arguments: None  # type: ignore[method-assign]
            await deleted(fra, ams, image)
        async with running(tmp_path / "fra", registry=cluster) as fra:
            await until(lambda: len(fra.gateway.machine.blobs.cached.all()) == 1, "the deleted image's pin to go")
            assert len(fra.gateway.blobs.cache.files()) == 1
            assert await fra.data(other) == b"x"
