"""Imports between zones continue by themselves after an outage, with what has arrived."""

import asyncio
import contextlib
import itertools

import aiohttp
import pytest

from chaos.cluster.tcp_proxy import Link
from tests.harness.copies.transfers import COPY, NOISE, Gate, known_to, received
from tests.harness.gateway import WAIT_S, until
from tests.harness.group import group
from tests.harness.images_api.imports import DIRECT, imported, job_is_over, last_message, staged, start
from tests.harness.recovery_site import FILES, SingleZone
from tests.harness.sizes import MIB
from tests.harness.stores.entries import DEDUPLICATED
from zonegw.blobs.remote import orders
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.remote.protocol import DATA_PATH, IMAGE_HEADER, OFFSET_HEADER, TRANSFER_HEADER
from zonegw.errors import DataUnavailable
from zonegw.imports import job_steps, runner
from zonegw.stores.interface import mint_key

pytestmark = pytest.mark.slow

TO_AMS = {"stores": ["ams"]}
# The transfer gives up, and leaves the waiting to the import.
LONG_OUTAGE = {"fetch_outage_max_s": 0.2, "fetch_attempts_max": 1}


class Zones:
    """The zones fra and ams, whose links to each other a test can slow down and break."""

    def __init__(self, fra, ams):
        self.sites = {"fra": fra, "ams": ams}

    @property
    def fra(self):
        return self.sites["fra"].clients

    @property
    def ams(self):
        return self.sites["ams"].clients

    async def begin(self, way, data=NOISE, **more):
        """Start an import from fra into ams. Return the zone that runs it, and the image."""
        image = await (staged(self.fra, data) if way == "upload" else known_to(self.ams, self.fra, data))
        await self.ams.seen(image)
        name = "ams" if way == "pull" else "fra"
        body = (DIRECT if way == "upload" else COPY) | TO_AMS | more
        assert await start(self.sites[name].clients, image, body) == 202
        return self.sites[name], image

    async def break_during(self, way, **more):
        """Start an import from fra into ams, and break the links when half of the data have arrived."""
        before = received(self.ams)
        self.throttle(MIB)
        site, image = await self.begin(way, **more)
        await until(lambda: received(self.ams) - before > len(NOISE) / 2, "half of the data")
        await self.cut()
        return site, image

    def throttle(self, bytes_per_s):
        for site in self.sites.values():
            for direction in site.link.directions.values():
                direction.bytes_per_s = bytes_per_s

    async def cut(self):
        await asyncio.gather(*(site.link.disable() for site in self.sites.values()))
        self.throttle(None)

    async def heal(self):
        await asyncio.gather(*(site.link.enable() for site in self.sites.values()))

    async def heal_late(self):
        """Heal the links when the receiver has noticed the outage too, and has ended its order."""
        await until(lambda: not self.ams.gateway.machine.orders._tasks, "the end of the order")
        await self.heal()

    async def assert_completes(self, site, image):
        await until(lambda: job_is_over(site.clients, image), "the import")
        tasks = (await site.clients.get(f"{image['self']}/tasks"))["tasks"]
        assert [(task["status"], task["message"]) for task in tasks] == [("success", "")]
        assert not (await site.clients.get(image["self"]))["os_glance_failed_import"]
        await until(lambda: "ams" in {place["zone"] for place in self.ams.known(image)["locations"]}, "the location")
        assert await self.ams.data(image) == NOISE


@pytest.fixture
def zones_with(tmp_path, cluster, monkeypatch):
    monkeypatch.setattr(runner, "PROGRESS_S", 0.05)

    @contextlib.asynccontextmanager
    async def zones_with(store=FILES, **limits):
        async with contextlib.AsyncExitStack() as stack:
            http = await stack.enter_async_context(aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(WAIT_S)))
            sites = [SingleZone(tmp_path / name, name, cluster, http, store, limits) for name in ("fra", "ams")]
            for site in sites:
                stack.push_async_callback(site.close)
                await site.set_up()
                await site.clients.drained()
            for site in sites:
                await site.role.sync.zones.refresh()
            yield Zones(*sites)

    return zones_with


async def shows(site, image, text):
    """Wait until the image's import is running, and its message has this text. Return the message."""

    def job():
        return site.role.activity.jobs.latest_committed(image["id"])

    await until(lambda: text in job().progress or job().done, f"the message {text!r}")
    [task] = (await site.clients.get(f"{image['self']}/tasks"))["tasks"]
    assert task["status"] == "processing", task["message"]
    return task["message"]


