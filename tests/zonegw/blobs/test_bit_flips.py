"""Whichever bit flips in a zone's image data or their checksums, a download has the right bytes or visibly fails."""

import asyncio
import random

import aiohttp
import pytest

from tests.harness import registry
from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.images_api.imports import imported, method, staged
from tests.harness.images_api.locations import adopted
from tests.harness.seeds import SEED
from tests.harness.stores.checksums import checksum_files, flip, forget_checksums
from tests.harness.stores.data_files import files, only_file
from tests.harness.stores.entries import in_files, named_entry
from zonegw.blobs import checksum_files as checksum_files_module
from zonegw.blobs import scrub, verified
from zonegw.blobs.cache.incoming import Fetch
from zonegw.errors import DataUnavailable
from zonegw.stores.checksums import BLOCK_BYTES

pytestmark = pytest.mark.slow

DATA = random.Random(5).randbytes(5 * BLOCK_BYTES + 1234)
MIDDLE = 3 * BLOCK_BYTES + 7
FLIPPED = ("lon/default/??/*", "*/data/cache/" + "?" * 32, "*/data/checksums/*.sums")
NO_CACHE = {"data_cache_max_bytes": 1000}
QUICK = {"retry_delay_min_s": 0.01, "retry_delay_max_s": 0.02, "fetch_outage_max_s": 0.2, "data_chunk_bytes": 1 << 17}


@pytest.fixture(autouse=True)
def all_images_are_large(monkeypatch):
    monkeypatch.setattr(verified, "_SMALL_MAX_BYTES", 0)


@pytest.fixture(autouse=True)
def third_zone_and_quick_repair(monkeypatch):
    monkeypatch.setitem(registry.GATEWAYS, "lon-1", "lon")
    monkeypatch.setattr(scrub, "POLL_S", 0.02)


async def download(zone, path, start=0, end=None):
    """Return the body of a successful response, or None after an error status or a broken connection."""
    headers = {} if end is None else {"Range": f"bytes={start}-{end - 1}"}
    try:
        async with zone.ask("GET", path, headers=headers) as response:
            assert response.status in (200, 206, 503)
            return None if response.status == 503 else await response.read()
    except aiohttp.ClientPayloadError:
        return None


def is_idle(zone):
    return not zone.gateway.machine.blobs.cache.fetching() and not zone.gateway.machine.blobs.findings.running


async def in_both_zones(fra, ams):
    image = await fra.create_active(DATA)
    await ams.seen(image, status="active")
    await imported(ams, image, method("copy-image"))
    await fra.seen(image, stores={"fra", "ams"})
    await fra.drained()
    return image


async def repaired(path):
    def is_good():
        try:
            return path.read_bytes() == DATA
        except FileNotFoundError:
            return False

    await until(is_good, "the repair")


@pytest.mark.parametrize(
    ("limits", "store"),
    [(QUICK, in_files()), (QUICK | NO_CACHE, in_files()), (QUICK, in_files(deduplicate=True))],
    ids=["files", "files without a cache", "deduplicated"],
)
async def test_random_flips_give_right_bytes_or_an_error_on_every_route(tmp_path, cluster, limits, store):
    def flippable():
        return {path for pattern in FLIPPED for path in tmp_path.glob(pattern)}

    print(f"repeat with SEED={SEED}")
    chance = random.Random(SEED)
    outcomes = set()
    options = {"registry": cluster, **limits}
    async with (
        running(tmp_path / "lon", zone="lon", more=store, **options) as lon,
        running(tmp_path / "ams", zone="ams", **options) as ams,
    ):
        for zone in (lon, ams):
            await zone.drained()
        for zone in (lon, ams):
            await zone.gateway.sync.zones.refresh()
        for _ in range(6):
            data = chance.randbytes(chance.randrange(1, 5 * BLOCK_BYTES))
            await until(lambda: all(map(is_idle, (lon, ams))), "the checks and fetches of the last image")
            before = flippable()
            image = await lon.create_active(data)
            await ams.seen(image, status="active")
            if chance.random() < 0.5:
                assert await ams.data(image) == data
                await until(lambda: is_idle(ams), "the end of the fetch")
            for path in sorted(flippable() - before):
                if path.suffix == ".sums" and chance.random() < 0.3:
                    path.unlink()
                elif chance.random() < 0.5:
                    flip(path, chance.randrange(path.stat().st_size), chance.randrange(8))
            paths = (image["file"], f"/v1/images/{image['os_glance_v1_id']}")
            routes = [(zone, path) for zone in (lon, ams) for path in paths]
            for zone, path in chance.sample(routes, len(routes)):
                part = sorted(chance.sample(range(len(data) + 1), 2)) if chance.random() < 0.5 else (0, None)
                got = await download(zone, path, *part)
                assert got in (None, data[slice(*part)])
                outcomes.add(got is None)
    assert False in outcomes


