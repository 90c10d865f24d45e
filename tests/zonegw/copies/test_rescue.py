"""Cached data outlive the zone from which they were fetched, and are evicted last while that zone is unreachable."""

import asyncio
import json

import pytest

from tests.harness.base_images import SIZE, edge_site
from tests.harness.cli.in_process import raftreg, retire, run, zonegw
from tests.harness.copies.cache import PUBLIC, cached, is_cached
from tests.harness.gateway import PROMPT, running, until
from tests.harness.images_api.imports import imported, method
from tests.harness.recovery_site import FILES
from tests.harness.registry import GATEWAYS, registry
from zonegw.blobs.cache import data_cache
from zonegw.stores import filesystem

pytestmark = pytest.mark.slow


async def download(edge, zone, name="disk"):
    """Upload a private image in fra, and download it through `zone`, a gateway of ams. Return the image."""
    image = await edge.publish(name, visibility="private")
    await serves(edge, zone, image)
    return image


async def serves(edge, zone, image):
    assert await zone.data(image, user="bob") == edge.data[image["id"]]


def in_cache(edge, image):
    return [file for file in edge.files(image) if file.parent.name == "cache"]


async def rescued(edge, image):
    await edge.registered(image, "ams")
    await until(lambda: not in_cache(edge, image), "the cached file to go")
    await serves(edge, edge.ams.clients, image)


async def destroy_and_retire_fra(edge):
    await edge.fra.stop()
    await retire(edge.registry.cluster, "--force")


@pytest.mark.parametrize("options", [{}, {"deduplicates": True}])
async def test_an_image_that_was_only_cached_can_be_downloaded_after_the_retirement(tmp_path, options):
    async with edge_site(tmp_path, **options) as edge:
        image = await download(edge, edge.ams.clients)
        unused = await edge.publish("unused", visibility="private")
        await destroy_and_retire_fra(edge)
        await rescued(edge, image)
        lost = json.loads(await raftreg(edge.registry.cluster, "image", "lost", "--json"))["images"]
        assert [row["uuid"] for row in lost] == [unused["id"]]
        assert await edge.ams.clients.status("DELETE", image["self"], user="root") == 204
        await until(lambda: not edge.files(image), "the data to go")


async def test_each_gateway_of_a_group_rescues_its_own_cache(tmp_path):
    async with edge_site(tmp_path, has_group=True) as edge:
        group = edge.ams.group
        images = [await download(edge, group[name], name) for name in "abc"]
        for name in "bc":
            await serves(edge, group[name], images[0])
        await until(lambda: sum(len(in_cache(edge, image)) for image in images) >= 5, "the cached files")
        await destroy_and_retire_fra(edge)
        for image in images:
            await rescued(edge, image)


@pytest.mark.parametrize("absence", ["partition", "resync", "restart"])
async def test_a_zone_that_misses_the_retirement_rescues_its_cache_later(tmp_path, absence):
    async with edge_site(tmp_path) as edge:
        image = await download(edge, edge.ams.clients)
        await (edge.ams.stop() if absence == "restart" else edge.ams.uplink.disable())
        await destroy_and_retire_fra(edge)
        if absence == "resync":
            await edge.compact()
        await (edge.ams.start() if absence == "restart" else edge.ams.uplink.enable())
        await rescued(edge, image)


@pytest.mark.parametrize("fault", ["full", "failing"])
async def test_the_cached_file_stays_and_is_served_until_a_store_takes_it(tmp_path, fault):
    small = f"max_bytes = {SIZE // 2}\n" if fault == "full" else ""
    limits = {"data_cache_max_bytes": SIZE, "upload_wait_max_s": 0.2}
    async with edge_site(tmp_path, store=FILES + small, limits=limits) as edge:
        ams = edge.ams
        image = await download(edge, ams.clients)
        store = ams.home / "images"
        if fault == "failing":
            store.rename(ams.home / "intact")
            store.touch()  # no file can be created below it
        await destroy_and_retire_fra(edge)
        await until(lambda: "rescue" in ams.role.status.document()["errors"], "the error")
        if fault == "full":
            await ams.stop()
            await ams.start()
            await until(lambda: "rescue" in ams.role.status.document()["errors"], "the error after a restart")
        await serves(edge, ams.clients, image)

        cache = ams.role.blobs.cache
        object.__setattr__(cache._limits, "data_cache_max_bytes", 1)
        assert await ams.clients.status("POST", "/v2/cache/prune", user="root") == 200
        cache.evict_for_space(ams.home, 1 << 62)
        assert await ams.clients.status("DELETE", "/v2/cache", user="root") == 204
        assert await ams.clients.status("DELETE", f"/v2/cache/{image['id']}", user="root") == 409
        assert "has the only data" in await zonegw(ams.home, "cache", "evict", image["id"], status=1)
        assert "only copy" in await zonegw(ams.home, "cache", "list")
        assert len(in_cache(edge, image)) == 1

        if fault == "failing":
            store.unlink()
            (ams.home / "intact").rename(store)
        else:
            await ams.stop()
            config = ams.home / "zonegw.toml"
            config.write_text(config.read_text().replace(FILES + small, FILES))
            await ams.start()
        await rescued(edge, image)
        await until(lambda: "rescue" not in ams.role.status.document()["errors"], "the end of the error")