def count_writes(zone, monkeypatch):
    """Return a list that gets an entry whenever the zone begins to store data for another zone."""
    uploads = zone.gateway.copies.remote_uploads
    accept = uploads.accept
    writes = []
    monkeypatch.setattr(uploads, "accept", lambda *args, **options: writes.append(args) or accept(*args, **options))
    return writes


@pytest.mark.parametrize(
    "store", [FILES, pytest.param(DEDUPLICATED, marks=pytest.mark.release)], ids=["plain", "dedup"]
)
@pytest.mark.parametrize("way", ["pull", "order", "upload"])
async def test_an_import_outlasts_a_long_outage_and_keeps_what_has_arrived(zones_with, way, store):
    async with zones_with(store, **LONG_OUTAGE) as zones:
        site, image = await zones.break_during(way)
        assert "zone" in await shows(site, image, "waiting to continue")
        await zones.heal_late()
        await zones.assert_completes(site, image)
        assert received(zones.ams) < 1.1 * len(NOISE)


async def test_an_order_goes_on_writing_after_a_short_outage_and_shows_how_far_it_is(zones_with, monkeypatch):
    async with zones_with(fetch_idle_max_s=2) as zones:
        writes = count_writes(zones.ams, monkeypatch)
        site, image = await zones.break_during("order")
        message = await shows(site, image, "%, waiting for zone ams")
        assert message.startswith("writing to store ams: ")
        assert ": 0 %" not in message
        await zones.heal()
        await zones.assert_completes(site, image)
        assert len(writes) == 1


@pytest.mark.release
@pytest.mark.parametrize("restarted", ["fra", "ams"])
@pytest.mark.parametrize("way", ["pull", "order", "upload"])
async def test_an_import_keeps_what_has_arrived_when_either_gateway_restarts(zones_with, way, restarted):
    async with zones_with() as zones:
        site, image = await zones.break_during(way)
        received_before = received(zones.ams) if restarted == "ams" else 0
        await zones.sites[restarted].stop()
        await zones.sites[restarted].start()
        await zones.heal()
        await zones.assert_completes(site, image)
        assert received_before + received(zones.ams) < 1.1 * len(NOISE)


@pytest.mark.parametrize("way", ["pull", "order"])
async def test_an_import_is_given_up_after_its_bound_and_the_next_one_resumes(zones_with, way):
    async with zones_with(import_outage_max_s=0.5, **LONG_OUTAGE) as zones:
        site, image = await zones.break_during(way)
        await until(lambda: job_is_over(site.clients, image), "the import to fail")
        assert "0.5 s without progress (limits.import_outage_max_s)" in await last_message(site.clients, image)
        assert (await site.clients.get(image["self"]))["os_glance_failed_import"] == "ams"
        await zones.heal_late()
        assert not (await imported(site.clients, image, COPY | TO_AMS))["os_glance_failed_import"]
        assert received(zones.ams) < 1.1 * len(NOISE)


@pytest.mark.parametrize("limits", [{}, LONG_OUTAGE], ids=["short", "long"])
async def test_a_waiting_import_leaves_its_slot_to_others_and_ends_with_its_image(zones_with, limits):
    second_store = '[[stores]]\nname = "second"\ntype = "filesystem"\ndirectory = "second"\n'
    async with zones_with(FILES + second_store, imports_running_max=1, fetch_idle_max_s=1, **limits) as zones:
        _, waiting = await zones.break_during("order")
        local = await zones.fra.create_active(b"data")
        assert not (await imported(zones.fra, local, COPY | {"stores": ["fra.second"]}))["os_glance_failed_import"]
        assert not job_is_over(zones.fra, waiting)
        assert await zones.fra.status("DELETE", waiting["self"]) == 204
        await until(lambda: not zones.fra.gateway.blobs.ingest.transfers.imports, "the import to end")


async def test_an_import_waits_until_the_registry_has_accepted_the_copy_of_another_zones_image(zones_with):
    async with zones_with(registry_wait_max_s=0.3, heartbeat_interval_s=60) as zones:
        gate = Gate(zones.ams, MIB)
        site, image = await zones.begin("pull")
        await gate.is_reached.wait()
        for direction in site.uplink.directions.values():
            direction.swallowing = True
        gate.is_open.set()
        await shows(site, image, "waiting to continue")
        for direction in site.uplink.directions.values():
            direction.swallowing = False
        await site.uplink.end_connections(lambda _: True)
        await zones.assert_completes(site, image)
        await zones.fra.seen(image, stores={"fra", "ams"})


