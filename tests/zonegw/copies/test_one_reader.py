"""All that read data of other zones behave alike: against a slow, a breaking, a silent and a lying source.

Zone ams reads. Zone fra has the data and the fault, behind a relay; in some tests zone lon has them too.
"""

import asyncio
import contextlib
import random
import shutil

import aiohttp
import pytest

from tests.harness import registry
from tests.harness.copies.transfers import COPY, received
from tests.harness.gateway import FORMATS, running, until
from tests.harness.images_api.imports import imported
from tests.harness.sizes import MIB
from tests.harness.stores.data_files import files
from tests.harness.stores.entries import DEDUPLICATED, entry
from tests.harness.stores.kinds import NEEDS
from tests.harness.stores.s3_servers import seaweed
from tests.harness.stores.streams import pieces
from tests.harness.uploads import ALICE
from zonegw.blobs.dedup.known import ChunkIndex
from zonegw.errors import DataUnavailable, StorageFull
from zonegw.stores.interface import mint_key

pytestmark = pytest.mark.slow
RARER_CALLERS = ("download_past_the_cache", "copy", "push", "repair")
DATA = random.Random(54).randbytes(2 * MIB)
QUICK = {"retry_delay_min_s": 0.01, "retry_delay_max_s": 0.05, "data_chunk_bytes": 1 << 16, "shutdown_grace_s": 0.1}


class Relay:
    """In front of a zone. A connection gets its answers after `delay_s`, and breaks after `breaks_after` bytes."""

    def __init__(self, zone):
        self.target = zone.gateway.listeners.interzone_address
        self.delay_s, self.breaks_after, self.connections, self.tasks = 0, 1 << 60, 0, set()

    async def serve(self, reader, writer):
        self.connections += 1
        self.tasks.add(asyncio.current_task())
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            await asyncio.sleep(self.delay_s)
            far_reader, far_writer = await asyncio.open_connection(*self.target)
            with contextlib.closing(far_writer):
                await asyncio.gather(self.copy(reader, far_writer), self.copy(far_reader, writer))

    async def copy(self, reader, writer):
        passed = 0
        with contextlib.closing(writer):
            while (piece := await reader.read(1 << 14)) and (passed := passed + len(piece)) < self.breaks_after:
                writer.write(piece)
                await asyncio.sleep(0.001)

    async def set(self, **faults):
        """They hold for the next request, which needs a new connection."""
        vars(self).update(faults, connections=0)
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks)
        await asyncio.sleep(0.05)


class Cloud:
    def __init__(self, caller, fra, ams, lon, relay):
        self.caller, self.fra, self.ams, self.lon, self.relay = caller, fra, ams, lon, relay

    async def image(self, data=DATA, made=None, **attributes):
        """One that the caller lacks. For repair, ams has had it."""
        image, zones = made or await self.fra.create_active(data, **attributes), {"fra"}
        for zone in filter(None, (self.lon, self.ams if self.caller == "repair" else None)):
            await zone.seen(image, stores=zones)
            await zone.gateway.copies.copier.ensure_copy(image["id"])
            zones.add(zone.gateway.config.zone)
        for zone in (self.fra, self.ams):
            await zone.seen(image, stores=zones)
            await zone.drained()
        return image

    async def read(self, image):
        """The data as the caller gets them, or None after a visible failure. `cost` is what crossed the link."""
        before = received(self.ams)
        try:
            return await getattr(self, self.caller)(image)
        except (aiohttp.ClientPayloadError, DataUnavailable):
            return None
        finally:
            self.cost = received(self.ams) - before

    async def download(self, image):
        async with self.ams.ask("GET", image["file"]) as answer:
            return await answer.read() if answer.status == 200 else None

    download_past_the_cache = download

    async def copy(self, image, asked=None):
        if (await imported(asked or self.ams, image, COPY | {"stores": ["ams"]}))["os_glance_failed_import"]:
            return None
        return await self.stored(image)

    async def push(self, image):
        return await self.copy(image, self.fra)

    async def rule(self, image):
        await self.ams.gateway.copies.copier.ensure_copy(image["id"])
        return await self.stored(image)

    async def repair(self, image):
        gateway = self.ams.gateway
        (key,) = [at["key"] for at in self.ams.known(image)["locations"] if at["zone"] == "ams"]
        for file in files(self.ams):
            if file.name.startswith(key):
                file.unlink()
        await gateway.store.writer(gateway.copies.lost_data.check)
        return None if gateway.copies.lost_data.count else await self.stored(image)

    async def stored(self, image):
        def here():
            return [at for at in self.ams.known(image)["locations"] if (at["zone"], at["status"]) == ("ams", "active")]

        await until(here, "the location")
        data = await self.ams.gateway.blobs.reader.find(here()[0])
        return b"".join([piece async for piece in data.whole(MIB)])


