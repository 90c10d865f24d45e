"""When the report by server calls a store verified, and when a gateway says that its scrub is too slow."""

import asyncio
import random
import shutil

import pytest

from raftreg.service.pacing import UNPACED
from raftreg.state.servers.rows import NO_DOUBTS
from tests.harness.copies.replication import QUICK, ams_with, backed_up, errors, reported
from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.registry import until as until_registry
from tests.harness.stores.buckets import in_s3, s3
from tests.harness.stores.entries import in_files
from zonegw.blobs import checks, scrub, scrub_report
from zonegw.copies import health_report

__all__ = ["ams_with", "in_s3", "s3"]  # fixtures

pytestmark = pytest.mark.slow
DAY_US = 86_400_000_000


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(scrub, "POLL_S", 0.02)
    monkeypatch.setattr(scrub, "_STORE_WAIT_S", 0)
    monkeypatch.setattr(scrub_report, "_PACE", UNPACED)
    monkeypatch.setattr(health_report, "_POLL_S", 0.02)


@pytest.fixture
async def fra(tmp_path, cluster):
    """It deduplicates, so that a server's second copy comes by lists of chunks."""
    async with running(tmp_path / "fra", registry=cluster, more=in_files(deduplicate=True), **QUICK) as zone:
        await zone.drained()
        yield zone


async def ended(role, since_us=0):
    def is_over(over):
        return over.position()["began_us"] >= since_us and over.position()["after"] is None

    await until(lambda: all(map(is_over, role.blobs.scrub._own_passes())), "the end of the scrub")


async def scrubbed(role):
    """Returns when the pass over the store `default` began."""
    await until(lambda: role.db.feed_state.has_caught_up or not role.store.is_writable, "the catalogue")
    now_us = role.db.now_us()
    await role.blobs.scrub.begin()
    await ended(role, now_us)
    return role.blobs.scrub._own_passes()[-1].position()["began_us"]


async def reports(client, verified_at):
    async def is_so():
        (server,) = (await client.servers())["servers"]
        return server["scrubs"] == [{"zone": "ams", "store": "default", "verified_at": verified_at}]

    await until_registry(is_so, 30)


@pytest.mark.release
async def test_the_report_has_the_beginning_of_the_pass_until_the_zones_database_is_lost(
    tmp_path, cluster, client, fra, ams_with
):
    async with ams_with(stores := in_files(deduplicate=True)) as ams:
        await backed_up(client, fra)
        await reports(client, None)
        await reports(client, began_us := await scrubbed(ams.gateway))
        await client.set_doubts("ams", NO_DOUBTS)  # as in an older backup of the registry
        await cluster.stop_all()
        await ams.wait_degraded()
        for name in cluster.configs:
            await cluster.start(name)
        await reports(client, began_us)
    await client.set_doubts("ams", NO_DOUBTS)
    async with ams_with(stores):
        await reports(client, began_us)
    shutil.rmtree(tmp_path / "ams/data")
    async with ams_with(stores):
        await reports(client, None)


@pytest.mark.needs("weed")
@pytest.mark.parametrize("deduplicate", [False, True])
@pytest.mark.release
async def test_a_bucket_that_is_skipped_or_refuses_a_part_of_a_pass_is_not_verified(
    tmp_path, client, fra, ams_with, in_s3, s3, monkeypatch, deduplicate
):
    stores, stopped = await in_s3(deduplicate=deduplicate), asyncio.Event()
    async with ams_with(f"{stores}\n[scrub]\nobject_stores = false\n") as ams:
        await backed_up(client, fra)
        await scrubbed(ams.gateway)
        assert "default" not in ams.gateway.blobs.verified.of_zone()
    async with ams_with(stores) as ams:
        await reports(client, began_us := await scrubbed(ams.gateway))

    async def stop(_scrub, over, _position):
        if "default" in over.stores:
            stopped.set()
            await asyncio.Event().wait()

    shutil.copy(s3.key_file, wrong := tmp_path / "wrong")
    wrong.write_text("wrong")
    with monkeypatch.context() as patch:
        patch.setattr(scrub, "_SAVE_US", 0)
        patch.setattr(scrub.Scrub, "_check_listed", stop)
        async with ams_with(stores.replace(str(s3.key_file), str(wrong))) as ams:
            await ams.gateway.blobs.scrub.begin()
            await stopped.wait()
    async with ams_with(stores) as ams:
        await ended(ams.gateway, began_us + 1)
        assert ams.gateway.blobs.verified.of_zone()["default"] == began_us


