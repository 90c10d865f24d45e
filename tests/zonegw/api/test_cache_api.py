"""The cache of image data as administrators use it through the Images API 2.18."""

from __future__ import annotations

from typing import Any

import pytest

from tests.harness.copies.cache import cached
from tests.harness.gateway import Zone, until
from tests.harness.write_outcomes import outcomes_of

PUBLIC: dict[str, Any] = {"user": "root", "visibility": "public"}


async def ask(zone: Zone, method: str, path: str = "", **options: Any) -> int:
    return await zone.status(method, f"/v2/cache{path}", **{"user": "root", **options})


async def shown(zone: Zone) -> tuple[list[str], list[str]]:
    """IDs of the cached and of the queued images."""
    listed = await zone.get("/v2/cache", user="root")
    return [row["image_id"] for row in listed["cached_images"]], listed["queued_images"]


@pytest.mark.slow
async def test_an_administrator_caches_an_image_of_another_zone_and_removes_it(fra: Zone, ams: Zone) -> None:
    image = await ams.create_active(b"x" * 100, name="base", **PUBLIC)
    await fra.seen(image, status="active")
    assert await ask(fra, "PUT", f"/{image['id']}") == 202
    await cached(fra, image)
    assert await fra.data(image) == b"x" * 100
    [row] = (await fra.get("/v2/cache", user="root"))["cached_images"]
    assert (row["image_id"], row["size"], row["hits"]) == (image["id"], 100, 1)
    assert row["last_accessed"] >= row["last_modified"] - 1 > 0
    assert await ask(fra, "DELETE", f"/{image['id']}") == 204
    assert await shown(fra) == ([], [])
    assert await fra.data(image) == b"x" * 100


@pytest.mark.slow
async def test_the_cache_and_its_queue_are_cleared_together_or_alone(fra: Zone, ams: Zone) -> None:
    here, pinned, away = [await ams.create_active(b"x", name=name, **PUBLIC) for name in ("here", "pinned", "away")]
    await fra.seen(away, status="active")
    for image in (here, pinned):
        assert await ask(fra, "PUT", f"/{image['id']}") == 202
        await cached(fra, image)
    fra.gateway.blobs.cache.pin(pinned["id"], 1, "operator")
    assert await ask(fra, "DELETE", headers={"x-image-cache-clear-target": "cache"}) == 204
    assert await shown(fra) == ([pinned["id"]], [])
    assert await fra.data(here) == b"x"
    await cached(fra, here)
    await ams.close()
    assert await ask(fra, "PUT", f"/{away['id']}") == 202
    await until(lambda: fra.gateway.copies.prefetch.failed > 0, "the other zone to be missed")
    assert await ask(fra, "DELETE", headers={"x-image-cache-clear-target": "all"}) == 400
    assert await ask(fra, "DELETE", headers={"x-image-cache-clear-target": "cache"}) == 204
    assert await shown(fra) == ([pinned["id"], here["id"]], [away["id"]]), "data without a reachable copy stay"
    assert await ask(fra, "DELETE", f"/{pinned['id']}") == 409
    assert await ask(fra, "DELETE") == 204
    assert await shown(fra) == ([pinned["id"], here["id"]], [])


@pytest.mark.slow
async def test_damaged_files_are_cleaned_and_a_smaller_cache_is_pruned(fra: Zone, ams: Zone) -> None:
    images = [await ams.create_active(b"x" * 100, name=name, **PUBLIC) for name in ("first", "second", "third")]
    for image in images:
        await fra.seen(image, status="active")
        await fra.data(image)
        await cached(fra, image)
    cache = fra.gateway.blobs.cache
    files = {
        image["id"]: cache._directory / str(fra.gateway.machine.blobs.cached.get(image["id"]).key) for image in images
    }  # type: ignore[union-attr]
    files[images[0]["id"]].write_bytes(b"short")
    assert await ask(fra, "POST", "/clean") == 200
    assert sorted((await shown(fra))[0]) == sorted(image["id"] for image in images[1:])
    async with fra.ask("POST", "/v2/cache/prune", user="root") as answer:
        assert await answer.json() == {"total_files_pruned": 0, "total_bytes_pruned": 0}
    object.__setattr__(cache._limits, "data_cache_max_bytes", 150)
    async with fra.ask("POST", "/v2/cache/prune", user="root") as answer:
        assert await answer.json() == {"total_files_pruned": 1, "total_bytes_pruned": 100}


@pytest.mark.slow
async def test_the_log_shows_which_requests_have_changed_the_cache(fra: Zone, ams: Zone) -> None:
    image = await ams.create_active(b"x", **PUBLIC)
    await fra.seen(image, status="active")
    one = f"/{image['id']}"
    logged = []
    with outcomes_of("images") as outcomes:
        for method, path in [("PUT", one)] * 2 + [("DELETE", one)] * 2 + [("PUT", one)] + [("DELETE", "")] * 2:
            await ask(fra, method, path)
            logged.append(await outcomes.take(method) == "changed")
            if method == "PUT":
                await cached(fra, image)
    assert logged == [True, False, True, False, True, True, False]


async def test_an_image_without_data_or_with_data_here_can_not_be_cached(zone: Zone) -> None:
    queued, active = await zone.create(), await zone.create_active(b"x")
    unknown = "0b1c2d3e-0000-4000-8000-00000000000a"
    for image, status in ((queued["id"], 400), (active["id"], 409), (unknown, 404), ("nonsense", 404)):
        assert await ask(zone, "PUT", f"/{image}") == status
    assert await ask(zone, "PUT", "/clean") == await ask(zone, "DELETE", "/prune") == 405
    for image, status in ((active["id"], 204), (unknown, 404), ("nonsense", 404)):
        assert await ask(zone, "DELETE", f"/{image}") == status