@pytest.fixture(params=["download", "rule", *(pytest.param(name, marks=pytest.mark.release) for name in RARER_CALLERS)])
def caller(request):
    return request.param


@pytest.fixture
def cloud_with(tmp_path, caller, monkeypatch):
    monkeypatch.setitem(registry.GATEWAYS, "lon-1", "lon")

    @contextlib.asynccontextmanager
    async def cloud_with(more="", of_fra="", has_lon=False, **limits):
        limits |= QUICK | ({"data_cache_max_bytes": 1000} if caller == "download_past_the_cache" else {})
        async with contextlib.AsyncExitStack() as stack:
            cluster = await stack.enter_async_context(registry.registry(tmp_path))

            def start(name, **options):
                return stack.enter_async_context(running(tmp_path / name, registry=cluster, zone=name, **options))

            fra, ams = await start("fra", more=of_fra, **QUICK), await start("ams", more=more, **limits)
            lon = await start("lon", **QUICK) if has_lon else None
            zones = list(filter(None, (fra, ams, lon)))
            for zone in zones:
                await zone.drained()
            for zone in zones:
                await zone.gateway.sync.zones.refresh()
            relay, link = Relay(fra), ams.gateway.machine.blobs.link.client
            server = await asyncio.start_server(relay.serve, "127.0.0.1", 0)
            stack.callback(server.close)
            stack.push_async_callback(relay.set)
            url, known = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}", link.endpoints
            link.endpoints = lambda zone: [url] if zone == "fra" else known(zone)
            yield Cloud(caller, fra, ams, lon, relay)

    return cloud_with


def on_simulated_time(zone):
    """Returns a list with the seconds for which the zone's bandwidth limit has made transfers wait."""
    bandwidth, now = zone.gateway.machine.blobs.link.bandwidth, [0.0]

    async def sleep(seconds):
        now[0] += seconds
        await asyncio.sleep(0)

    bandwidth._clock, bandwidth._sleep, bandwidth._free_at = lambda: now[0], sleep, 0.0
    return now


async def test_the_bandwidth_limit_is_kept(cloud_with):
    async with cloud_with(f"[cache]\nbandwidth_max_bytes_per_s = {MIB // 4}\n") as cloud:
        waited_s = on_simulated_time(cloud.ams)
        image = await cloud.image()
        before_s = waited_s[0]
        assert await cloud.read(image) == DATA
        assert 7 < waited_s[0] - before_s < 9


async def test_a_slow_source_is_waited_for_if_no_other_has_the_data(cloud_with):
    async with cloud_with(has_lon=True, store_probe_max_s=0.1, fetch_idle_max_s=60) as cloud:
        image = await cloud.image()
        await cloud.lon.close()
        await cloud.relay.set(delay_s=0.4)
        assert await cloud.read(image) == DATA
        assert cloud.relay.connections == 2 or cloud.caller == "repair"  # which may have found fra slow before


async def test_a_source_that_breaks_again_and_again_costs_each_byte_once(cloud_with):
    async with cloud_with() as cloud:
        image = await cloud.image()
        await cloud.relay.set(breaks_after=400_000)
        assert await cloud.read(image) == DATA
        assert cloud.relay.connections > 4
        assert cloud.cost < 1.01 * len(DATA)


async def test_a_silent_source_is_left_soon_and_then_asked_last(cloud_with):
    async with cloud_with(has_lon=True, fetch_idle_max_s=600) as cloud:
        images = [await cloud.image(DATA[:1000]) for _ in range(3)]
        cloud.ams.gateway.machine.blobs.link._demoted_until.clear()  # a busy machine may have made a zone slow
        await cloud.relay.set(delay_s=600)
        assert [await cloud.read(image) for image in images] == [DATA[:1000]] * 3
        assert cloud.relay.connections == 1


async def test_the_only_source_is_not_asked_again_right_after_its_silence(cloud_with, caller):
    async with cloud_with(fetch_idle_max_s=1, zone_away_keep_s=600, import_outage_max_s=0.001) as cloud:
        first, second = [await cloud.image(DATA[:1000]) for _ in range(2)]
        await cloud.relay.set(delay_s=600)
        # The source of a push can still send the data itself.
        assert [await cloud.read(first), await cloud.read(second)] == [DATA[:1000] if caller == "push" else None] * 2
        # An order shows that its zone is back, so each order asks that zone.
        assert cloud.relay.connections == (2 if caller == "push" else 1)