async def test_a_disk_that_is_not_mounted_is_not_verified_unless_it_returns_in_time(
    tmp_path, client, fra, ams_with, monkeypatch, caplog
):
    async with ams_with(in_files(deduplicate=True)) as ams:
        await backed_up(client, fra)
        (directory := tmp_path / "ams/default").rename(tmp_path / "disk")
        directory.mkdir()
        await scrubbed(ams.gateway)
        assert (ams.gateway.blobs.verified.of_zone(), ams.gateway.blobs.scrub.trust("default").scrubbed_us) == ({}, 0)
        monkeypatch.setattr(scrub, "_STORE_WAIT_S", 600)
        caplog.clear()
        waiting = asyncio.create_task(scrubbed(ams.gateway))
        await until(lambda: "in store default has failed" in caplog.text, "a failed check")
        (tmp_path / "disk").rename(directory)
        await reports(client, await waiting)


async def test_a_pass_without_the_catalogue_verifies_nothing(zone):
    await zone.gateway.blobs.scrub.begin()
    await ended(zone.gateway, 1)
    assert zone.gateway.blobs.verified.of_zone() == {}


@pytest.mark.release
@pytest.mark.usefixtures("ams_with")
async def test_a_group_reports_the_oldest_pass_of_all_its_gateways(tmp_path, cluster, client, fra):
    async with group(tmp_path / "ams", registry=cluster, zone="ams", **QUICK) as ams:
        await backed_up(client, fra)
        began_us = {name: await scrubbed(ams.gateway(name).roles.current) for name in "ab"}
        assert ams.gateway("a").roles.current.blobs.verified.of_zone() == {}
        began_us["c"] = await scrubbed(ams.gateway("c").roles.current)
        await reports(client, began_us["a"])
        await scrubbed(ams.gateway("a").roles.current)
        await reports(client, began_us["b"])
        await ams.stop("b")
        await client.set_doubts("ams", NO_DOUBTS)
        await ams.start("b")
        await ams.elect("c")
        await reports(client, began_us["b"])
        await ams.add("d")
        await reports(client, None)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["files", pytest.param("s3", marks=pytest.mark.needs("weed"))])
@pytest.mark.parametrize("deduplicate", [False, True])
async def test_the_needed_throughput_is_known_before_any_pass_and_is_what_a_pass_reads(
    client, fra, ams_with, request, kind, deduplicate
):
    stores = in_files(deduplicate=deduplicate)
    if kind == "s3":
        stores = await request.getfixturevalue("in_s3")(deduplicate=deduplicate)
    async with ams_with(f"{stores}\n[scrub]\nperiod_h = 1\nbytes_per_s = 10\n") as ams:
        assert "scrub throughput" not in errors(ams)
        for count in (1, 2):
            await fra.create_active(random.Random(0).randbytes(3_000_000), image_type="backup", instance_uuid="server")
            await reported(client, count)
    async with ams_with(f"{stores}\n[scrub]\nperiod_h = 1\nbytes_per_s = 10\n") as ams:
        await until(lambda: "scrub throughput" in errors(ams), "the error")
        needed = ams.gateway.status.figures()["data_scrub_needed_bytes_per_s"]
        assert f"needs {needed} bytes/s" in errors(ams)["scrub throughput"]
    async with ams_with(stores) as ams:
        await scrubbed(ams.gateway)
        assert "scrub throughput" not in errors(ams)
        read_bytes = sum(over.position()["read_bytes"] for over in ams.gateway.blobs.scrub._own_passes())
        assert needed * 3600 == pytest.approx(read_bytes, rel=0.05)


async def test_a_pass_that_is_slower_than_configured_is_reported_early_in_its_period(tmp_path, monkeypatch):
    responds = asyncio.Event()
    monkeypatch.setattr(checks.Findings, "pace", lambda *_: responds.wait())
    async with running(tmp_path) as zone:
        passes = zone.gateway.blobs.scrub
        await zone.create_active(b"data")
        await passes.begin()
        await until(lambda: passes._disks.position()["began_us"], "the pass")
        assert "scrub throughput" not in errors(zone)
        monkeypatch.setattr(passes, "_now_us", lambda: zone.gateway.db.now_us() + 4 * DAY_US)
        await until(lambda: "has averaged 0 in this pass" in errors(zone).get("scrub throughput", ""), "the error")
        responds.set()
        await until(lambda: "scrub throughput" not in errors(zone), "the end of the pass")