@pytest.mark.parametrize("part", [(0, None), (MIDDLE, MIDDLE + 1)], ids=["whole", "range"])
async def test_a_download_continues_from_another_zone_which_then_repairs_the_file(fra, ams, part):
    image = await in_both_zones(fra, ams)
    flip(path := only_file(fra.gateway.config.data_dir.parent), MIDDLE)
    assert await download(fra, image["file"], *part) == DATA[slice(*part)]
    await repaired(path)


async def test_blocks_that_threads_and_the_event_loop_send_in_turn_arrive_in_order(fra, ams):
    """A slow client fills the socket again and again, and a corrupt block ends the sending by threads."""
    data = random.Random(SEED).randbytes(80 * BLOCK_BYTES + 5)
    image = await fra.create_active(data)
    await ams.seen(image, status="active")
    await imported(ams, image, method("copy-image"))
    await fra.seen(image, stores={"fra", "ams"})
    for start, end in ((0, None), (BLOCK_BYTES, 70 * BLOCK_BYTES + 9), (BLOCK_BYTES + 1, 9 * BLOCK_BYTES)):
        assert await download(fra, image["file"], start, end) == data[start:end]
    flip(only_file(fra.gateway.config.data_dir.parent), 70 * BLOCK_BYTES)
    received = bytearray()
    async with fra.ask("GET", image["file"]) as response:
        async for piece in response.content.iter_chunked(100_000):
            received += piece
            await asyncio.sleep(0.001)
    assert received == data


async def test_a_download_continues_from_another_store(tmp_path):
    async with running(tmp_path, more=named_entry("default") + named_entry("fast", default=True)) as zone:
        image = await staged(zone, DATA)
        await imported(zone, image, method("glance-direct") | {"all_stores": True})
        (path,) = tmp_path.glob("fast/??/*")
        flip(path, MIDDLE)
        assert await zone.data(image, params={"prefer": "fra.fast"}) == DATA
        await until(lambda: zone.gateway.machine.blobs.findings.damaged, "the check")


async def test_another_zone_gets_no_corrupt_byte_and_goes_on_at_the_next_source(fra, ams, cluster, tmp_path):
    image = await in_both_zones(fra, ams)
    flip(path := only_file(tmp_path / "fra"), MIDDLE)
    async with running(tmp_path / "lon", registry=cluster, zone="lon") as lon:
        await lon.seen(image, stores={"fra", "ams"})
        await lon.gateway.sync.zones.refresh()
        assert await lon.data(image) == DATA
    await repaired(path)


async def test_data_without_checksums_are_compared_with_their_hash_and_then_have_checksums(zone):
    image = await zone.create_active(DATA)
    for part in ((0, None), (1, 2)):
        forget_checksums(zone)
        assert await download(zone, image["file"], *part) == DATA[slice(*part)]
        assert len(checksum_files(zone)) == 1
    forget_checksums(zone)
    await zone.gateway.blobs.scrub.begin()
    await until(lambda: checksum_files(zone), "the scrub")
    flip(files(zone)[0], MIDDLE)
    assert await download(zone, image["file"], 1, 2) == DATA[1:2]


