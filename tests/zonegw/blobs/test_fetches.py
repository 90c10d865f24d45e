"""Fetches resume, pass a cache without room, and cross the link once for a whole zone."""

import asyncio
import contextlib
import hashlib
import random
import shutil
from uuid import uuid4

import pytest

from tests.harness.copies.cache import PUBLIC, ams_of, cached
from tests.harness.gateway import until
from tests.harness.group import group
from tests.harness.images_api.imports import wait_until_active
from tests.harness.stores.data_files import files
from zonegw.blobs.cache import incoming
from zonegw.blobs.remote.expected import WrongData, expected_of
from zonegw.errors import DataUnavailable
from zonegw.group.peer_caches import fetcher

DATA = random.Random(0).randbytes(2 << 20)
QUICK = {"data_chunk_bytes": 1 << 16, "retry_delay_min_s": 0.01, "retry_delay_max_s": 0.02}


class Link:
    """A relay to a zone. It counts the bytes of answers, and is down while they have reached `down_at`."""

    def __init__(self, zone):
        self.target, self.down_at, self.bytes, self.refused = zone.gateway.listeners.interzone_address, 1 << 60, 0, 0

    async def __aenter__(self):
        self.server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_error):
        self.server.close()

    def lead(self, gateway):
        url = f"https://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        gateway.machine.blobs.link.client.endpoints = lambda _zone: [url]

    async def serve(self, reader, writer):
        if self.bytes >= self.down_at:
            self.refused += 1
            return writer.close()
        far_reader, far_writer = await asyncio.open_connection(*self.target)
        with contextlib.suppress(asyncio.CancelledError):
            return await asyncio.gather(self.copy(reader, far_writer, 0), self.copy(far_reader, writer, 1))

    async def copy(self, reader, writer, weight):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while (piece := await reader.read(1 << 14)) and self.bytes < self.down_at:
                self.bytes += weight * len(piece)
                writer.write(piece)
                await asyncio.sleep(0.001)

    async def outage(self):
        """Until the reader has tried far more than `fetch_attempts_max` times."""
        await until(lambda: self.refused > 15, "attempts during the outage")


async def remote(fra, ams, data=DATA):
    image = await ams.create_active(data, name="n", **PUBLIC)
    await fra.seen(image, status="active")
    return image


@pytest.mark.parametrize("limits", [QUICK, QUICK | {"data_cache_max_bytes": 1000}])
@pytest.mark.slow
async def test_a_download_outlasts_an_outage(fra, ams):
    image = await remote(fra, ams)
    async with Link(ams) as link:
        link.lead(fra.gateway)
        link.down_at = 0.8 * len(DATA)
        download = asyncio.create_task(fra.data(image))
        await link.outage()
        link.down_at = 1.7 * len(DATA)  # too little for a new start
        assert await download == DATA


@pytest.mark.parametrize("has_lost_power", [False, True])
@pytest.mark.slow
async def test_a_fetch_resumes_after_a_restart(cluster, fra, tmp_path, monkeypatch, has_lost_power):
    monkeypatch.setattr(incoming, "SYNC_BYTES", 1 << 17)
    parts = tmp_path / "ams-2/data/cache/incoming"
    async with Link(fra) as link:
        link.down_at = 0.8 * len(DATA)
        async with ams_of(tmp_path, cluster, "ams-2", **QUICK) as reader:
            image = await remote(reader, fra)
            link.lead(reader.gateway)
            async with reader.ask(
                "GET",
                image["file"],
            ) as answer:
                assert await answer.content.readexactly(10) == DATA[:10]
            await link.outage()
            before = shutil.copytree(parts, tmp_path / "before the stop")
        if has_lost_power:
            shutil.rmtree(parts)
            (part,) = before.rename(parts).iterdir()
            part.write_bytes(part.read_bytes()[: int(part.suffix[1:])] + b"never synced" * 999)
        link.down_at = 1.7 * len(DATA)
        async with ams_of(tmp_path, cluster, "ams-2", **QUICK) as reader:
            link.lead(reader.gateway)
            assert await reader.data(image) == DATA
            assert not list(parts.iterdir())


