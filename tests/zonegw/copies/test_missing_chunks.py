"""Copies into a deduplicating store: only the missing chunks cross the link."""

import contextlib
import random

import pytest

from tests.harness.gateway import running, until
from tests.zonegw.copies.test_copier import COPY, MIB, NOISE, Gate, known_to, received
from tests.zonegw.imports.test_imports import files, imported, job_is_over, start
from zonegw.blobs.remote import chunk_lists, client

DEDUP = '[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "data/data"\ndeduplicate = true\n'
pytestmark = pytest.mark.slow


@pytest.fixture
def zone_of(tmp_path, cluster, monkeypatch):
    monkeypatch.setattr(chunk_lists, "PAGE_BYTES", MIB)

    @contextlib.asynccontextmanager
    async def zone_of(name, more=DEDUP):
        async with running(tmp_path / name, registry=cluster, zone=name, more=more) as zone:
            await zone.drained()
            yield zone

    return zone_of


def day(number):
    at = number * 700_000
    return NOISE[:at] + b"a change that moves the rest" + NOISE[at:] + bytes(MIB) + b"end"


async def cost(ams, fra, data, *, asked=None, user="alice", server="server"):
    """The bytes in both directions of one copy from fra to ams."""
    traffic = ams.gateway.machine.traffic
    image = await known_to(ams, fra, data, user=user, instance_uuid=server)
    await fra.gateway.sync.zones.refresh()
    before = received(ams) + traffic.sent.total()
    assert not (await imported(asked or ams, image, COPY | {"stores": ["ams"]}, user=user))["os_glance_failed_import"]
    await ams.seen(image, stores={"fra", "ams"})
    assert await ams.data(image, user=user) == data
    return received(ams) + traffic.sent.total() - before


@pytest.mark.parametrize("source", ["", DEDUP], ids=["whole", "deduplicated"])
async def test_a_further_day_costs_what_changed_but_never_builds_on_another_project(zone_of, source):
    async with zone_of("fra", source) as fra, zone_of("ams") as ams:
        assert len(NOISE) < await cost(ams, fra, day(0)) < 1.02 * len(NOISE)
        assert await cost(ams, fra, day(1)) < 0.02 * len(NOISE)
        assert await cost(ams, fra, day(2), asked=fra) < 0.02 * len(NOISE)
        assert await cost(ams, fra, day(2), user="bob") > len(NOISE)
        assert await cost(ams, fra, b"") == 0


async def test_a_restored_server_costs_what_changed_on_the_link_and_in_the_other_zone(zone_of):
    disks = [random.Random(number).randbytes(MIB) for number in range(5)]
    async with zone_of("fra", "") as fra, zone_of("ams") as ams:
        for number, disk in enumerate(disks):
            await cost(ams, fra, disk, server=f"server {number}")
        assert await cost(ams, fra, b"changed" + disks[0], server="restored") < MIB / 10
        await ams.create_active(b"changed" + disks[1], instance_uuid="restored here")
        assert ams.gateway.status.document()["dedup_stored_bytes"] < 5.2 * MIB
        assert await cost(ams, fra, disks[0], server="restored", user="bob") > MIB


async def test_damaged_chunks_and_missing_routes_only_cost_bytes(zone_of, monkeypatch):
    async with zone_of("fra", "") as fra, zone_of("ams") as ams:
        await cost(ams, fra, day(0))
        with max(files(ams), key=lambda file: file.stat().st_size).open("rb+") as pack:
            pack.seek(100_000)
            pack.write(b"damage")
        await cost(ams, fra, day(1))
        for path in ("CHUNKS_PATH", "RANGES_PATH", "ORDERS_PATH"):
            monkeypatch.setattr(client, path, "/not/in/earlier/releases")
        assert await cost(ams, fra, day(2)) > len(NOISE)
        assert await cost(ams, fra, day(3), asked=fra) > len(NOISE)


async def test_missing_chunks_cross_the_link_once_despite_a_restart(zone_of):
    chance, step = random.Random(2), MIB // 4
    data = b"".join(NOISE[at : at + step] + chance.randbytes(step) for at in range(0, 2 * MIB, step))
    async with zone_of("fra", "") as fra:
        async with zone_of("ams") as ams:
            await cost(ams, fra, NOISE)
            image, gate = await known_to(ams, fra, data), Gate(ams, 3 * MIB // 2)
            assert await start(ams, image, COPY) == 202
            await gate.is_reached.wait()
        async with zone_of("ams") as ams:
            await until(lambda: job_is_over(ams, image), "the copy")
            assert await ams.data(image) == data
            assert received(ams) < MIB