@pytest.mark.parametrize("case", ["large", "small", "range"])
async def test_corrupt_data_without_checksums_fail_only_the_first_whole_download_of_a_large_image(
    fra, ams, monkeypatch, case
):
    image = await in_both_zones(fra, ams)
    forget_checksums(fra)
    flip(path := only_file(fra.gateway.config.data_dir.parent), MIDDLE)
    if case == "small":
        monkeypatch.setattr(verified, "_SMALL_MAX_BYTES", len(DATA))
    part = (MIDDLE, MIDDLE + 1) if case == "range" else (0, None)
    assert await download(fra, image["file"], *part) == (None if case == "large" else DATA[slice(*part)])
    await repaired(path)


async def test_corrupt_checksums_mark_no_data_corrupt(zone, monkeypatch):
    monkeypatch.setattr(checksum_files_module, "PAGE_BLOCKS", 2)
    monkeypatch.setattr(checksum_files_module, "_VALUES_BYTES", 16)
    monkeypatch.setattr(checksum_files_module, "_PAGE_BYTES", 48)
    monkeypatch.setattr(verified, "PAGE_BLOCKS", 2)
    image = await zone.create_active(DATA)
    for offset in range(0, 3 * 48, 16):  # the secret, the checksums and the digest of each page
        flip(*checksum_files(zone), offset)
        assert await zone.data(image) == DATA
    assert not zone.gateway.machine.blobs.findings.damaged


async def test_borrowed_data_are_verified_and_nothing_is_written_beside_them(zone):
    image, path, _ = await adopted(zone, is_borrowed=True)
    await zone.seen(image, os_hash_algo="sha512")
    assert await zone.data(image) == b"data"
    flip(path, 3)
    assert await download(zone, image["file"], 0, 1) is None
    await until(zone.gateway.blobs.scrub.damaged, "the check")
    assert (files(zone), path.read_bytes()) == ([path], b"dat`")


@pytest.mark.parametrize("limits", [QUICK])
async def test_a_file_that_is_corrupted_during_its_fetch_is_not_served(fra, ams, monkeypatch):
    write = Fetch._write

    def write_badly(fetch, piece):
        if fetch.received + len(piece) >= BLOCK_BYTES > fetch.received:  # before a reader can get the block
            flip(fetch.part.path, 0)
        write(fetch, piece)

    image = await fra.create_active(DATA)
    await ams.seen(image, status="active")
    monkeypatch.setattr(Fetch, "_write", write_badly)
    cache = ams.gateway.blobs.cache
    data = await ams.gateway.blobs.reader.open(ams.known(image))
    await until(cache.files, "the fetch")
    forget_checksums(ams)  # so that the read depends on the fetch's own
    assert b"".join([piece async for piece in data.whole(BLOCK_BYTES)]) == DATA
    assert await asyncio.gather(ams.data(image), ams.data(image)) == [DATA] * 2
    await until(lambda: ams.gateway.machine.blobs.findings.damaged, "the check")


@pytest.mark.parametrize("is_cached", [False, True])
async def test_data_of_another_zone_are_compared_with_the_images_hash_if_their_location_has_none(fra, ams, is_cached):
    image = await fra.create_active(DATA)
    await ams.seen(image, status="active")
    record = ams.known(image)
    record = record | {"locations": [record["locations"][0] | {"sha512": None, "md5": None}]}
    fra.gateway.blobs.reader._in_zone = lambda source: source.data  # it verifies nothing
    flip(files(fra)[0], MIDDLE)
    if is_cached:
        await (await ams.gateway.blobs.cache.open(image["id"], record["locations"])).until_verified()
    data = await ams.gateway.blobs.reader.open(record)
    with pytest.raises(DataUnavailable):
        [piece async for piece in data.whole(BLOCK_BYTES)]


@pytest.mark.release
async def test_each_gateway_of_a_group_continues_at_a_good_copy(tmp_path):
    async with group(tmp_path) as zone:
        image = await zone["b"].create_active(DATA)
        path = only_file(tmp_path / "b")
        forget_checksums(zone["b"])  # it gets them from the gateway with the second copy
        for name in "bac":
            flip(path, MIDDLE)
            assert await zone[name].data(image) == DATA
            assert await download(zone["b"], image["file"], MIDDLE, MIDDLE + 1) == DATA[MIDDLE : MIDDLE + 1]
            await repaired(path)
            await until(lambda: is_idle(zone["b"]), "the checks")
