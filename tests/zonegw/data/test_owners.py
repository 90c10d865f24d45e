"""A zone deletes and shows data only for the image that they belong to, whatever the registry says."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.images_api.imports import imported, method
from tests.harness.images_api.locations import location
from tests.harness.registry import Registry
from tests.harness.stores.data_files import files, no_bytes
from tests.harness.stores.streams import evil
from tests.harness.uplink import hold
from zonegw.blobs.ledger import owners
from zonegw.stores.interface import mint_key


@pytest.mark.slow
@pytest.mark.parametrize("how", ["delete", "remove"])
async def test_data_stay_if_another_image_that_names_their_key_goes(fra: Zone, client: Client, how: str) -> None:
    """The registry does not know yet to which image the key belongs: its create waits in the zone's queue."""
    await fra.drained()
    gate = hold(fra)
    in_flight = await fra.create(name="what is in flight")
    image = await fra.create_active(b"precious", name="n")
    place, spare = location(fra, image), {"zone": "ams", "store": "default", "key": "spare", "size": 8}
    named = await client.create_image(attributes={"name": "thief", "owner": "demo"}, locations=[place, spare])
    thief = {"id": named["uuid"]}
    await fra.seen(thief, stores={"fra", "ams"})
    if how == "delete":
        await client.delete_image(named["number"])
        await fra.gone(thief)
    else:
        await client.update_image(named["number"], remove_locations=[place["key"]])
        await fra.seen(thief, stores={"ams"})
    assert fra.gateway.store.read().count("garbage") == 0
    assert [path.read_bytes() for path in files(fra)] == [b"precious"]
    gate.set()
    await fra.drained()
    assert await fra.data(image) == b"precious"
    assert fra.known(in_flight)


@pytest.mark.slow
async def test_other_data_that_a_zone_put_under_an_image_are_not_shown(fra: Zone, ams: Zone, client: Client) -> None:
    """The sender registers them with the digest that the image has, not with their own."""
    await fra.drained()
    image = await fra.create_active(b"good", name="n", **FORMATS)
    await fra.drained()
    place = location(fra, image)
    key = mint_key()
    await fra.gateway.machine.blobs.link.client.write("ams", key, image["id"], evil())
    await client.update_image(image["id"], add_locations=[{**place, "zone": "ams", "key": key}])
    await ams.seen(image, stores={"fra", "ams"})
    await until(lambda: len(files(ams)) == 1, "the other data")
    async with ams.ask("GET", f"{image['self']}/file") as answer:
        assert await answer.read() != b"EVIL"
    (shown,) = ams.gateway.data.image_data.location_urls(ams.known(image))
    assert shown["metadata"]["store"] == "fra"


@pytest.mark.slow
@pytest.mark.parametrize("meanwhile", ["nothing", "restart", "garbage"])
async def test_other_data_that_a_gateway_registers_with_the_true_digest_are_not_shown(
    cluster: Registry, fra: Zone, tmp_path: Path, meanwhile: str
) -> None:
    """The zone that has the data learns of that while it runs, when it starts, or when it is about to remove them."""
    await fra.drained()
    image = await fra.create_active(b"good", name="n", **FORMATS)
    await fra.drained()
    key = mint_key()

    async def register() -> None:
        async with cluster.client("fra-1") as gateway:
            await gateway.update_image(image["id"], add_locations=[location(fra, image) | {"zone": "ams", "key": key}])

    async def shows_the_true_data(ams: Zone) -> None:
        await ams.seen(image, stores={"fra", "ams"})
        await ams.gateway.sync.zones.refresh()
        assert await ams.data(image) == b"good"

    async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
        await ams.drained()
        await fra.gateway.sync.zones.refresh()
        await fra.gateway.machine.blobs.link.client.write("ams", key, image["id"], evil())
        if meanwhile != "restart":
            await register()
            await shows_the_true_data(ams)
        if meanwhile == "garbage":
            with ams.gateway.store.transaction() as txn:
                ams.gateway.blobs.ledger.garbage.add(txn, key, "default", placed_by="fra")
                assert not owners.owns(txn, ams.known(image), ams.known(image)["locations"][1])
            await until(lambda: ams.gateway.store.read().count("garbage") == 0, "the registry's answer")
            await ams.gateway.store.durable()
            await shows_the_true_data(ams)
    if meanwhile == "restart":
        await register()
        async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
            await shows_the_true_data(ams)