async def test_an_optional_store_is_waited_for_only_once_it_has_received_data(zones_with):
    both = {"stores": ["fra", "ams"], "all_stores_must_succeed": False}
    async with zones_with(**LONG_OUTAGE) as zones:
        site, image = await zones.break_during("upload", **both)
        await shows(site, image, "waiting to continue")
        assert (await zones.fra.get(image["self"]))["status"] == "active"
        skipping = await imported(zones.fra, await staged(zones.fra, b"data"), DIRECT | both)
        assert (skipping["status"], skipping["os_glance_failed_import"]) == ("active", "ams")
        await zones.heal()
        await zones.assert_completes(site, image)


async def test_a_zone_that_cannot_connect_to_the_source_gets_an_upload(zones_with):
    async with zones_with() as zones:
        await zones.sites["fra"].link.disable()
        await zones.assert_completes(*await zones.begin("order"))


async def test_an_order_that_accepts_no_status_is_refused_and_the_data_are_uploaded(zones_with, monkeypatch):
    request = InterzoneClient._request

    def without_accept(client, zone, method, url, **options):
        headers = {name: value for name, value in options.pop("headers", {}).items() if value != orders.CONTENT_TYPE}
        return request(client, zone, method, url, headers=headers, **options)

    monkeypatch.setattr(InterzoneClient, "_request", without_accept)
    async with zones_with() as zones:
        site, image = await zones.begin("order")
        await zones.assert_completes(site, image)
        assert not zones.ams.gateway.machine.orders._orders
        assert received(zones.ams) < 1.1 * len(NOISE)


async def test_an_upload_that_claims_data_which_were_not_kept_is_refused(zones_with):
    async with zones_with() as zones:
        image = await zones.fra.create()
        client = zones.fra.gateway.machine.blobs.link.client
        valid = {IMAGE_HEADER: image["id"], TRANSFER_HEADER: "../x", OFFSET_HEADER: "0"}
        for wrong, status in [({OFFSET_HEADER: "5"}, 503), ({OFFSET_HEADER: "-1"}, 400), ({IMAGE_HEADER: "../x"}, 400)]:
            url = f"{client.endpoints('ams')[0]}{DATA_PATH}/{mint_key()}"
            assert (await client._request_short("ams", "PUT", url, data=b"data", headers=valid | wrong))[0] == status
        with pytest.raises(DataUnavailable, match="did not fetch"):
            await client.order("ams", mint_key(), image["id"], None, lambda _: None)


class Balancer(Link):
    """A link that gives each connection to the next of `upstreams`."""

    upstreams = None
    upstream = property(lambda self: next(self.upstreams), lambda self, value: None)


@pytest.mark.release
async def test_an_order_to_a_group_behind_a_balancer_outlasts_an_outage_and_a_change_of_leader(tmp_path, cluster, fra):
    image = await fra.create_active(NOISE)
    await fra.drained()
    async with group(tmp_path / "ams", registry=cluster, zone="ams") as zone:
        roles = [zone.gateway(name).roles for name in "abc"]
        await until(lambda: all(role.current.sync.zones.endpoints("fra") for role in roles), "the zone fra")
        await fra.gateway.sync.zones.refresh()
        balancer = Balancer("ams", "", "127.0.0.1:0")
        addresses = [role.current.db.config.advertise.removeprefix("https://") for role in roles]
        balancer.upstreams = itertools.repeat(addresses[0])
        await balancer.enable()
        fra.gateway.machine.blobs.link.client.endpoints = lambda _: [f"https://{balancer.listen}"]
        gate = Gate(zone["a"], MIB)
        try:
            assert await start(fra, image, COPY | TO_AMS) == 202
            await gate.is_reached.wait()
            await balancer.disable()
            await zone.command("a", "leader", "transfer", "b")
            balancer.upstreams = itertools.cycle(reversed(addresses))
            await balancer.enable()
            gate.is_open.set()
            await until(lambda: job_is_over(fra, image), "the import")
        finally:
            await balancer.disable()
        await fra.seen(image, stores={"fra", "ams"})
        assert fra.gateway.machine.traffic.sent["ams"] < 1.01 * len(NOISE)


async def test_crashes_while_an_import_waits_do_not_use_up_its_attempts(zones_with, monkeypatch):
    monkeypatch.setattr(job_steps.JobSteps, "_pause", lambda *_: {})  # each stop leaves the job as a crash does
    async with zones_with(**LONG_OUTAGE, import_starts_max=2) as zones:
        site, image = await zones.break_during("upload")

        def steps_of_job():
            return site.role.activity.jobs.latest_committed(image["id"]).steps

        for _ in range(3):
            await shows(site, image, "waiting to continue")
            steps = steps_of_job()
            await site.stop()
            await site.start()
            await until(lambda before=steps: steps_of_job() > before + 1, "the next attempt")
        await zones.heal()
        await zones.assert_completes(site, image)