async def test_a_corrupt_cached_file_becomes_no_copy(tmp_path):
    async with edge_site(tmp_path) as edge:
        image = await download(edge, edge.ams.clients)
        await until(lambda: bool(in_cache(edge, image)), "the cached file")
        (file,) = in_cache(edge, image)
        file.write_bytes(b"x" * SIZE)
        await destroy_and_retire_fra(edge)
        await until(lambda: not file.exists(), "the corrupt file to go")
        assert await edge.ams.clients.status("GET", image["file"], user="bob") == 503


@pytest.fixture
async def zones(tmp_path, monkeypatch):
    """A registry and three zones. The cache of ams has room for 250 bytes."""
    monkeypatch.setitem(GATEWAYS, "lon-1", "lon")
    async with (
        registry(tmp_path) as cluster,
        running(tmp_path / "fra", registry=cluster, **PROMPT) as fra,
        running(tmp_path / "lon", registry=cluster, zone="lon", **PROMPT) as lon,
        running(tmp_path / "ams", registry=cluster, zone="ams", data_cache_max_bytes=250, **PROMPT) as ams,
    ):
        await asyncio.gather(fra.drained(), lon.drained(), ams.drained())
        for zone in (fra, lon, ams):
            await zone.gateway.sync.zones.refresh()
        yield cluster, fra, lon, ams


async def cache_in(ams, home, size=100, **attributes):
    """Upload an image in `home`, and download it in ams."""
    image = await home.create_active(b"x" * size, name="disk", **(attributes or PUBLIC))
    await ams.seen(image, status="active")
    await ams.data(image)
    await cached(ams, image)
    return image


async def test_cached_data_survive_the_retirement_of_both_zones_that_had_copies(zones):
    cluster, fra, lon, ams = zones
    image = await cache_in(ams, fra)
    await imported(fra, image, method("copy-image") | {"stores": ["lon"]}, user="root")
    await ams.seen(image, stores={"fra", "lon"})
    await asyncio.gather(fra.close(), lon.close())
    await retire(cluster, "--force")
    await ams.seen(image, stores={"lon"})
    await until(lambda: ams.gateway.blobs.cache.has(ams.known(image)["locations"]), "the file to take lon's key")
    await run(cluster, "zone retire lon --new-home ams --force --yes")
    await ams.seen(image, stores={"ams"})
    assert await ams.data(image) == b"x" * 100


@pytest.mark.parametrize("need", ["fetch", "upload"])
async def test_data_without_a_reachable_copy_are_evicted_last(zones, monkeypatch, need):
    _, fra, lon, ams = zones
    oldest = await cache_in(ams, fra)
    newer = await cache_in(ams, lon)
    await fra.close()
    if need == "upload":
        cache = ams.gateway.blobs.cache
        capacity = ams.gateway.config.limits.disk_reserve_bytes + 250
        for module in (data_cache, filesystem):
            monkeypatch.setattr(module, "free_bytes", lambda _directory: capacity - sum(cache.files().values()))

    async def take(size):
        await (cache_in(ams, lon, size) if need == "fetch" else ams.create_active(b"x" * size))

    await take(100)
    assert (is_cached(ams, oldest), is_cached(ams, newer)) == (True, False)
    await take(200)
    assert not is_cached(ams, oldest)


async def test_commands_ask_before_they_give_up_data_without_a_reachable_copy(zones, tmp_path):
    _, fra, lon, ams = zones
    home = tmp_path / "ams"
    alone, spare = [(await cache_in(ams, zone))["id"] for zone in (fra, lon)]
    await fra.close()
    for uuid in (alone, spare):
        await zonegw(home, "cache", "pin", uuid)
    for verb in ("unpin", "evict"):
        await zonegw(home, "cache", verb, spare)
        before = await zonegw(home, "cache", "list", "--json")
        assert "no other copy can be reached" in await zonegw(home, "cache", verb, alone, status=1)
        assert await zonegw(home, "cache", "list", "--json") == before
        assert "is no longer" in await zonegw(home, "cache", verb, alone, "--yes")
    assert ams.gateway.blobs.cache.files() == {}
