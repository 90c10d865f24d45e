"""A new build of a base image builds on its previous build, in its home zone and at an edge."""

import random

import pytest

from tests.harness.copies.transfers import received, zone_of
from tests.harness.gateway import until
from tests.harness.sizes import MIB
from tests.harness.stores.entries import DEDUPLICATED
from zonegw.blobs.dedup import parents, samples, upkeep, writer
from zonegw.blobs.ledger import manifests, series

__all__ = ["zone_of"]  # a fixture

pytestmark = pytest.mark.slow

SIZE = 4 * MIB
TRASH = "[deletion]\ndelay_h = 1\n"


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    """Real images have many batches, and a late match must show."""
    monkeypatch.setattr(writer, "_BATCH_MAX_BYTES", 128 << 10)
    monkeypatch.setattr(upkeep, "POLL_S", 0.02)


def build(system, number=0):
    """Each differs from the build before it by 5 %."""
    rng = random.Random(system)
    data = bytearray(rng.randbytes(SIZE))
    for _ in range(number):
        at = rng.randrange(SIZE - SIZE // 20)
        data[at : at + SIZE // 20] = rng.randbytes(SIZE // 20)
    return bytes(data)


def stored(zone):
    return sum(manifests.get(zone.gateway.store.read(), key).added_bytes for key in keys(zone))


def keys(zone):
    return list(manifests.keys(zone.gateway.store.read(), ""))


def sample_rows(zone):
    return [key for key, _ in zone.gateway.store.read().scan("meta", b"dedup.series.s", b"dedup.series.t")]


async def added(zone, data, **attributes):
    """The share of the image that the store has grown by."""
    before = stored(zone)
    assert await zone.data(await zone.create_active(data, **attributes), user="root") == data
    return (stored(zone) - before) / len(data)


async def other_images(zone, count=3):
    for number in range(count):
        await zone.create_active(b"%d" % number, **({"instance_uuid": "server"} if number % 2 else {}))


def replace(**attributes):
    return [{"op": "replace", "path": f"/{name}", "value": value} for name, value in attributes.items()]


@pytest.mark.parametrize("name", ["{system} (2026010{number})", "build {number}"])
@pytest.mark.release
async def test_each_of_five_base_images_sends_and_stores_what_changed(zone_of, name):
    async with zone_of("fra", DEDUPLICATED + TRASH) as fra, zone_of("ams", DEDUPLICATED + TRASH) as ams:

        async def publish(system, number):
            def totals():
                return stored(fra), stored(ams), received(ams) + ams.gateway.machine.traffic.sent.total()

            before, data = totals(), build(system, number)
            image = await fra.create_active(data, name=name.format(system=system, number=number))
            assert await fra.patch(image, *replace(visibility="public"), user="root") == 200
            await ams.seen(image, visibility="public")
            await ams.gateway.sync.zones.refresh()
            await ams.gateway.copies.copier.ensure_copy(image["id"])
            await ams.seen(image, stores={"fra", "ams"})
            assert await ams.data(image) == data
            return image, max(after - earlier for earlier, after in zip(before, totals(), strict=True)) / SIZE

        first = {system: (await publish(system, 0))[0] for system in ("debian", "ubuntu", "rocky", "alma", "talos")}
        assert await fra.patch(first["debian"], *replace(name="anything", os_hidden=True)) == 200
        assert await fra.status("DELETE", first["ubuntu"]["self"]) == 204
        await until(lambda: all(zone.gateway.store.read().count("graves") for zone in (fra, ams)), "the trash")
        shares = [(await publish(system, number))[1] for number in (1, 2) for system in first]
        assert max(shares) <= 0.1, shares


@pytest.mark.release
async def test_variants_with_the_same_beginning_build_on_their_own_previous_builds(zone_of):
    async with zone_of("fra") as zone:
        for number in range(2):
            for variant in ("minimal", "docker"):
                data, name = build("debian", number) + build(variant, number), f"Debian 12 {variant} 2026-01-0{number}"
                share = await added(zone, data, name=name, os_distro="debian", os_version="12")
                assert not number or share <= 0.1
                await other_images(zone)


@pytest.mark.release
async def test_a_build_is_found_after_more_images_than_are_searched_but_only_by_its_project(zone_of, monkeypatch):
    monkeypatch.setattr(parents, "_RELATIVES_MAX", 0)
    async with zone_of("fra") as zone:
        await zone.create_active(build("debian"), name="first")
        await other_images(zone, 4 * parents._SEARCHED_MAX)
        assert await added(zone, build("debian", 1), name="second") <= 0.1
        assert await added(zone, build("debian"), name="first", user="bob") > 1
        moved = await zone.create_active(build("rocky"), name="rocky")
        assert await zone.patch(moved, *replace(owner="other"), user="root") == 200
        assert await added(zone, build("rocky"), name="rocky") > 1


@pytest.mark.release
async def test_builds_of_an_earlier_release_get_the_samples_of_an_upload_and_lose_them_with_their_data(zone_of):
    async with zone_of("fra") as zone:
        for number in range(2):
            await zone.create_active(build("debian", number) + bytes(MIB), name="first")
        await other_images(zone)
        of_uploads, written = sample_rows(zone), keys(zone)
        with zone.gateway.store.transaction() as txn:
            for key in written:
                entries = manifests.get(txn, key).entries
                series.remove(txn, sampled := [entry for entry in entries if entry.startswith("sample")])
                manifests.change(txn, key, entries=entries[: len(entries) - len(sampled)])
        assert not sample_rows(zone)
    async with zone_of("fra") as zone:
        await until(lambda: sample_rows(zone) == of_uploads, "the samples")
        assert await added(zone, build("debian", 2), name="second") <= 0.1
        written = keys(zone)
        with zone.gateway.store.transaction() as txn:
            for key in written:
                manifests.delete(txn, "default", key)
        assert not sample_rows(zone)


def test_names_are_compared_without_dates_but_with_versions_and_variants():
    same = ("Debian 12", "Debian 12 (20260101)", "debian-12-20260101-1234", "debian_12 2026-01-01")
    assert len(set(map(samples.of_name, same))) == 1
    assert len(set(map(samples.of_name, ("Debian 12", "Debian 13", "Debian 12 minimal")))) == 3
