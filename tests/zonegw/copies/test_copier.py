"""Copies into a store of this zone, and what they cost on the link."""

import asyncio

import pytest

from tests.harness.copies.transfers import COPY, NOISE, Gate, known_to, received
from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.images_api.imports import imported, job_is_over, start
from tests.harness.sizes import MIB
from tests.harness.stores.data_files import files
from zonegw.copies.steps import totals
from zonegw.errors import DataUnavailable, NotFound

pytestmark = pytest.mark.slow


def journals(zone):
    return list((zone.gateway.config.data_dir / "copies").glob("*"))


async def test_simultaneous_callers_share_one_copy_and_holes_do_not_cross_the_link(fra, ams):
    data = bytes(MIB + 5) + NOISE[:400_000] + bytes(2 * MIB)
    image, gate = await known_to(ams, fra, data), Gate(ams, 100_000)
    background = asyncio.create_task(ams.gateway.copies.copier.ensure_copy(image["id"]))
    await gate.is_reached.wait()
    assert set(await asyncio.gather(*(start(ams, image, COPY | {"stores": ["ams"]}) for _ in range(20)))) == {202}
    background.cancel()
    shown = await ams.get(image["self"])
    assert (shown["stores"], shown["os_glance_importing_to_stores"]) == ("fra", "ams")
    gate.is_open.set()
    await until(lambda: job_is_over(ams, image), "the copy")
    assert [task["status"] for task in (await ams.get(f"{image['self']}/tasks"))["tasks"]] == ["success"]
    assert [file.read_bytes() for file in files(ams)] == [data]
    assert 400_000 < gate.taken == received(ams) == fra.gateway.machine.traffic.sent["ams"] < 404_000
    assert totals(ams.gateway.store.committed()).link_bytes == gate.taken
    assert not journals(ams)
    assert not ams.gateway.blobs.cache.has(ams.known(image)["locations"])

    downloaded, pushed = [await known_to(ams, fra, data) for _ in range(2)]
    assert await ams.data(downloaded) == data
    await ams.gateway.copies.copier.ensure_copy(downloaded["id"])  # from the cache
    await imported(fra, pushed, COPY | {"stores": ["ams"]})
    assert [file.read_bytes() for file in files(ams)] == [data] * 3
    assert received(ams) < 3 * 404_000


async def test_a_copy_resumes_after_a_restart_even_from_a_torn_journal(tmp_path, cluster, fra):
    async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
        image, gate = await known_to(ams, fra, NOISE), Gate(ams, 5 * MIB // 2)
        await ams.drained()
        assert await start(ams, image, COPY) == 202
        await gate.is_reached.wait()
    [journal] = journals(ams)
    journal.write_bytes(journal.read_bytes()[:-1000] + bytes(2000))
    async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
        await until(lambda: job_is_over(ams, image), "the copy")
        await fra.seen(image, stores={"fra", "ams"})
        assert await ams.data(image) == NOISE
        assert received(ams) < MIB


async def test_wrong_bytes_and_a_delete_leave_nothing_behind(fra, ams, monkeypatch):
    monkeypatch.setattr(fra.gateway.blobs.reader, "_in_zone", lambda source: source.data)  # it verifies nothing
    image = await known_to(ams, fra, NOISE[:MIB])
    files(fra)[0].write_bytes(NOISE[1 : MIB + 1])
    with pytest.raises(DataUnavailable, match="sha512"):
        await ams.gateway.copies.copier.ensure_copy(image["id"])
    assert len(ams.known(image)["locations"]) == 1
    assert not journals(ams)

    gate = Gate(ams, MIB // 2)
    copying = asyncio.create_task(ams.gateway.copies.copier.ensure_copy(image["id"]))
    await gate.is_reached.wait()
    assert await fra.status("DELETE", image["self"]) == 204
    await ams.gone(image)
    gate.is_open.set()
    with pytest.raises(NotFound):
        await copying
    await until(lambda: not files(ams), "the collector")
    assert (journals(ams), ams.parked()) == ([], [])


async def test_prefetch_fills_the_store_that_it_names(tmp_path, cluster, fra):
    more = '[cache.prefetch]\nstore = "default"'
    async with running(tmp_path / "ams", registry=cluster, zone="ams", more=more, prefetch_retry_min_s=0.1) as ams:
        await known_to(ams, fra, b"private")
        image = await fra.create_active(b"public", user="root", visibility="public")
        await fra.seen(image, stores={"fra", "ams"})
        assert [file.read_bytes() for file in files(ams)] == [b"public"]
        assert not ams.gateway.machine.blobs.cached.all()


@pytest.mark.release
async def test_the_gateways_of_a_group_make_one_copy_while_its_leader_changes(tmp_path, cluster, fra):
    image = await fra.create_active(NOISE)
    await fra.drained()
    async with group(tmp_path / "ams", registry=cluster, zone="ams") as zone:

        def bring(name):
            return asyncio.create_task(zone.gateway(name).roles.current.copies.copier.ensure_copy(image["id"]))

        def knows(name):
            role = zone.gateway(name).roles.current
            return role.db.catalogue.get(role.store.committed(), image["id"]) and role.sync.zones.endpoints("fra")

        await until(lambda: all(map(knows, "abc")), "the image and its zone")
        gate, first = Gate(zone["a"], MIB), bring("a")
        await gate.is_reached.wait()
        others = [bring("b"), bring("c")]
        await zone.command("a", "leader", "transfer", "b")
        gate.is_open.set()
        await asyncio.gather(first, *others)
        assert len((await fra.seen(image, stores={"fra", "ams"}))["locations"]) == 2
        assert fra.gateway.machine.traffic.sent["ams"] < 1.01 * len(NOISE)
        assert len(zone.holders(NOISE)) == 2


async def test_a_delete_withdraws_no_copy_that_a_rule_has_made(client, fra, ams):
    await client.set_rule("backups", {"properties": {"image_type": "backup"}, "copies": 2, "keep_s": 0})
    image = await fra.create_active(b"data", image_type="backup")
    await fra.seen(image, stores={"fra", "ams"})
    await ams.close()
    assert await fra.status("DELETE", image["self"]) == 204
    await fra.drained()
    assert not fra.gateway.store.committed().count("far_garbage")
    await until(lambda: not files(ams), "the delete to follow")