@pytest.mark.slow
async def test_a_copy_with_wrong_data_does_not_hide_a_good_one(fra: Zone, ams: Zone, client: Client) -> None:
    """A gateway can register a copy in its own zone that is not what it says."""

    async def body(data: bytes) -> AsyncIterator[bytes]:
        yield data

    await fra.drained()
    image = await fra.create_active(b"good", name="n", visibility="community", **FORMATS)
    await fra.drained()
    place = location(fra, image)
    keys = {data: mint_key() for data in (b"EVIL", b"good")}
    for data, key in keys.items():
        await fra.gateway.blobs.own_stores.local.write(key, body(data))
        await client.update_image(image["id"], add_locations=[{**place, "key": key}])
    await client.update_image(image["id"], remove_locations=[place["key"]])
    found = await ams.seen(image, stores={"fra"}, version=5)
    assert [at["key"] for at in found["locations"]] == [*keys.values()]
    async with ams.ask("GET", f"{image['self']}/file") as answer:
        assert answer.status == 503
    assert await ams.data(image) == b"good"


@pytest.mark.slow
async def test_data_that_another_zone_deletes_can_be_undeleted(fra: Zone, ams: Zone, client: Client) -> None:
    """A gateway's certificate is enough to delete an image of another zone, as the tenants of its zone may."""
    await fra.drained()
    image = await fra.create_active(b"precious", name="n", protected=True)
    await fra.drained()
    await ams.seen(image, status="active")
    assert await ams.patch(image, {"op": "replace", "path": "/protected", "value": False}) == 200
    assert await ams.status("DELETE", image["self"]) == 204
    await fra.gone(image)
    assert [path.read_bytes() for path in files(fra)] == [b"precious"]
    again = await fra.gateway.data.undelete.undelete(image["id"])
    assert await fra.data({"self": f"/v2/images/{again['uuid']}"}) == b"precious"


@pytest.mark.slow
async def test_data_that_their_home_zone_or_an_operator_deletes_go_at_once(
    fra: Zone, ams: Zone, client: Client
) -> None:
    await fra.drained()
    for by_operator in (False, True):
        image = await fra.create_active(b"x", name="n")
        await imported(fra, image, method("copy-image") | {"stores": ["ams"]}, user="root")
        await fra.drained()
        await ams.seen(image, stores={"fra", "ams"})
        if by_operator:
            await client.delete_image(image["id"], force=True)
        else:
            assert await fra.status("DELETE", image["self"]) == 204
        await no_bytes(ams)
        await no_bytes(fra)


@pytest.mark.slow
@pytest.mark.parametrize("at_first", ["fra", "ams"])
async def test_data_of_a_deleted_image_are_not_shown_as_those_of_one_that_names_their_key(
    cluster: Registry, client: Client, tmp_path: Path, at_first: str
) -> None:
    """Another zone's gateway registers that image while this zone is away, and has not removed the data yet. At first
    it may say that they are in its own zone."""
    async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
        await ams.drained()
    async with running(tmp_path / "fra", registry=cluster) as fra:
        image = await fra.create_active(b"secret", name="n")
        await fra.drained()
        place = location(fra, image)
    await client.delete_image(image["id"], force=True)
    async with cluster.client("ams-1") as gateway:
        named = await gateway.create_image(attributes={"name": "n", "owner": "other", **FORMATS}, home_zone="ams")
        data = {"status": "active", "size": 6, "checksum": place["md5"], "os_hash_value": place["sha512"]}
        await gateway.update_image(named["number"], set=data, add_locations=[place | {"zone": at_first}])
    async with running(tmp_path / "fra", registry=cluster) as fra:
        thief = {"id": named["uuid"], "self": f"/v2/images/{named['uuid']}"}
        await fra.seen(thief, status="active")
        await no_bytes(fra)
        async with cluster.client("ams-1") as gateway:
            await gateway.update_image(named["number"], add_locations=[place])
        await fra.seen(thief, stores={"fra"})
        assert await fra.status("GET", f"{thief['self']}/file", user="bob") == 503