@pytest.mark.parametrize("has_lon", [False, True], ids=["alone", "beside an honest one"])
async def test_the_bytes_of_a_lying_source_are_never_taken(cloud_with, monkeypatch, caller, has_lon):
    async with cloud_with(has_lon=has_lon) as cloud:
        monkeypatch.setattr(
            cloud.fra.gateway.blobs.reader, "_in_zone", lambda source: source.data
        )  # it verifies nothing
        image = await cloud.image()
        cloud.ams.gateway.machine.blobs.link._demoted_until.clear()
        files(cloud.fra)[0].write_bytes(DATA[:MIB] + b"lie" + DATA[MIB + 3 :])
        first = await cloud.read(image)
        if not has_lon:
            assert first is None
            await until(lambda: not files(cloud.ams) and not cloud.ams.gateway.blobs.cache.files(), "nothing to stay")
        elif first != DATA:  # bytes that a client has got, and the key of an order, are used up
            assert (first, caller in ("download", "download_past_the_cache", "push")) == (None, True)
            assert await cloud.read(image) == DATA


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with seaweed(tmp_path_factory.mktemp("weed")) as server:
        yield server


@pytest.mark.needs(NEEDS["seaweed"])
@pytest.mark.parametrize("is_adopted", [False, True], ids=["uploaded", "adopted"])
async def test_a_shared_store_serves_without_its_gateway(cloud_with, s3, is_adopted):
    await s3.ask("PUT", bucket := f"images-{mint_key()}")
    shared, own = (entry("s3", s3, bucket, name="default", zone=zone) for zone in ("fra", None))
    async with cloud_with(shared, of_fra=own) as cloud:
        made, gateway = await cloud.fra.create(**FORMATS) if is_adopted else None, cloud.fra.gateway
        if made:
            await gateway.blobs.own_stores.get("default").write(made["id"], pieces(DATA), len(DATA))
            await gateway.data.image_data.adopt(ALICE, made["id"], "default", made["id"], is_borrowed=True)
        image = await cloud.image(made=made)
        await cloud.relay.set(breaks_after=0)
        assert await cloud.read(image) == DATA
        assert (cloud.relay.connections, cloud.cost) == (0, 0)


def backup(day):
    return b"".join(DATA[n << 18 : n + 1 << 18] + (b"changed" if n < day else b"") for n in range(8))


async def test_only_the_missing_chunks_of_a_backup_cross_the_link(cloud_with):
    async with cloud_with(DEDUPLICATED) as cloud:
        await cloud.rule(await cloud.image(backup(0), instance_uuid="server"))
        assert await cloud.read(await cloud.image(backup(1), instance_uuid="server")) == backup(1)
        assert 0 < cloud.cost < 0.05 * len(DATA)


@pytest.mark.release
@pytest.mark.parametrize("caller", ["download"])
@pytest.mark.parametrize("fault", ["hangs", "fails"])
@pytest.mark.parametrize("method", ["add_parent", "has", "read"])
async def test_a_download_does_not_need_the_store_of_its_own_zone(cloud_with, monkeypatch, method, fault):
    async def broken(*_):
        await asyncio.sleep(600 if fault == "hangs" else 0)
        raise StorageFull("the disk is full")

    async with cloud_with(DEDUPLICATED, fetch_idle_max_s=2) as cloud:
        await cloud.rule(await cloud.image(backup(0), instance_uuid="server"))
        monkeypatch.setattr(ChunkIndex, method, broken)
        assert await cloud.read(await cloud.image(backup(1), instance_uuid="server")) == backup(1)
        assert cloud.cost > 0.8 * len(DATA)


@pytest.mark.parametrize("loses", ["store", "store and database"])
@pytest.mark.release
async def test_a_zone_gets_seven_like_backups_back_for_little_more_than_they_take(tmp_path, cluster, fra, loses):
    async with running(tmp_path / "ams", zone="ams", registry=cluster, more=DEDUPLICATED) as ams:
        await ams.drained()
        images = [await ams.create_active(backup(day), instance_uuid="server") for day in range(7)]
        await fra.seen(images[-1], status="active")
        await fra.gateway.sync.zones.refresh()
        for image in images:
            await fra.gateway.copies.copier.ensure_copy(image["id"])
            await ams.seen(image, stores={"fra", "ams"})
        taken = sum(file.stat().st_size for file in files(ams))
        lost = files(ams)
    for file in lost:
        file.unlink()
    if loses != "store":
        shutil.rmtree(tmp_path / "ams/data")
    async with running(tmp_path / "ams", zone="ams", registry=cluster, more=DEDUPLICATED, lost_data_retry_s=0.1) as ams:
        await until(lambda: sum(file.name.endswith(".manifest") for file in files(ams)) == 7, "the repair")
        await until(lambda: not ams.gateway.copies.lost_data.count, "its end")
        print(f"{received(ams)} bytes crossed the link for {taken}")
        assert taken < 1.3 * len(DATA)
        assert received(ams) < 1.3 * taken
        await fra.close()
        assert [await ams.data(image) for image in images] == list(map(backup, range(7)))
