"""Adopted data get the hashes that they lack, once."""

import asyncio
import hashlib
from uuid import uuid4

import pytest

from tests.harness.gateway import FORMATS, running, until
from tests.harness.images_api.locations import adopted
from tests.harness.state_life import Life, a_state, create, location, update
from zonegw.blobs import keys
from zonegw.blobs.checks import Copy
from zonegw.data.late_hashes import LateHashes

MD5, SHA256, SHA512 = (hashlib.new(name, b"data").hexdigest() for name in ("md5", "sha256", "sha512"))
ALL = {"checksum": MD5, "os_hash_algo": "sha512", "os_hash_value": SHA512}


def test_the_registry_only_fills_gaps_and_only_for_the_zone_with_the_data(tmp_path):
    def late(key="k", zone="fra", md5=MD5, sha512=SHA512, **more):
        measured = location(key) | {"md5": md5, "sha512": sha512}
        result = life.do(update(1, late_hashes=True, add_locations=[measured], actor={"zone": zone}, **more))[0]
        return result["ok"]["image"] if "ok" in result else result["error"]["code"]

    with a_state(tmp_path) as view:
        life = Life(view)
        before = life.ok(create("a", status="active", size=1, checksum=MD5, locations=[location("k")]))["image"]
        assert [late(key="removed"), late(set={"name": "b"}), late(sha512=None)] == ["invalid"] * 3
        assert [late(zone="ams"), late(md5="0" * 32)] == ["forbidden", "data_already_there"]
        for image in (late(), late(set={"checksum": "0" * 32})):
            assert image.items() >= (ALL | {"updated_at": before["updated_at"]}).items()
            assert image["locations"] == [location("k") | {"md5": MD5, "sha512": SHA512}]
        assert late(sha512="0" * 128) == "data_already_there"


async def borrowed(zone, client, **known):
    """An image that reaches its zone by the changefeed."""
    uuid = str(uuid4())
    (zone.gateway.blobs.own_stores.local.directory / uuid).write_bytes(b"data")
    at = {"zone": "fra", "store": "default", "key": keys.adopted(uuid, is_borrowed=True), "size": 4}
    attributes = {"status": "active", "size": 4, "owner": "demo", **FORMATS, **known}
    await client.create_image(attributes=attributes, uuid=uuid, locations=[at | {"md5": known.get("checksum")}])
    return {"id": uuid, "self": f"/v2/images/{uuid}", "key": at["key"]}


@pytest.mark.slow
async def test_images_with_any_hash_or_none_are_served_everywhere_and_get_the_missing_ones(
    fra, ams, client, monkeypatch
):
    may_hash = asyncio.Event()
    compute = LateHashes._compute_hashes

    async def compute_later(*arguments, **options):
        await may_hash.wait()
        return await compute(*arguments, **options)

    monkeypatch.setattr(LateHashes, "_compute_hashes", compute_later)
    kinds = [{}, {"checksum": MD5}, {"os_hash_algo": "sha256", "os_hash_value": SHA256}]
    images = [await borrowed(fra, client, **known) for known in kinds]
    wrong = await borrowed(fra, client, checksum="0" * 32)
    for zone in (fra, ams):
        await zone.seen(wrong)
    assert [await ams.data(image) for image in images] == [b"data"] * 3
    may_hash.set()
    for image, known in zip(images, kinds, strict=True):
        shown = await ams.seen(image, **ALL | known, version=2)
        assert (shown["locations"][0]["sha512"], shown["updated_at"]) == (SHA512, shown["created_at"])
        assert [await fra.data(image), await ams.data(image)] == [b"data"] * 2
        copy = {"method": {"name": "copy-image"}, "stores": ["ams"]}
        assert await ams.status("POST", f"{image['self']}/import", json=copy) == 202
        await fra.seen(image, stores={"fra", "ams"}, **ALL | known)
    await until(fra.gateway.blobs.scrub.damaged, "the wrong data to be withheld")
    checks, copy = fra.gateway.blobs.checks, Copy("default", wrong["key"])
    await checks.check(copy, await checks.data_of(copy))
    assert (await fra.status("GET", f"{wrong['self']}/file"), fra.known(wrong)["os_hash_value"]) == (503, None)


@pytest.mark.slow
async def test_a_zone_that_starts_cut_off_adds_them_and_parks_none_of_a_deleted_image(tmp_path, cluster, client):
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        await zone.seen((await adopted(zone, False))[0], **ALL)
        doomed = await borrowed(zone, client)
        (path := zone.gateway.blobs.own_stores.local.directory / doomed["id"]).unlink()
        await zone.seen(doomed)
    path.write_bytes(b"data")
    async with running(tmp_path) as zone:
        image, _, _ = await adopted(zone, False)
        for one in (image, doomed):
            await zone.seen(one, **ALL)
    await client.delete_image(doomed["id"])
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        await zone.seen(image, **ALL, version=3)
        assert not zone.parked()