@pytest.mark.parametrize("limits", [QUICK | {"data_cache_max_bytes": 300_000, "interzone_streams_max": 2}])
@pytest.mark.release
async def test_images_that_do_not_fit_alone_or_together_are_served_by_a_busy_zone(fra, ams):
    datas = [DATA[:400_000], *(DATA[n : n + 200_000] for n in range(3))]
    images = [await remote(fra, ams, data) for data in datas]
    assert await asyncio.gather(*map(fra.data, images * 3)) == datas * 3
    assert fra.gateway.blobs.cache.used_bytes <= 300_000
    chance = random.Random(1)
    for _ in range(5):
        first, last = sorted(chance.sample(range(400_000), 2))
        async with fra.ask("GET", images[0]["file"], headers={"Range": f"bytes={first}-{last}"}) as answer:
            assert await answer.read() == DATA[first : last + 1]
    next(file for file in files(ams) if file.stat().st_size == 400_000).write_bytes(DATA[1:400_001])
    assert await fra.status("GET", images[0]["file"]) == 503


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{"data_cache_max_bytes": 150}])
async def test_a_zone_that_is_cut_off_evicts_nothing_for_data_that_it_can_not_get(fra, ams):
    here, there = [await remote(fra, ams, byte * 100) for byte in (b"a", b"b")]
    await fra.data(here)
    await ams.close()
    assert await fra.status("GET", there["file"]) == 503
    assert await fra.data(here) == b"a" * 100


@pytest.mark.slow
async def test_zeros_are_holes_and_damaged_pinned_data_are_fetched_again(fra, ams):
    data, cache = (b"x" + bytes(2 << 20)) * 2, fra.gateway.blobs.cache
    image = await remote(fra, ams, data)
    cache.pin(image["id"], len(data), "operator")
    assert await fra.data(image) == data
    (key,) = cache.files()
    assert cache.path(key).stat().st_blocks * 512 < len(data) / 4
    assert (cache.sha512(key), cache.hits(key)) == (hashlib.sha512(data).hexdigest(), 0)
    cache.discard_damaged(key)
    assert cache.peek(key) is None
    await cached(fra, image)
    assert cache.path(key).read_bytes() == data


@pytest.mark.slow
async def test_what_is_known_of_a_location_is_checked(fra, ams):
    image, cache = await remote(fra, ams, b"data"), fra.gateway.blobs.cache
    (location,) = fra.gateway.db.catalogue.get(fra.gateway.store.read(), image["id"])["locations"]
    for unknown in (["sha512"], ["sha512", "md5"], ["sha512", "md5", "size"]):
        vague = location | dict.fromkeys(unknown)
        await cache.open(image["id"], [vague])
        for at in (vague, location):
            assert (await cache.open(image["id"], [at])).read_bytes() == b"data"
        with pytest.raises(WrongData, match="md5"):
            await cache.open(image["id"], [vague | {"md5": "0" * 32}])
    assert expected_of(image["id"], [location | {"key": str(uuid4())}]).size == 4
    for key in ("", "..", "../x", "incoming", "a?b", "x" * 171):
        with pytest.raises(DataUnavailable, match="key"):
            await cache.open(image["id"], [location | {"key": key}])


@pytest.mark.release
async def test_an_image_crosses_the_link_once_for_three_gateways(cluster, tmp_path):
    async with (
        ams_of(tmp_path, cluster) as ams,
        group(tmp_path / "fra", registry=cluster, shutdown_grace_s=0.1, **QUICK) as fra,
        Link(ams) as link,
    ):
        first, second = [await ams.create_active(DATA) for _ in range(2)]
        for name in "abc":
            link.lead(fra.gateway(name))
            await wait_until_active(fra[name], second)
        assert await asyncio.gather(*(fra[name].data(first) for name in "abc" * 3)) == [DATA] * 9
        assert link.bytes < 1.1 * len(DATA)

        # The gateway that fetches for all dies during an outage.
        dying = fetcher(second["id"], list("abc"))
        link.bytes, link.down_at = 0, 0.8 * len(DATA)
        downloads = asyncio.gather(*(fra[name].data(second) for name in "abc" if name != dying))
        await link.outage()
        caches = [fra.gateway(name).machine.blobs.cache for name in "abc"]
        await until(lambda: all(f.received > len(DATA) / 4 for c in caches for f in c.fetching().values()), "bytes")
        await fra.crash(dying)
        link.down_at = 1.7 * len(DATA)
        assert await downloads == [DATA] * 2
