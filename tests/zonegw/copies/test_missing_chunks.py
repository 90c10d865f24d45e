"""Copies into a deduplicating store: only the missing chunks cross the link."""

import random

import pytest

from tests.harness.copies.transfers import COPY, NOISE, Gate, day, known_to, measure_copy, received, zone_of
from tests.harness.gateway import until
from tests.harness.images_api.imports import job_is_over, start
from tests.harness.sizes import MIB
from tests.harness.stores.data_files import files
from tests.harness.stores.entries import DEDUPLICATED
from zonegw.blobs.remote import client

__all__ = ["zone_of"]  # a fixture

pytestmark = pytest.mark.release


@pytest.mark.parametrize("source", ["", DEDUPLICATED], ids=["whole", "deduplicated"])
async def test_a_further_day_costs_what_changed_but_never_builds_on_another_project(zone_of, source):
    async with zone_of("fra", source) as fra, zone_of("ams") as ams:
        assert len(NOISE) < await measure_copy(ams, fra, day(0)) < 1.02 * len(NOISE)
        assert await measure_copy(ams, fra, day(1)) < 0.02 * len(NOISE)
        assert await measure_copy(ams, fra, day(2), asked=fra) < 0.02 * len(NOISE)
        assert await measure_copy(ams, fra, day(2), user="bob") > len(NOISE)
        assert await measure_copy(ams, fra, b"") == 0


async def test_a_restored_server_costs_what_changed_on_the_link_and_in_the_other_zone(zone_of):
    disks = [random.Random(number).randbytes(MIB) for number in range(5)]
    async with zone_of("fra", "") as fra, zone_of("ams") as ams:
        for number, disk in enumerate(disks):
            await measure_copy(ams, fra, disk, server=f"server {number}")
        assert await measure_copy(ams, fra, b"changed" + disks[0], server="restored") < MIB / 10
        await ams.create_active(b"changed" + disks[1], instance_uuid="restored here")
        assert ams.gateway.status.document()["dedup_stored_bytes"] < 5.2 * MIB
        assert await measure_copy(ams, fra, disks[0], server="restored", user="bob") > MIB


async def test_damaged_chunks_and_a_refused_order_only_cost_bytes(zone_of, monkeypatch):
    async with zone_of("fra", "") as fra, zone_of("ams") as ams:
        await measure_copy(ams, fra, day(0))
        with max(files(ams), key=lambda file: file.stat().st_size).open("rb+") as pack:
            pack.seek(100_000)
            pack.write(b"damage")
        await measure_copy(ams, fra, day(1))
        monkeypatch.setattr(client, "ORDERS_PATH", "/no/such/route")
        assert await measure_copy(ams, fra, day(2), asked=fra) > len(NOISE)


async def test_missing_chunks_cross_the_link_once_despite_a_restart(zone_of):
    chance, step = random.Random(2), MIB // 4
    data = b"".join(NOISE[at : at + step] + chance.randbytes(step) for at in range(0, 2 * MIB, step))
    async with zone_of("fra", "") as fra:
        async with zone_of("ams") as ams:
            await measure_copy(ams, fra, NOISE)
            image, gate = await known_to(ams, fra, data), Gate(ams, 3 * MIB // 2)
            assert await start(ams, image, COPY) == 202
            await gate.is_reached.wait()
        async with zone_of("ams") as ams:
            await until(lambda: job_is_over(ams, image), "the copy")
            assert await ams.data(image) == data
            assert received(ams) < MIB
