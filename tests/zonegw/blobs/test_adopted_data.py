"""Data that were in a store before their image: with names of their own, without digests, maybe only borrowed."""

import hashlib
import shutil

import pytest

from tests.harness.gateway import FORMATS, running, until
from tests.harness.images_api.locations import adopted
from tests.harness.uploads import ALICE
from zonegw.blobs import keys
from zonegw.blobs.ledger import owners
from zonegw.errors import BadRequest, Conflict, DataUnavailable
from zonegw.stores.interface import mint_key


@pytest.mark.slow
async def test_they_are_served_in_all_zones_and_get_a_digest_that_shows_later_damage(fra, ams):
    image, path, key = await adopted(fra, is_borrowed=True)
    await ams.seen(image, status="active", size=4, os_hash_value=None)
    assert [await ams.data(image), await fra.data(image)] == [b"data"] * 2
    sha512 = hashlib.sha512(b"data").hexdigest()
    await until(lambda: owners.measured(fra.gateway.store.read(), key) == sha512, "the digest")
    path.write_bytes(b"date")
    await fra.gateway.blobs.scrub.begin()
    await until(lambda: fra.gateway.copies.lost_data.count == 1, "the damage to be found")
    assert (await fra.status("GET", f"{image['self']}/file"), path.read_bytes()) == (503, b"date")


@pytest.mark.slow
async def test_a_damaged_object_that_is_ours_is_replaced_where_it_is(fra, ams):
    image, path, _ = await adopted(fra, is_borrowed=False)
    await ams.seen(image, status="active")
    assert await ams.data(image) == b"data"
    await until(lambda: ams.gateway.blobs.cache.files(), "the data to be cached")
    await fra.seen(image, os_hash_algo="sha512")
    path.write_bytes(b"date")
    await fra.gateway.blobs.scrub.begin()
    await until(lambda: path.read_bytes() == b"data" and not fra.gateway.blobs.scrub.damaged(), "the repair")
    assert await fra.data(image) == b"data"


@pytest.mark.slow
async def test_borrowed_data_are_never_deleted_even_after_the_database_was_lost(tmp_path, cluster):
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        borrowed, ours = [await adopted(zone, is_borrowed) for is_borrowed in (True, False)]
        await zone.drained()
    shutil.rmtree(tmp_path / "data/store")
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        for image, _, _ in (borrowed, ours):
            assert await zone.data(image) == b"data"
            assert await zone.status("DELETE", image["self"]) == 204
        await zone.drained()
        await until(lambda: not zone.gateway.store.read().count("garbage"), "the collector")
        assert (borrowed[1].exists(), ours[1].exists()) == (True, False)


@pytest.mark.slow
async def test_no_name_leads_to_data_of_another_image_and_a_refusal_deletes_nothing(fra, ams):
    (image, path, _), other, data = await adopted(fra, False), await fra.create(**FORMATS), fra.gateway.data.image_data
    for name, is_borrowed in ((path.name, False), (mint_key(), True), ("../store/data.mdb", True), ("none", True)):
        with pytest.raises(BadRequest):
            await data.adopt(ALICE, other["id"], "default", name, is_borrowed=is_borrowed)
    await data.adopt(ALICE, image["id"], "default", path.name, is_borrowed=False)  # a repetition changes nothing
    path.with_name("second").write_bytes(b"more")
    with pytest.raises(Conflict):
        await data.adopt(ALICE, image["id"], "default", "second", is_borrowed=True)
    await ams.gateway.sync.zones.refresh()
    with pytest.raises(DataUnavailable, match="404"):
        await anext(ams.gateway.machine.blobs.link.client.read("fra", keys.adopted(path.name, is_borrowed=False), 0))
    assert await fra.data(image) == b"data"
