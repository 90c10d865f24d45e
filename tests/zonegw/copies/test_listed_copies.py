"""Copies between deduplicating stores: they read and check only what is new, and resume from checkpoints."""

import random
import re

import pytest

from tests.harness.copies.transfers import COPY, NOISE, Gate, day, known_to, received, zone_of
from tests.harness.dedup.backups import reads
from tests.harness.gateway import until
from tests.harness.images_api.imports import job_is_over, start
from tests.harness.sizes import MIB
from tests.harness.stores.data_files import files
from zonegw.api.interzone import InterzoneHandlers
from zonegw.blobs import scrub
from zonegw.blobs.dedup import upkeep, writer
from zonegw.blobs.ledger import manifests

__all__ = ["reads", "zone_of"]  # fixtures

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(scrub, "POLL_S", 0.02)
    monkeypatch.setattr(upkeep, "POLL_S", 0.02)


def is_listed(zone, image):
    (key,) = (at["key"] for at in zone.known(image)["locations"] if at["zone"] == zone.gateway.config.zone)
    return manifests.get(zone.gateway.store.committed(), key).is_listed


async def copied(ams, fra, data):
    image = await known_to(ams, fra, data, instance_uuid="server")
    await ams.gateway.copies.copier.ensure_copy(image["id"])
    await ams.seen(image, stores={"fra", "ams"})
    return image


@pytest.mark.release
async def test_a_further_backup_and_its_copy_read_little_in_either_zone(zone_of, reads):
    rng = random.Random(3)
    disk = bytearray(rng.randbytes(16 * MIB) + bytes(MIB) + b"end")
    async with zone_of("fra") as fra, zone_of("ams") as ams:
        assert is_listed(ams, await copied(ams, fra, bytes(disk)))
        for at in range(0, 16 * MIB, 2 * MIB):
            disk[at + 5000 : at + 9000] = rng.randbytes(4000)
        disk += 3 * rng.randbytes(100_000)
        reads.clear()
        before = received(ams)
        image = await copied(ams, fra, bytes(disk))
        assert sum(reads.values()) < len(disk) / 10
        assert received(ams) - before < len(disk) / 30
        assert is_listed(ams, image)
        assert len({(at["size"], at["md5"], at["sha512"]) for at in ams.known(image)["locations"]}) == 1
        await fra.close()
        assert await ams.data(image) == disk


@pytest.mark.parametrize("wrong", ["/chunks/[^/]+/0$", "/ranges/"])
async def test_lists_or_chunks_of_another_image_are_not_taken(zone_of, monkeypatch, wrong):
    data = InterzoneHandlers._data
    async with zone_of("fra") as fra, zone_of("ams") as ams:
        await copied(ams, fra, day(0))
        (other,) = fra.known(await fra.create_active(day(2), instance_uuid="server"))["locations"]
        mistakes = [1]

        async def mistaken(handlers, request):
            if re.search(wrong, request.path) and mistakes and mistakes.pop():
                return await fra.gateway.blobs.reader.open_for_other_zone(other["key"])
            return await data(handlers, request)

        monkeypatch.setattr(InterzoneHandlers, "_data", mistaken)
        image = await copied(ams, fra, day(1))
        assert not mistakes
        assert not is_listed(ams, image)
        assert await ams.data(image) == day(1)


@pytest.mark.release
async def test_the_scrub_finds_a_copy_whose_home_zone_has_named_a_wrong_sha512(zone_of, monkeypatch):
    complete = writer._Writer._complete
    async with zone_of("fra") as fra, zone_of("ams") as ams:
        await copied(ams, fra, day(0))
        good = await copied(ams, fra, day(1))
        with monkeypatch.context() as lying:
            lying.setattr(writer._Writer, "_complete", lambda self, md5, _: complete(self, md5, "f" * 128))
            wrong = await copied(ams, fra, day(2))
        await ams.gateway.blobs.scrub.begin()
        await until(lambda: ams.gateway.blobs.scrub.document()["data_scrub_age_s"] is not None, "the scrub")
        await until(lambda: [at["status"] for at in ams.known(wrong)["locations"]] == ["active", "pending"], "its loss")
        assert len(ams.gateway.blobs.scrub.damaged()) == 1
        assert await ams.data(good) == day(1)


@pytest.mark.release
@pytest.mark.parametrize(("is_deleted", "properties"), [(False, {}), (True, {}), (False, {"instance_uuid": "server"})])
async def test_a_first_copy_has_a_small_journal_and_resumes_from_its_checkpoint(
    zone_of, tmp_path, monkeypatch, is_deleted, properties
):
    monkeypatch.setattr(writer, "CHECKPOINT_BYTES", MIB)
    monkeypatch.setattr(writer, "PACK_BYTES", MIB // 4)
    monkeypatch.setattr(writer, "_BATCH_MAX_BYTES", MIB // 4)
    data = NOISE + random.Random(4).randbytes(16 * MIB - len(NOISE))
    async with zone_of("fra") as fra:
        async with zone_of("ams") as ams:
            image, gate = await known_to(ams, fra, data, **properties), Gate(ams, 12 * MIB)
            assert await start(ams, image, COPY) == 202
            await gate.is_reached.wait()
        assert sum(file.stat().st_size for file in tmp_path.glob("ams/data/copies/*")) < 2.5 * MIB
        if is_deleted:
            assert await fra.status("DELETE", image["self"]) == 204
        async with zone_of("ams") as ams:
            if is_deleted:
                await until(lambda: not files(ams), "the checkpoint to go")
                return
            await until(lambda: job_is_over(ams, image), "the copy")
            assert await ams.data(image) == data
            assert received(ams) < 6 * MIB
            await until(lambda: sum(file.suffix == ".manifest" for file in files(ams)) == 1, "the checkpoints to go")
            assert sum(file.stat().st_size for file in files(ams)) < 1.1 * len(data)


async def test_a_copy_that_meets_damage_in_its_own_zone_does_not_build_on_it(zone_of):
    async with zone_of("fra", "") as fra, zone_of("ams") as ams:
        await copied(ams, fra, day(0))
        with max(files(ams), key=lambda file: file.stat().st_size).open("rb+") as pack:
            pack.seek(100_000)
            pack.write(b"damage")
        image = await copied(ams, fra, day(1))
        await fra.close()
        assert await ams.data(image) == day(1)
